// SPDX-License-Identifier: MIT
// Plays seeded histories of jobs through real monitors and their log, and compares what the reader
// says about each checkpoint with the truth.

#include <fcntl.h>
#include <sys/resource.h>
#include <sys/stat.h>

#include <algorithm>
#include <array>
#include <byzccl/checkpoints.hpp>
#include <cmath>
#include <csignal>
#include <fstream>
#include <random>

#include "csrc/health/file.hpp"
#include "csrc/health/history/parts.hpp"
#include "csrc/health/history/reader.hpp"
#include "csrc/health/inspections/damage.hpp"
#include "csrc/health/inspections/replica_findings.hpp"
#include "health/support.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"

namespace byzccl::health::simulated_histories_test {
namespace {

namespace fs = std::filesystem;

constexpr int kRanks = 4;
constexpr int kPeriod = 5;

struct Fault {
  enum class Kind : std::uint8_t { kFlip, kRuin, kWrongSum, kDevice };

  Kind kind;
  bool is_seen = false;
};
using Faults = std::vector<std::shared_ptr<Fault>>;

/// One model's part of a checkpoint.
struct Weights {
  std::int64_t step = 0;
  Saved state = {};
  Faults faults = {};
  /// Whether its run has had no finding since the check before it, and has loaded such weights.
  bool is_blameless = true;
  bool is_checked = false;  ///< whether a check of its run has passed since
};

struct Save {
  double time = 0;
  std::vector<std::shared_ptr<Weights>> models;

  bool has_seen_damage() const {
    return std::ranges::any_of(models, [](const auto& each) {
      return std::ranges::any_of(each->faults, [](const auto& fault) { return fault->is_seen; });
    });
  }
};

/// One model in one process. It tells its monitor what the checks of a real job would find.
class Model {
 public:
  Model(const fs::path& log, int first_host, bool can_exclude)
      : monitor_(host_, {{0, 1, 2, 3}, 0, [first_host](int rank) {
                           return Machine{concat("node-", first_host + rank)};
                         }}) {
    host_.most_excluded = can_exclude ? 1 : 0;
    monitor_.configure({.on_fault = OnFault::kWarn, .enforces = true, .verify_every = kPeriod});
    monitor_.open_log(log);
  }

  Monitor& monitor() { return monitor_; }
  bool has_had_finding() const { return has_had_finding_; }

  void strike(Fault::Kind kind) {
    if (kind == Fault::Kind::kDevice && device_) return;
    const auto fault = std::make_shared<Fault>(Fault{kind});
    faults_.push_back(fault);
    if (kind == Fault::Kind::kDevice) device_ = fault;
    if (kind == Fault::Kind::kFlip) flips_.push_back(fault);
    if (kind != Fault::Kind::kWrongSum) return;
    const Notice notice{"wrong-collective", step_, {{"reason", "a sum is wrong"}}, {{"sender", 1}}};
    monitor_.take("sums", WrongResult{step_, "all_reduce", "a sum is wrong", notice});
    fault->is_seen = has_wrong_sum_ = true;
    note_finding();
  }

  /// @param device_errs  whether a faulty device shows itself in a check of this step
  void train(bool device_errs) {
    if (std::exchange(is_first_step_, false) || step_ % kPeriod == 0) check(device_errs);
    monitor_.reporter().begin_findings(step_);
    monitor_.reporter().write("step", {{"step", step_++}});
  }

  /// Implements check_model().
  void inspect_now() {
    const bool is_sound = inspect(/*is_extra=*/true);
    monitor_.checks().note_judged(step_, is_sound);
  }

  std::shared_ptr<Weights> save() {
    monitor_.before_action();
    monitor_.warn_of_save();
    const bool is_blameless = began_blameless_ && !is_failing_;
    return saves_.emplace_back(unchecked_.emplace_back(
        std::make_shared<Weights>(Weights{step_, monitor_.saved(), faults_, is_blameless})));
  }

