// SPDX-License-Identifier: MIT
#include "csrc/health/run_checks.hpp"

#include <algorithm>
#include <byzccl/health.hpp>
#include <charconv>
#include <cmath>
#include <deque>
#include <limits>
#include <map>
#include <set>
#include <string_view>
#include <utility>

namespace byzccl::health {
namespace {
namespace logged {

// These read the values of an entry, which any release or a tool may have written.

/// Returns null if there is no such field. It allocates nothing, as a log may have many checks.
const Json* find(const Json& entry, std::string_view key) {
  if (!entry.is_object()) return nullptr;
  for (const auto& [name, value] : entry.get_ref<const Json::object_t&>()) {
    if (name == key) return &value;
  }
  return nullptr;
}

const Json& required(const Json& entry, std::string_view key) {
  const Json* value = find(entry, key);
  if (value == nullptr) throw MalformedEntry(concat("it lacks \"", key, "\""));
  return *value;
}

bool is_true(const Json& value) {
  if (value.is_boolean()) return value.get<bool>();
  if (value.is_number()) return value.get<double>() != 0;
  if (value.is_string()) return !value.get_ref<const std::string&>().empty();
  return !value.empty();
}

double number(const Json& value) {
  if (value.is_number()) return value.get<double>();
  if (value.is_boolean()) return value.get<bool>() ? 1 : 0;
  if (value.is_string()) {
    const Json quoted = parse_json(value.get_ref<const std::string&>());
    if (quoted.is_number()) return quoted.get<double>();
  }
  throw MalformedEntry("a value is no number");
}

/// Saturates, so that a sum of a few results cannot overflow.
std::int64_t truncated(double value) {
  constexpr double kLargest = 0x1p61;
  if (!std::isfinite(value)) throw MalformedEntry("a count is not finite");
  return static_cast<std::int64_t>(std::clamp(value, -kLargest, kLargest));
}

std::int64_t integer(const Json& value) { return truncated(number(value)); }

std::optional<std::int64_t> integer_if_any(const Json& value) {
  if (!value.is_number() || !std::isfinite(value.get<double>())) return std::nullopt;
  return integer(value);
}

std::string text(const Json& value) {
  return value.is_string() ? value.get<std::string>() : json_text(value);
}

Machine machine(const Json& fields) {
  return {text(required(fields, "host")), text(required(fields, "gpu"))};
}

/// Most entries of a collective that stays wrong have no message.
bool warns_of_rarity(const Json& entry) {
  const bool is_said = field(entry, "event") != "collective" || is_true(field(entry, "said"));
  return is_said && entry.contains("rare_fault");
}

RareFault rare_fault(const Json& entry) {
  const Json& fault = field(entry, "rare_fault");
  return RareFault{integer(required(fault, "errors")), integer(required(fault, "checks")),
                   integer(required(fault, "step")),
                   integer_if_any(field(fault, "optimizer_step"))};
}

/// Up to 0.4.0, a log has the number of reductions in an update only in the text of the warning.
std::int64_t reductions(const Json& entry) {
  if (entry.contains("reductions")) return integer_if_any(field(entry, "reductions")).value_or(0);
  constexpr std::string_view kBefore = "reductions, of which this job has about ";
  const std::string said = text(field(entry, "said"));
  std::int64_t count = 0;
  if (const std::size_t at = said.find(kBefore); at != std::string::npos) {
    std::from_chars(said.data() + at + kBefore.size(), said.data() + said.size(), count);
  }
  return count;
}

}  // namespace logged
}  // namespace

const char* name_of(CheckpointStatus status) {
  if (status == CheckpointStatus::kClean) return "clean";
  return status == CheckpointStatus::kUnchecked ? "unchecked" : "may be damaged";
}

struct RunChecks::Run {
  static constexpr double kLongAgo = -std::numeric_limits<double>::infinity();
  /// A run may have taken this many steps more than its log shows, because entries come late.
  static constexpr std::int64_t kUnloggedSteps = 3;
  static constexpr std::size_t kRecentSteps = 32;

