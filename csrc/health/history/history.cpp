// SPDX-License-Identifier: MIT
#include "csrc/health/history/history.hpp"

#include <algorithm>
#include <charconv>
#include <functional>
#include <string_view>
#include <utility>

namespace byzccl::health {
namespace {

/// Most entries of a collective that stays wrong have no message.
bool warns_of_rarity(const Json& entry) {
  const bool is_said =
      field(entry, "event") != "collective" || logged::is_true(field(entry, "said"));
  return is_said && entry.contains("rare_fault");
}

RareFault rare_fault_of(const Json& entry) {
  using logged::integer, logged::required;
  const Json& fault = field(entry, "rare_fault");
  return RareFault{integer(required(fault, "errors")), integer(required(fault, "checks")),
                   integer(required(fault, "step")),
                   logged::integer_if_any(field(fault, "optimizer_step"))};
}

/// Up to 0.4.0, a log has the number of reductions in an update only in the text of the warning.
std::int64_t reductions_of(const Json& entry) {
  if (entry.contains("reductions"))
    return logged::integer_if_any(field(entry, "reductions")).value_or(0);
  constexpr std::string_view kBefore = "reductions, of which this job has about ";
  const std::string said = logged::text(field(entry, "said"));
  std::int64_t count = 0;
  if (const std::size_t at = said.find(kBefore); at != std::string::npos) {
    std::from_chars(said.data() + at + kBefore.size(), said.data() + said.size(), count);
  }
  return count;
}

Run::Devices devices_of(const Json& start) {
  Run::Devices devices;
  const Json& rows = logged::required(start, "ranks");
  const bool are_ranks = !start.contains("kind") || field(start, "kind") == "rank";
  const Json& processes = are_ranks ? rows : field(start, "devices");
  if (!rows.empty() && processes.size() > rows.size())
    devices.in_row = static_cast<std::int64_t>(processes.size() / rows.size());
  for (const Json& each : processes) devices.in_order.push_back(logged::machine(each));
  devices.all.insert(devices.in_order.begin(), devices.in_order.end());
  return devices;
}

/// A process may write the others while it exits, when its successor has already started.
bool shows_training(const std::string& event, const Json& entry) {
  if (event == "warning") return field(entry, "code") == "saving-after-fault";
  return event != "end" && event != "ended" && event != "judged";
}

bool is_failure(const std::string& event, const Json& entry) {
  if (event == "verdict" && logged::required(entry, "outcome") == "device") return true;
  if (const Json* const failed = logged::find(entry, "failed")) return logged::is_true(*failed);
  return event == "damaged" || event == "collective";
}

/// The first error of a device that `run` has confirmed may precede the loads of its process.
void void_checks_before_loads(std::vector<Run>& runs, const Run& run) {
  bool has_failed = false;
  for (std::size_t index = run.writer.first; index < run.index; ++index) {
    Run& earlier = runs[index];
    if (earlier.writer.first != run.writer.first) continue;
    if (has_failed) earlier.failed_since = Run::Point();
    has_failed |= earlier.failed_since || !earlier.failures.empty();
    if (has_failed) earlier.fail_since_first_error();
  }
}

void lose_entries(std::vector<Run>& runs, Run& run, const std::string& what) {
  run.lose_entries(what);
  if (run.writer.has_device_errors) void_checks_before_loads(runs, run);
}

/// @param last  the number of the last entry that the run has written before the present one
void count_entries(std::vector<Run>& runs, Run& run, std::int64_t last) {
  if (last <= run.writer.serial) return;
  lose_entries(runs, run,
               concat("it lacks the entries ", run.writer.serial + 1, " to ", last, " of the run ",
                      run.writer.id));
  run.writer.serial = last;
}

}  // namespace

const char* name_of(CheckpointStatus status) {
  if (status == CheckpointStatus::kClean) return "clean";
  return status == CheckpointStatus::kUnchecked ? "unchecked" : "may be damaged";
}

// Dividing the entries into runs

/// An entry without an id is from an earlier release, or from another rank than the writer.
std::optional<std::size_t> History::find(std::size_t log, const std::string& id) {
  const Log& own = logs_[log];
  if (id.empty()) return own.newest;
  const auto found = own.runs_by_id.find(id);
  return found == own.runs_by_id.end() ? std::nullopt : std::optional(found->second);
}

Run& History::append(std::size_t log, double began) {
  Run& run = runs_.emplace_back();
  run.index = run.latest = run.writer.first = runs_.size() - 1;
  run.log = log;
  run.began = run.last_time = run.last_training = began;
  logs_[log].open.insert(run.index);
  return run;
}

/// The earlier runs have ended, unless they write again. After a full disk, their entries may be
/// newer than this start.
std::size_t History::begin(std::size_t log, const std::string& id, double time) {
  Log& own = logs_[log];
  std::erase_if(own.open, [&](std::size_t each) {
    const bool has_ended = id.empty() || runs_[each].last_training <= time;
    if (has_ended) runs_[each].until = time;
    return has_ended;
  });
  Run& run = append(log, time);
  run.writer.id = id;
  if (!id.empty()) own.runs_by_id[id] = run.index;
  own.newest = run.index;
  starts_.emplace(time, run.index);
  return run.index;
}

std::size_t History::begin_without_start(std::size_t log, const std::string& id, double time) {
  if (id.empty()) return begin(log, id, kLongAgo);
  const std::string what = "it lacks the start of the run " + id;
  note_gap(log, what);
  const std::size_t run = begin(log, id, time);
  runs_[run].lose_entries(what);
  return run;
}

std::optional<std::size_t> History::add_start(std::size_t log, const std::string& id,
                                              const Json& entry) {
  Run::Devices devices = devices_of(entry);
  const double time = logged::number_if_any(field(entry, "time")).value_or(kLongAgo);
  const bool is_repeated = entry.contains("repeated");
  std::optional<std::size_t> known = find(log, id);
  if (known && id.empty()) {
    const Run::Writer& newest = latest(*known).writer;
    if (!is_repeated || newest.start_time.value_or(time) != time) known.reset();
  }
  if (known && latest(*known).is_unknown) known.reset();
  if (known && latest(*known).writer.start_time) return std::nullopt;

  const std::optional<std::size_t> before = logs_[log].newest;
  if (!known) {  // Otherwise the start describes the steps that precede it in a new file.
    if (const Json& after = field(entry, "after"); after.is_object()) {
      const std::string other = logged::text(logged::required(after, "run"));
      const std::int64_t serial = logged::integer(logged::required(after, "serial"));
      if (const std::optional<std::size_t> run = find(log, other)) {
        count_entries(runs_, latest(*run), serial);
      } else {
        note_gap(log, "it lacks the run " + other);
      }
    }
    const auto marker = logs_[log].markers.extract(id);
    apply_markers(log, time);
    if (marker) logs_[log].markers[id] = marker.mapped();
    known = begin(log, id, time);
  }
  Run::Writer& writer = latest(*known).writer;
  writer.start_time = time;
  writer.is_whole = !is_repeated;
  if (entry.contains("process")) writer.process = logged::text(field(entry, "process"));
  if (entry.contains("verify_every"))
    writer.unlogged += logged::integer(field(entry, "verify_every"));
  if (before) writer.devices = latest(*before).writer.devices;
  if (writer.devices->in_order != devices.in_order || writer.devices->in_row != devices.in_row)
    writer.devices = std::make_shared<Run::Devices>(std::move(devices));
  return known;
}

void History::reopen(Run& run) {
  if (std::exchange(run.until, kNever) != kNever) logs_[run.log].open.insert(run.index);
}

Run& History::split(std::size_t run, double time) {
  const std::size_t old = runs_[run].latest;
  Run& next = append(runs_[old].log, time);
  next.writer = runs_[old].writer;
  runs_[old].until = time;
  logs_[next.log].open.erase(old);
  runs_[run].latest = next.index;
  return next;
}

std::optional<std::size_t> History::add_step(std::size_t log, const LoggedStep& step) {
  const std::optional<std::size_t> known = find(log, step.run);
  const std::size_t first = known ? *known : begin_without_start(log, step.run, step.time);
  Run& run = latest(first);
  const bool is_old =
      step.serial < run.writer.serial ||
      (!run.recent_steps.empty() && step.step < run.recent_steps.back().first &&
       step.serial == run.writer.serial && step.time <= run.recent_steps.back().second);
  if (!step.run.empty() && is_old && step.time <= run.last_time) return std::nullopt;
  run.last_time = std::max(run.last_time, step.time);
  run.last_training = std::max(run.last_training, step.time);
  reopen(run);
  reach(run, step.step);
  count_entries(runs_, run, step.serial);
  run.add_step(step.step, step.time);
  return first;
}

std::optional<std::size_t> History::add(std::size_t log, const Json& entry) {
  const std::string event = logged::text(field(entry, "event"));
  const std::string id = entry.contains("run") ? logged::text(field(entry, "run")) : "";
  if (event == "step") throw MalformedEntry("a value is missing or invalid");
  if (event == "start") return add_start(log, id, entry);
  const std::optional<double> time = logged::number_if_any(field(entry, "time"));
  // The step of a warning may predate a checkpoint, and must not count as a run's first.
  const bool is_finding = event != "alive" && event != "warning" && !field(entry, "step").is_null();
  const std::int64_t step = is_finding ? logged::integer(field(entry, "step")) : 0;
  const bool trains = shows_training(event, entry);
  const std::optional<std::size_t> known = find(log, id);
  if (!known && !trains) return std::nullopt;
  const std::size_t first = known ? *known : begin_without_start(log, id, time.value_or(kLongAgo));

  // After a rotation, the job repeats what a reader of the older part already has. A copy of a part
  // repeats all of it.
  Run* run = &latest(first);
  const std::int64_t serial = logged::integer_if_any(field(entry, "serial")).value_or(0);
  const bool is_old =
      id.empty() ? run->writer.is_whole || run->writer.has_steps : serial <= run->writer.serial;
  const bool is_copy = time && is_old && !id.empty() && *time <= run->last_time;
  if (is_copy || (is_old && entry.contains("repeated"))) return std::nullopt;

  run->last_time = std::max(run->last_time, time.value_or(kLongAgo));
  run->has_end = event == "end" || (run->has_end && !trains);
  if (trains) {
    run->last_training = run->last_time;
    reopen(*run);
  }
  const bool is_load = is_finding && (event == "loaded" || event == "resumed");
  if (is_finding && !is_load && event != "judged") reach(*run, step);
  count_entries(runs_, *run, serial - 1);
  run->writer.serial = std::max(run->writer.serial, serial);
  if (is_load) {
    if (event == "loaded" && (run->has_trained || run->failed_since))
      run = &split(first, time.value_or(run->last_time));
    find_parent(*run, step, logged::number_if_any(field(entry, "last_clean_time")));
  }
  // The writer has judged that while the log still had the parts that may since have been deleted.
  if (const Json* const value = logged::find(entry, "began_damaged"))
    run->began_damaged = logged::is_true(*value);

  if (event == "optimizer_loaded") run->add_unknown_load();
  if (log == 0 && (event == "attempt" || event == "released"))
    last_attempt_ = event == "attempt" ? entry : Json();
  if (is_finding || (event != "warning" && entry.contains("failed")))
    add_finding(*run, entry, step);
  return first;
}

// Gaps

void History::note_gap(std::size_t log, const std::string& what, bool is_one_entry) {
  if (logs_[log].open.empty() && !is_one_entry) append(log, kLongAgo).is_unknown = true;
  for (const std::size_t each : logs_[log].open) {
    if (!is_one_entry || !runs_[each].writer.id.empty()) lose_entries(runs_, runs_[each], what);
  }
}

void History::note_markers(std::size_t log, Markers markers) {
  logs_[log].markers = std::move(markers);
}

void History::apply_markers(std::size_t log, double until) {
  for (const auto& [id, marker] : logs_[log].markers) {
    if (marker.first > until) continue;
    std::optional<std::size_t> run = find(log, id);
    if (!run) {
      Run& unknown = append(log, marker.first);
      unknown.is_unknown = true;
      unknown.writer.id = id;
      run = logs_[log].runs_by_id[id] = unknown.index;
    }
    latest(*run).last_training = std::max(latest(*run).last_training, marker.last);
    lose_entries(runs_, latest(*run), concat("the run ", id, " could not write its last entries"));
  }
}

// Where a run has resumed

void History::reach(Run& run, std::int64_t step) {
  if (!run.first_step) find_parent(run, step, std::nullopt);
  run.last_step = std::max(run.last_step, step);
}

/// @param clean_time  that of the loaded state
void History::find_parent(Run& run, std::int64_t step, std::optional<double> clean_time) {
  std::vector<const Run*> earlier;
  for (const Run& each : runs_) {
    if (each.log == run.log && &each != &run && each.first_step.value_or(step) < step)
      earlier.push_back(&each);
  }
  const auto lacks_time = [&](const Run* each) {
    return !clean_time || std::ranges::count(each->clean_times, *clean_time) == 0;
  };
  const bool is_time_known = !std::ranges::all_of(earlier, lacks_time);
  if (is_time_known) std::erase_if(earlier, lacks_time);
  const auto has_reached = [&](const Run* each) {
    return step <= each->last_step + each->writer.unlogged;
  };
  const bool is_reached = std::ranges::any_of(earlier, has_reached);
  if (is_reached) std::erase_if(earlier, std::not_fn(has_reached));
  // Without a time to tell them apart, the newest is taken to have replaced the others' files.
  std::ranges::reverse(earlier);
  constexpr std::size_t kMostParents = 16;
  earlier.resize(std::min(earlier.size(), is_time_known ? kMostParents : 1));

  run.first_step = step;
  run.first_logged_step = run.first_logged_step.value_or(step);
  run.last_step = std::max(run.last_step, step);
  if (clean_time) run.clean_times.push_back(*clean_time);
  run.parents.clear();
  run.began_damaged = false;
  for (const Run* const parent : earlier) {
    const Judgement judgement = with_later_runs(*parent, parent->status_of_step(step));
    if (judgement.status != CheckpointStatus::kMayBeDamaged) continue;
    run.began_damaged = true;
    run.inherited_gap = judgement.gap;
  }
  for (const Run* const parent : earlier) run.parents.push_back(parent->index);
  // The entries about the checkpoint may be the missing ones.
  for (const Run& each : runs_) {
    if (step == 0 || each.log != run.log || &each == &run || each.gap.empty()) continue;
    const bool has_time =
        clean_time && !is_time_known && each.began <= *clean_time && *clean_time < each.until;
    if (has_time || (each.is_unknown && !is_reached && (!clean_time || is_time_known))) {
      run.began_damaged = true;
      run.inherited_gap = each.gap;
    }
  }
}

// Findings

void History::add_finding(Run& run, const Json& entry, std::int64_t step) {
  const std::string event = logged::text(field(entry, "event"));
  if (event == "check") {
    run.add_check(step, entry);
  } else if (event == "judged") {
    run.add_judgement(step, entry);
  } else if (is_failure(event, entry)) {
    run.add_failure(entry);
    // Another rank than the writer does not know the id of its run.
    if (!entry.contains("run")) {
      for (const std::size_t each : logs_[run.log].open) runs_[each].add_failure(entry);
    }
  }
  if (const Json* const unseen = logged::find(entry, "unseen"))
    run.writer.unseen = logged::text(*unseen);
  std::optional<std::string>& remark = run.writer.remark_on_collective;
  if (event == "collective" && (!remark || warns_of_rarity(entry)))
    remark = remark_on(run.writer.first, entry);
  note_devices(run, entry, step);
}

void History::note_devices(Run& run, const Json& entry, std::int64_t step) {
  Run::Writer& writer = run.writer;
  std::map<Machine, Confirmed>& faulty = logs_[run.log].faulty;
  const Json& event = field(entry, "event");
  const auto rank = logged::integer_if_any(field(entry, "rank"));
  const auto job_rank = logged::integer_if_any(field(entry, "job_rank"));
  writer.has_device_errors |= event == "verdict" && field(entry, "outcome") == "transient";
  if (event == "check" && entry.contains("faulty_devices")) {
    const std::set<Machine> before = std::exchange(writer.listed, {});
    for (const Json& row : field(entry, "faulty_devices")) {
      if (!row.is_array() || row.size() != 3) throw MalformedEntry("a device is invalid");
      const Machine machine{logged::text(row[0]), logged::text(row[1])};
      faulty[machine] = {logged::integer(row[2]), run.last_time};
      writer.listed.insert(machine);
    }
    for (const Machine& each : before) {
      if (!writer.listed.contains(each)) release(run, each);
    }
  } else if (event == "verdict" && field(entry, "outcome") == "device") {
    const Machine machine = logged::machine(entry);
    faulty.try_emplace(machine, Confirmed{step}).first->second.time = run.last_time;
    writer.confirmed.insert(machine);
    writer.listed.insert(machine);
    void_checks_before_loads(runs_, run);
    const std::int64_t number = job_rank.value_or(rank.value_or(0));
    if (std::ranges::count(writer.faults, number, &Run::Fault::job_rank) > 0) return;
    // Earlier releases logged no row.
    const std::optional<std::int64_t> row = entry.contains("row")
                                                ? logged::integer_if_any(field(entry, "row"))
                                                : rank.value_or(0) / writer.devices->in_row;
    writer.faults.push_back({number, row, remark_on(writer.first, entry)});
  } else if (event == "withdrawn") {
    std::erase_if(writer.faults, [&](const Run::Fault& each) { return each.job_rank == job_rank; });
  } else if (event == "released") {
    std::erase_if(writer.faults, [&](const Run::Fault& each) { return each.row == rank; });
    const Run::Devices& devices = *writer.devices;
    for (std::int64_t place = 0; place < std::ssize(devices.in_order); ++place) {
      if (place / devices.in_row == rank) release(run, devices.in_order[place]);
    }
  }
}

void History::release(const Run& run, const Machine& machine) {
  logs_[run.log].faulty.erase(machine);
  double& time = releases_.try_emplace(machine, kLongAgo).first->second;
  time = std::max(time, run.last_time);
}

FaultyDevices History::faulty_devices() const {
  FaultyDevices all;
  for (const auto& [index, log] : logs_) {
    for (const auto& [machine, confirmed] : log.faulty) {
      if (!releases_.contains(machine) || releases_.at(machine) <= confirmed.time)
        all.try_emplace(machine, confirmed.step);
    }
  }
  return all;
}

// Judging

/// A restarted job need not have the same models, so a start in another log also ends a run. But a
/// process that adds a model may go on saving its damaged one.
double History::end_of(const Run& run) const {
  if (run.until != kNever || run.last_training == kLongAgo) return run.until;
  const bool is_damaged = run.failed_since || run.began_damaged;
  const auto ends_run = [&](const auto& start) {
    const Run& other = runs_[start.second];
    const std::string& process = run.writer.process;
    return other.log != run.log &&
           !(is_damaged && !process.empty() && other.writer.process == process);
  };
  const auto next = std::find_if(starts_.upper_bound(run.last_training), starts_.end(), ends_run);
  return next == starts_.end() ? kNever : next->first;
}

History::Judgement History::judge(double saved) const {
  std::optional<Judgement> worst;
  std::map<std::size_t, CheckpointStatus> by_log;
  for (const Run& run : runs_) {
    if (saved < run.began || saved >= end_of(run)) continue;
    const auto [status, gap, is_shared] = with_later_runs(run, run.status(saved));
    // A model that was closed without a finding no longer changes. Without this, one that a job has
    // trained only at first would leave all later checkpoints unchecked.
    if (run.has_end && saved > run.last_training && status == CheckpointStatus::kUnchecked)
      continue;
    if (!worst) worst = {status};
    worst->status = std::max(worst->status, status);
    worst->is_shared |= by_log.try_emplace(run.log, status).first->second != status;
    if (!gap.empty()) worst->gap = gap;
  }
  return worst.value_or(Judgement());
}

/// @param own  what the run itself says about one of its checkpoints
History::Judgement History::with_later_runs(const Run& run,
                                            std::optional<CheckpointStatus> own) const {
  constexpr CheckpointStatus kDamaged = CheckpointStatus::kMayBeDamaged;
  if (own == CheckpointStatus::kClean) return {*own};
  if (own == kDamaged) return {*own, run.gap.empty() ? run.inherited_gap : run.gap};
  const CheckpointStatus next = by_next_check(run);
  if (next == kDamaged) return {next};
  const bool is_continued = !own && next == CheckpointStatus::kClean;
  std::set<std::size_t> heirs{run.index};
  for (std::size_t index = run.index + 1; index < runs_.size(); ++index) {
    const Run& later = runs_[index];
    if (later.log != run.log || (later.writer.id.empty() && !later.is_unknown)) continue;
    // The missing entries may tell of a run that has loaded the checkpoint, and has found damage.
    if (!is_continued && !later.gap.empty()) return {kDamaged, later.gap};
    const std::set<Machine>& confirmed = latest(later.writer.first).writer.confirmed;
    if (!is_continued && later.has_failed_at_once() && run.has_used_any(confirmed))
      return {kDamaged};
    // A run that fails at once may have loaded the damage, on whichever devices it runs.
    const auto has_passed_on = [&](std::size_t parent) {
      return heirs.contains(parent) &&
             runs_[parent].status_of_step(later.first_step.value_or(0)) != CheckpointStatus::kClean;
    };
    if (std::ranges::none_of(later.parents, has_passed_on)) continue;
    const bool is_device = later.clean || !confirmed.empty();
    if (later.has_failed_at_once() && (later.has_found_damage || !is_device)) return {kDamaged};
    if (!later.clean || !later.abandoned.empty()) heirs.insert(index);
  }
  return {is_continued ? CheckpointStatus::kClean : CheckpointStatus::kUnchecked};
}

/// Judges the steps after a run's last clean check, by the next check of its devices.
CheckpointStatus History::by_next_check(const Run& run) const {
  for (std::size_t index = run.index + 1; index < runs_.size(); ++index) {
    const Run& later = runs_[index];
    if (later.log != run.log) continue;
    const std::set<Machine>& devices = later.writer.devices->all;
    if (later.clean) {
      // A run that has resumed from an older checkpoint has not seen the newer values, and none can
      // see an error of the past.
      const std::int64_t step = later.first_step.value_or(0);
      const bool has_continued = later.parents == std::vector{run.index} && step > run.last_step &&
                                 (run.writer.id.empty() || step <= run.judged);
      const bool is_checked = has_continued && run.has_passed && !later.has_failed_at_once() &&
                              std::ranges::includes(devices, run.writer.devices->all);
      return is_checked ? CheckpointStatus::kClean : CheckpointStatus::kUnchecked;
    }
    const std::set<Machine>& confirmed = later.writer.confirmed;
    if (later.failed_since && run.has_used_any(confirmed.empty() ? devices : confirmed))
      return CheckpointStatus::kMayBeDamaged;
  }
  return CheckpointStatus::kUnchecked;
}

History History::after_fault() const {
  History worse = *this;
  for (const std::size_t current : current_runs()) {
    void_checks_before_loads(worse.runs_, worse.latest(current));
    worse.latest(current).fail_since_first_error();
  }
  return worse;
}

bool History::has_runs() const {
  return std::ranges::any_of(runs_, [](const Run& run) { return !run.is_unknown; });
}

std::vector<std::size_t> History::current_runs() const {
  std::vector<std::size_t> current;
  for (const Run& run : runs_) {
    if (end_of(run) == kNever) current.push_back(run.writer.first);
  }
  return current;
}

std::pair<std::string, std::int64_t> History::newest_id() const {
  const std::optional<std::size_t> newest = logs_.contains(0) ? logs_.at(0).newest : std::nullopt;
  if (!newest) return {};
  return {latest(*newest).writer.id, latest(*newest).writer.serial};
}

// Advice

std::optional<Moment> History::last_clean(std::size_t run, const Json& fault) const {
  const Run& own = latest(run);
  const Json& step = field(fault, "last_clean_step");
  Moment clean;
  if (!step.is_null()) clean.step = logged::integer(step);
  if (!own.parents.empty() && clean.step < own.first_logged_step.value_or(0)) {
    const Run& parent = runs_[own.parents.front()];
    if (parent.clean &&
        parent.status_of_step(own.first_step.value_or(0)) == CheckpointStatus::kClean) {
      clean.step = parent.clean->step;
      if (parent.clean->time > 0) clean.time = parent.clean->time;
      clean.optimizer_step = parent.clean_optimizer_step;
      return clean;
    }
  }
  if (step.is_null()) return std::nullopt;
  clean.time = logged::number_if_any(field(fault, "last_clean_time"));
  clean.optimizer_step = logged::integer_if_any(field(fault, "last_clean_optimizer_step"));
  return clean;
}

std::string History::remark_on(std::size_t run, const Json& fault) const {
  const std::string unit = unit_of_steps(last_clean(run, fault), reductions_of(fault));
  return warns_of_rarity(fault) ? unit + rarity(rare_fault_of(fault)) : unit;
}

std::string History::remarks() const {
  const std::optional<std::size_t> newest = logs_.contains(0) ? logs_.at(0).newest : std::nullopt;
  if (!newest) return "";
  const Run::Writer& writer = latest(*newest).writer;
  const std::string on_incident = writer.faults.empty() ? writer.remark_on_collective.value_or("")
                                                        : writer.faults.front().remark;
  return on_incident + caveat(writer.unseen);
}

}  // namespace byzccl::health