  /// @param is_ambiguous  whether the log cannot tell which run has saved it
  void load(const Weights& weights, bool is_ambiguous) {
    take_values(weights);
    step_ = weights.step;
    began_blameless_ = weights.is_blameless && weights.is_checked && !is_ambiguous;
    is_first_step_ = true;
    has_wrong_sum_ |= weights.state.wrong_collective_step.has_value();
    monitor_.load(step_, weights.state);
  }

  /// The program loads its optimizer, but not the monitor's state.
  void load_without_state(const Weights& weights) {
    take_values(weights);
    monitor_.reporter().write("optimizer_loaded", {});
  }

  void close() {
    if (see(Fault::Kind::kRuin)) monitor_.verdicts().take_last_damage(kFiniteValues, ruin(), true);
    monitor_.checks().note_judged(step_, false);
    monitor_.close(std::nullopt, false, false);
  }

 private:
  void take_values(const Weights& weights) {
    faults_ = weights.faults;
    if (device_ && !is_excluded()) faults_.push_back(device_);
    flips_.clear();  // All replicas get the saved value, so that no comparison can find it.
    unchecked_.clear();
  }

  Notice ruin() const { return {"updates-lost", step_, {{"count", 50}}}; }
  bool is_excluded() const { return !host_.excluded.empty(); }

  void note_finding() {
    has_had_finding_ = is_failing_ = true;
    for (const auto& each : unchecked_) each->is_blameless = false;
  }

  bool see(Fault::Kind kind) {
    bool has_any = false;
    for (const auto& each : faults_) {
      if (each->kind == kind) has_any = each->is_seen = true;
    }
    if (has_any) note_finding();
    return has_any;
  }

  /// Returns whether the model is sound after any repair.
  bool inspect(bool is_extra) {
    const bool is_ruined = see(Fault::Kind::kRuin);
    monitor_.checks().take_inspection(
        kFiniteValues, step_,
        {is_ruined ? Finding(Damaged{step_, ruin()}) : Finding(Passed{step_})}, is_extra);
    const Notice split{
        "replicas-split", step_, {{"parameter", "weight"}, {"groups", "0 | 1"}}, {{"rank", 0}}};
    monitor_.checks().take_inspection(
        kReplicas, step_,
        {flips_.empty() ? Finding(Passed{step_}) : Finding(Failed{step_, split, {0}})}, is_extra);
    for (const auto& flip : std::exchange(flips_, {})) {
      flip->is_seen = true;
      std::erase(faults_, flip);
      note_finding();
    }
    return !is_ruined;
  }

  void check(bool device_errs) {
    constexpr int kConfirmingErrors = 3;
    monitor_.checks().note_check(Moment{step_, unix_time()}, 1);
    bool is_sound = flips_.empty();
    is_sound &= inspect(/*is_extra=*/false);
    Evidence devices = Passed{step_};
    // The first check after its onset finds a device. No check can vouch for more than it sees.
    if (device_ && !device_->is_seen && (errors_ == 0 || device_errs)) {
      device_->is_seen = ++errors_ == kConfirmingErrors;
      const Diagnoses found{{2, {device_->is_seen ? "device" : "transient", "aten::mm is wrong"}}};
      monitor_.verdicts().publish(step_, found, {}, monitor_.ranks());
      devices = evidence_of(step_, found);
      is_sound = false;
      note_finding();
      for (const auto& each : saves_) each->is_blameless &= !device_->is_seen;
    }
    monitor_.checks().conclude(step_, devices, {kFiniteValues, kReplicas});
    if (!is_sound || has_wrong_sum_ || (device_ && device_->is_seen && !is_excluded())) {
      note_finding();
      return;
    }
    // The rule has bounded what an excluded device has contributed.
    if (is_excluded()) std::erase(faults_, device_);
    for (const auto& each : std::exchange(unchecked_, {})) each->is_checked = true;
    is_failing_ = false;
  }