  /// A device that was confirmed as faulty, and has not been released.
  struct Fault {
    std::int64_t job_rank = 0;
    std::optional<std::int64_t> row;
    std::string remark;
  };

  void add_check(std::int64_t step, const Json& entry);
  void fail() { failed_since = std::min(failed_since.value_or(clean_time), clean_time); }
  /// Returns the earlier run that has found the first step of this one clean, or null.
  const Run* clean_parent() const {
    if (parent == nullptr || parent->began_damaged || !parent->clean_step) return nullptr;
    return first_step.value_or(0) <= *parent->clean_step ? parent : nullptr;
  }

  std::size_t index = 0;
  double began = kLongAgo;
  /// Runs on the same devices share the set, which saves memory in a large job.
  std::shared_ptr<const std::set<Machine>> devices = std::make_shared<std::set<Machine>>();
  std::int64_t devices_in_row = 1;
  std::int64_t unlogged = kUnloggedSteps;

  std::optional<std::int64_t> first_logged_step;
  std::optional<std::int64_t> first_step;  ///< It changes if the run loads a checkpoint.
  std::int64_t last_step = 0;
  const Run* parent = nullptr;  ///< the run from whose checkpoint this one has resumed
  bool began_damaged = false;

  std::optional<std::int64_t> clean_step;  ///< the last one among this run's own checks
  double clean_time = kLongAgo;
  std::optional<std::int64_t> clean_optimizer_step;
  bool has_passed = false;
  /// Another rank may have logged that before rank 0 has logged its last check.
  bool has_ended_damaged = false;
  std::optional<double> failed_since;  ///< `clean_time`, if the newest check has failed
  /// The times between two passed checks at which the model may have been damaged.
  std::vector<std::pair<double, double>> failures;
  std::set<Machine> faulty;

  /// When the checks began. Logs of 0.4.0 show that only by their entries for steps.
  std::map<std::int64_t, double> check_times;
  std::deque<std::pair<std::int64_t, double>> recent_steps;