  testing::FakeHost host_;
  Monitor monitor_;
  std::int64_t step_ = 0;
  bool is_first_step_ = true;
  Faults faults_;
  Faults flips_;  // those that only one replica has
  std::shared_ptr<Fault> device_;
  int errors_ = 0;
  bool has_wrong_sum_ = false;
  bool began_blameless_ = true;
  bool is_failing_ = false;
  bool has_had_finding_ = false;
  std::vector<std::shared_ptr<Weights>> saves_;
  std::vector<std::shared_ptr<Weights>> unchecked_;
};

/// While it lives, no file grows beyond a size.
class FullDisk {
 public:
  explicit FullDisk(std::uintmax_t bytes) : handler_(std::signal(SIGXFSZ, SIG_IGN)) {
    getrlimit(RLIMIT_FSIZE, &before_);
    const rlimit limit{bytes, before_.rlim_max};
    setrlimit(RLIMIT_FSIZE, &limit);
  }
  ~FullDisk() {
    setrlimit(RLIMIT_FSIZE, &before_);
    static_cast<void>(std::signal(SIGXFSZ, handler_));
  }
  FullDisk(const FullDisk&) = delete;
  FullDisk& operator=(const FullDisk&) = delete;
  FullDisk(FullDisk&&) = delete;
  FullDisk& operator=(FullDisk&&) = delete;

 private:
  rlimit before_ = {};
  void (*handler_)(int);
};

std::uintmax_t size_of(const fs::path& path) { return fs::exists(path) ? fs::file_size(path) : 0; }

class Simulation {
 public:
  explicit Simulation(int seed) : random_(seed) {
    const bool has_own_log = chance(0.5);
    if (chance(0.3)) logs_.push_back(has_own_log ? folder_ / "run.model2.jsonl" : logs_.front());
    jobs_.resize(chance(0.15) ? 2 : 1);
    has_faults_ = chance(0.85);
    has_bad_storage_ = chance(0.5);
    for (int turn = 0; turn < kTurns; ++turn) play(jobs_[below(jobs_.size())]);
    disk_.reset();
  }

  /// What has happened, for the message of a failed test.
  std::string story() const { return story_; }

  void check_reader() const {
    const History history = read_history(logs_.front());
    for (const Job& job : jobs_) {
      for (const Save& save : job.saves) {
        CAPTURE(&job - jobs_.data(), &save - job.saves.data(), save.models.front()->step);
        const CheckpointStatus status = history.judge(save.time).status;
        if (save.has_seen_damage()) REQUIRE(status == CheckpointStatus::kMayBeDamaged);
        if (!is_whole_) continue;
        if (!has_had_finding_) REQUIRE(status != CheckpointStatus::kMayBeDamaged);
        const auto is_proven = [](const auto& x) { return x->is_blameless && x->is_checked; };
        if (jobs_.size() == 1 && std::ranges::all_of(save.models, is_proven))
          REQUIRE(status == CheckpointStatus::kClean);
      }
    }
    for (const Machine& each : is_whole_ ? confirmed_ : std::set<Machine>())
      REQUIRE(history.faulty_devices().contains(each));
  }

  /// Checks the public functions, on files with the times of the first job's checkpoints.
  void check_choice() const {
    const History history = read_history(logs_.front());
    const fs::path folder = folder_ / "saves";
    fs::create_directory(folder);
    std::optional<fs::path> newest_clean;
    for (const Save& save : jobs_.front().saves) {
      const fs::path path = folder / concat(&save - jobs_.front().saves.data(), ".pt");
      std::ofstream(path).close();
      double seconds = 0;
      const auto rest = static_cast<std::int64_t>(1e9 * std::modf(save.time, &seconds));
      const std::array<timespec, 2> times{{{0, 0}, {static_cast<time_t>(seconds), rest}}};
      REQUIRE(::utimensat(AT_FDCWD, path.c_str(), times.data(), 0) == 0);
      if (history.judge(modified_at(path)).status == CheckpointStatus::kClean) newest_clean = path;
    }
    const auto deletable = deletable_checkpoints(folder, logs_.front(), "*.pt", 1);
    REQUIRE(deletable.size() + 3 >= jobs_.front().saves.size());
    for (const fs::path& each : deletable) fs::remove(each);
    const CheckpointOptions quiet{.warn = [](const Warning&) {}};
    REQUIRE(newest_clean_checkpoint(folder, logs_.front(), quiet) == newest_clean);
  }

 private:
  static constexpr int kTurns = 120;

  struct Job {
    std::vector<std::unique_ptr<Model>> models;
    std::vector<Save> saves;
    int first_host = 0;
  };

  bool chance(double probability) { return std::bernoulli_distribution(probability)(random_); }
  std::size_t below(std::size_t count) { return random_() % count; }
  void tell(const Job& job, const std::string& what) {
    story_ += concat(&job == jobs_.data() ? "" : "B:", what, " ");
  }

  void play(Job& job) {
    if (job.models.empty()) return start(job);
    const std::size_t index = below(job.models.size());
    Model& model = *job.models[index];
    if (chance(0.2)) {
      tell(job, concat("save#", job.saves.size()));
      Save& save = job.saves.emplace_back();
      for (const auto& each : job.models) save.models.push_back(each->save());
      save.time = distinct_time();
    } else if (chance(0.06)) {
      end(job);
    } else if (chance(0.04)) {
      roll_back(job);
    } else if (chance(0.05)) {
      tell(job, concat("check_model/", index));
      model.inspect_now();
    } else if (has_faults_ && chance(0.04)) {
      const auto kind = static_cast<Fault::Kind>(below(4));
      tell(job, concat(std::array{"flip", "ruin", "sum", "device"}.at(static_cast<int>(kind)), "/",
                       index));
      model.strike(kind);
    } else if (chance(0.05)) {
      disturb_storage(job);
    } else {
      train(job, index);
    }
    for (const auto& each : job.models) note_findings(*each);
  }

  void note_findings(Model& model) {
    has_had_finding_ |= model.has_had_finding();
    for (const Verdict& each : model.monitor().record().faulty()) confirmed_.insert({each.host});
  }

  /// Entries have times in microseconds, and a real save takes longer than that.
  static double distinct_time() {
    constexpr double kMargin = 3e-6;
    const double middle = unix_time() + kMargin;
    while (unix_time() < middle + kMargin) {
    }
    return middle;
  }

  /// A program may ask for a checkpoint, or take any that it likes.
  const Save* choose(const Job& job, CheckpointStatus worst) {
    if (job.saves.empty()) return nullptr;
    if (worst == CheckpointStatus::kMayBeDamaged) return &job.saves[below(job.saves.size())];
    const History history = read_history(logs_.front());
    const auto found = std::find_if(job.saves.rbegin(), job.saves.rend(), [&](const Save& each) {
      return history.judge(each.time).status <= worst;
    });
    return found == job.saves.rend() ? nullptr : &*found;
  }

  /// A run keeps the last clean time of the state that it has loaded, until it passes a check.
  void load(Model& model, const Weights& weights) {
    const std::optional<double> time = weights.state.clean.value_or(Moment()).time;
    std::int64_t& earliest = loads_.try_emplace(time, weights.step).first->second;
    earliest = std::min(earliest, weights.step);
    model.load(weights, /*is_ambiguous=*/!time || earliest < weights.step);
  }

  void start(Job& job) {
    const Save* const save = choose(job, static_cast<CheckpointStatus>(below(3)));
    tell(job, save == nullptr ? "\nstart" : concat("\nstart#", save - job.saves.data()));
    if (chance(0.3) || !confirmed_.empty()) job.first_host = hosts_ += kRanks;
    const bool can_exclude = chance(0.5);
    for (std::size_t index = 0; index < logs_.size(); ++index) {
      Model& model = *job.models.emplace_back(
          std::make_unique<Model>(logs_[index], job.first_host, can_exclude));
      if (save != nullptr) load(model, *save->models[index]);
    }
    for (const auto& each : job.models) each->monitor().reporter().start_log();
    // Another job goes on meanwhile. If it wrote nothing more, it would count as ended.
    for (const Job& running : jobs_) {
      for (const auto& each : running.models) {
        each->train(true);
        note_findings(*each);
      }
    }
  }