  std::vector<Fault> faults;
  std::optional<std::string> remark_on_collective;
  std::string unseen;
};

void RunChecks::Run::add_check(std::int64_t step, const Json& entry) {
  const Json& clean = logged::required(entry, "last_clean_step");
  const bool is_passed = logged::is_true(field(entry, "passed"));
  const Json* logged_time = logged::find(entry, "last_clean_time");
  if (logged_time == nullptr) {
    double& time = check_times[step] = kLongAgo;
    for (const auto& [next_step, ended] : recent_steps) {
      if (next_step == step) time = ended;
    }
  }
  has_passed |= is_passed;
  clean_step.reset();
  clean_time = kLongAgo;
  if (has_passed && !clean.is_null() && logged::integer(clean) >= first_step.value_or(0)) {
    clean_step = logged::integer(clean);
    const Json* updates = logged::find(entry, "last_clean_optimizer_step");
    clean_optimizer_step = updates == nullptr ? std::nullopt : logged::integer_if_any(*updates);
    if (logged_time != nullptr && logged::is_true(*logged_time)) {
      clean_time = logged::number(*logged_time);
    } else if (check_times.contains(*clean_step)) {
      clean_time = check_times.at(*clean_step);
    }
  }
  const Json* wrong_step = logged::find(entry, "wrong_collective_step");
  const bool has_wrong_data = wrong_step != nullptr && !wrong_step->is_null();
  const bool has_failed = !is_passed && !logged::is_true(field(entry, "inconclusive"));
  if (has_wrong_data || has_ended_damaged || has_failed) {
    fail();
  } else if (failed_since && clean_step == step) {
    failures.emplace_back(*failed_since, clean_time);
    failed_since.reset();
  }
}

RunChecks::RunChecks() = default;
RunChecks::RunChecks(RunChecks&&) noexcept = default;
RunChecks& RunChecks::operator=(RunChecks&&) noexcept = default;
RunChecks::~RunChecks() = default;

void RunChecks::start(const Json& entry) {
  auto run = std::make_unique<Run>();
  run->index = runs_.size();
  if (entry.contains("time")) run->began = logged::number(field(entry, "time"));
  if (entry.contains("verify_every")) {
    run->unlogged += logged::integer(field(entry, "verify_every"));
  }
  const Json& rows = logged::required(entry, "ranks");
  const bool are_ranks = !entry.contains("kind") || field(entry, "kind") == "rank";
  const Json& processes = are_ranks ? rows : field(entry, "devices");
  if (!rows.empty() && processes.size() > rows.size()) {
    run->devices_in_row = static_cast<std::int64_t>(processes.size() / rows.size());
  }
  std::set<Machine> devices;
  for (const Json& each : processes) devices.insert(logged::machine(each));
  if (!runs_.empty() && *runs_.back()->devices == devices) {
    run->devices = runs_.back()->devices;
  } else {
    run->devices = std::make_shared<std::set<Machine>>(std::move(devices));
  }
  runs_.push_back(std::move(run));
}

RunChecks::Run& RunChecks::newest() {
  if (runs_.empty()) runs_.push_back(std::make_unique<Run>());
  return *runs_.back();
}

void RunChecks::reach(std::int64_t step, bool has_resumed) {
  Run& run = newest();
  if (!run.first_step || has_resumed) {
    run.first_step = step;
    run.first_logged_step = run.first_logged_step.value_or(step);
    // Several runs may have saved this step, and the newest has replaced the others' files.
    const Run* before = nullptr;
    const Run* reached = nullptr;
    for (const auto& each : runs_) {
      if (!each->first_step || *each->first_step >= step) continue;
      before = each.get();
      if (step <= each->last_step + each->unlogged) reached = before;
    }
    if (before != nullptr) {
      run.parent = reached != nullptr ? reached : before;
      const bool is_late = run.clean_parent() == nullptr &&
                           after_checks(*run.parent) == CheckpointStatus::kMayBeDamaged;
      run.began_damaged = run.parent->began_damaged || is_late;
    }
  }
  run.last_step = std::max(run.last_step, step);
}

void RunChecks::add_step(double step, double time) {
  const std::int64_t number = logged::truncated(step);
  reach(number, /*has_resumed=*/false);
  auto& recent = newest().recent_steps;
  recent.emplace_back(number + 1, time);
  if (recent.size() > Run::kRecentSteps) recent.pop_front();
}

void RunChecks::add(const Json& entry) {
  const std::string event = logged::text(field(entry, "event"));
  const std::int64_t step = logged::integer(logged::required(entry, "step"));
  reach(step, event == "resumed");
  Run& run = newest();
  if (event == "check") {
    run.add_check(step, entry);
  } else if (event == "verdict" && logged::required(entry, "outcome") == "device") {
    run.faulty.insert(logged::machine(entry));
    run.fail();
  } else if (entry.contains("failed") ? logged::is_true(field(entry, "failed"))
                                      : event == "damaged" || event == "collective") {
    run.fail();
    run.has_ended_damaged |= logged::is_true(field(entry, "is_last"));
  }
  if (const Json* unseen = logged::find(entry, "unseen")) run.unseen = logged::text(*unseen);
  if (event != "check") note_incident(entry);
}

void RunChecks::note_incident(const Json& entry) {
  Run& run = newest();
  const Json& event = field(entry, "event");
  const auto rank = logged::integer_if_any(field(entry, "rank"));
  const auto job_rank = logged::integer_if_any(field(entry, "job_rank"));
  if (event == "verdict" && field(entry, "outcome") == "device") {
    Run::Fault fault;
    fault.job_rank = job_rank.value_or(rank.value_or(0));
    if (std::ranges::count(run.faults, fault.job_rank, &Run::Fault::job_rank) > 0) return;
    // Earlier releases logged no row.
    fault.row = entry.contains("row") ? logged::integer_if_any(field(entry, "row"))
                                      : rank.value_or(0) / run.devices_in_row;
    fault.remark = remark_on(entry);
    run.faults.push_back(std::move(fault));
  } else if (event == "collective") {
    if (!run.remark_on_collective || logged::warns_of_rarity(entry)) {
      run.remark_on_collective = remark_on(entry);
    }
  } else if (event == "withdrawn") {
    std::erase_if(run.faults, [&](const Run::Fault& each) { return each.job_rank == job_rank; });
  } else if (event == "released") {
    std::erase_if(run.faults, [&](const Run::Fault& each) { return each.row == rank; });
  }
}

CheckpointStatus RunChecks::status(double saved) const {
  const auto found = std::find_if(runs_.rbegin(), runs_.rend(),
                                  [&](const auto& run) { return run->began <= saved; });
  if (found == runs_.rend()) return CheckpointStatus::kUnchecked;
  const Run& run = **found;
  const auto covers = [&](const auto& span) { return span.first < saved && saved <= span.second; };
  if (run.began_damaged || std::ranges::any_of(run.failures, covers)) {
    return CheckpointStatus::kMayBeDamaged;
  }
  if (saved <= run.failed_since.value_or(run.clean_time)) return CheckpointStatus::kClean;
  return after_checks(run);
}

// Judges the steps after a run's last clean check, by the next check of its devices.
CheckpointStatus RunChecks::after_checks(const Run& run) const {
  if (run.failed_since) return CheckpointStatus::kMayBeDamaged;
  for (std::size_t index = run.index + 1; index < runs_.size(); ++index) {
    const Run& later = *runs_[index];
    if (later.clean_step) {
      // A run that has resumed from an older checkpoint has not seen the newer values.
      const bool has_continued =
          later.parent == &run && later.first_step.value_or(0) > run.last_step;
      const bool is_checked =
          has_continued && run.has_passed && std::ranges::includes(*later.devices, *run.devices);
      return is_checked ? CheckpointStatus::kClean : CheckpointStatus::kUnchecked;
    }
    const auto was_used = [&](const Machine& each) { return run.devices->contains(each); };
    const std::set<Machine>& suspects = later.faulty.empty() ? *later.devices : later.faulty;
    if (later.failed_since && std::ranges::any_of(suspects, was_used)) {
      return CheckpointStatus::kMayBeDamaged;
    }
  }
  return CheckpointStatus::kUnchecked;
}

std::optional<Moment> RunChecks::last_clean(const Json& fault) const {
  const Json& step = field(fault, "last_clean_step");
  Moment clean;
  if (!step.is_null()) clean.step = logged::integer(step);
  const Run* parent = runs_.empty() ? nullptr : runs_.back()->clean_parent();
  if (parent != nullptr && clean.step < runs_.back()->first_logged_step.value_or(0)) {
    clean.step = *parent->clean_step;
    if (parent->clean_time > 0) clean.time = parent->clean_time;
    clean.optimizer_step = parent->clean_optimizer_step;
    return clean;
  }
  if (step.is_null()) return std::nullopt;
  const Json& time = field(fault, "last_clean_time");
  if (!time.is_null()) clean.time = logged::number(time);
  clean.optimizer_step = logged::integer_if_any(field(fault, "last_clean_optimizer_step"));
  return clean;
}

std::string RunChecks::remark_on(const Json& fault) const {
  const std::string unit = unit_of_steps(last_clean(fault), logged::reductions(fault));
  return logged::warns_of_rarity(fault) ? unit + rarity(logged::rare_fault(fault)) : unit;
}

std::string RunChecks::remarks() const {
  if (runs_.empty()) return "";
  const Run& run = *runs_.back();
  const std::string on_incident =
      run.faults.empty() ? run.remark_on_collective.value_or("") : run.faults.front().remark;
  return on_incident + caveat(run.unseen);
}

}  // namespace byzccl::health