  void roll_back(Job& job) {
    const bool has_state = chance(0.7);
    const Save* const save = choose(job, static_cast<CheckpointStatus>(has_state ? below(3) : 0));
    if (save == nullptr) return;
    tell(job, concat(has_state ? "load#" : "weights#", save - job.saves.data()));
    for (std::size_t index = 0; index < logs_.size(); ++index) {
      Model& model = *job.models[index];
      has_state ? load(model, *save->models[index])
                : model.load_without_state(*save->models[index]);
      if (has_state) model.train(true);
    }
  }

  void train(Job& job, std::size_t index) {
    const fs::path& log = logs_[index];
    const std::uintmax_t before = size_of(log);
    tell(job, concat("step/", index));
    job.models[index]->train(chance(0.7));
    if (!has_bad_storage_ || size_of(log) < before + 2 || !chance(0.03)) return;
    // A kill between two entries is like one before the step's findings, which end() plays.
    const std::uintmax_t cut = before + 1 + below(size_of(log) - before - 1);
    if (File(log, File::Mode::kRead).read_from(static_cast<std::int64_t>(cut) - 1, 2).find('\n') !=
        std::string::npos) {
      return;
    }
    tell(job, "killed-in-entry");
    fs::resize_file(log, cut);
    job.models.clear();
    is_whole_ = false;
    for (Job& other : jobs_) other.models.clear();  // Otherwise it would have to know of the cut.
  }

  void end(Job& job) {
    const bool closes = chance(0.5);
    tell(job, closes ? "close" : "killed");
    for (const auto& each : job.models) {
      if (closes) each->close();
      note_findings(*each);
    }
    job.models.clear();
  }

  void disturb_storage(const Job& job) {
    const fs::path& log = logs_[below(logs_.size())];
    if (disk_) {
      tell(job, "space");
      disk_.reset();
    } else if (has_bad_storage_ && chance(0.4)) {
      tell(job, "full");
      disk_.emplace(size_of(log) + below(300));
      is_whole_ = false;
    } else if (fs::exists(log)) {
      rotate(job, log);
    }
  }

  /// As logrotate does it. It may delete the older parts, if the newest one tells of them.
  void rotate(const Job& job, const fs::path& log) {
    const std::vector<fs::path> older = parts_of_log(log).front().older;
    const bool is_shared = jobs_.size() > 1 || (logs_.size() > 1 && logs_[0] == logs_[1]);
    if (has_bad_storage_ && !is_shared && !older.empty() && size_of(log) > 0 && chance(0.5)) {
      tell(job, "delete-parts");
      for (const fs::path& each : older) fs::remove(each);
      is_whole_ = false;
      return;
    }
    const fs::path part = concat(log.string(), "-", 20270101 + rotations_++);
    const bool renames = chance(0.5);
    tell(job, renames ? "rename" : "copy");
    if (renames) return fs::rename(log, part);
    fs::copy_file(log, part);
    fs::resize_file(log, 0);
  }

  std::mt19937 random_;
  testing::Folder folder_;
  std::vector<fs::path> logs_{folder_ / "run.jsonl"};  // one for each model
  std::vector<Job> jobs_;
  std::optional<FullDisk> disk_;
  std::set<Machine> confirmed_;
  std::map<std::optional<double>, std::int64_t> loads_;  // the earliest step with each clean time
  std::string story_;
  int hosts_ = 0;
  int rotations_ = 0;
  bool has_faults_ = false;
  bool has_bad_storage_ = false;
  bool is_whole_ = true;
  bool has_had_finding_ = false;
};

TEST_CASE("the reader rejects all damage that was seen, and accepts what a whole log proves") {
  const int seeds = test::kSampled ? 150 : 5'000;
  for (int seed = 0; seed < seeds; ++seed) {
    const Simulation simulation(seed);
    INFO("seed " << seed << ": " << simulation.story());
    simulation.check_reader();
    simulation.check_choice();
  }
}

}  // namespace
}  // namespace byzccl::health::simulated_histories_test
