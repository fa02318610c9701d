// SPDX-License-Identifier: MIT
// Divides the entries into runs, and finds the gaps. history_checkpoints.cpp judges across the
// runs, and history_incidents.cpp keeps the faulty devices and the advice.

#include "csrc/health/history/history.hpp"

#include <algorithm>
#include <charconv>
#include <cstdlib>
#include <utility>

namespace byzccl::health {
namespace {

/// Early logs list no devices, so only a voter's name, such as "ranks 0 to 3 on a", has its size.
std::int64_t ranks_in_voter(std::string_view name) {
  name = name.substr(0, name.find(" on "));
  constexpr std::string_view kFrom = "ranks ";
  constexpr std::string_view kTo = " to ";
  const std::size_t middle = name.find(kTo);
  if (!name.starts_with(kFrom) || middle == std::string_view::npos)
    return std::ranges::count(name, ',') + 1;
  const auto number_at = [&](std::size_t place) {
    int number = 0;
    std::from_chars(name.begin() + place, name.end(), number);
    return std::int64_t{number};
  };
  return std::abs(number_at(middle + kTo.size()) - number_at(kFrom.size())) + 1;
}

Run::Devices devices_of(const Json& start) {
  Run::Devices devices;
  const Json& rows = logged::required(start, "ranks");
  const bool are_ranks = !start.contains("kind") || field(start, "kind") == "rank";
  const Json& processes = are_ranks ? rows : field(start, "devices");
  if (!rows.empty() && processes.size() > rows.size())
    devices.in_row = static_cast<std::int64_t>(processes.size() / rows.size());
  if (!rows.empty() && processes.empty())
    devices.in_row = ranks_in_voter(logged::machine(rows.front()).host);
  for (const Json& each : processes) devices.in_order.push_back(logged::machine(each));
  devices.all.insert(devices.in_order.begin(), devices.in_order.end());
  return devices;
}

/// A process may write the others while it exits, when its successor has already started.
bool shows_training(const std::string& event, const Json& entry) {
  if (event == "warning") return field(entry, "code") == "saving-after-fault";
  return event != "end" && event != "ended" && event != "judged" && event != "saved" &&
         event != "searched";
}

bool shows_search(const std::string& event, const Json& entry) {
  return event == "searched" || event == "saved" || event == "judged" ||
         (event == "end" && field(entry, "outcome") == "finished");
}

bool is_failure(const std::string& event, const Json& entry) {
  if (event == "verdict" && logged::required(entry, "outcome") == "device") return true;
  if (const Json* const failed = logged::find(entry, "failed")) return logged::is_true(*failed);
  return event == "damaged" || event == "collective";
}

}  // namespace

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
        count_entries(latest(*run), serial);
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
  writer.lacks_search = logged::is_true(field(entry, "writes_searched"));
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
  count_entries(run, step.serial);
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
  const bool is_finding =
      event != "alive" && event != "warning" && event != "saved" && !field(entry, "step").is_null();
  const std::int64_t step = is_finding ? logged::integer(field(entry, "step")) : 0;
  const bool trains = shows_training(event, entry);
  const std::optional<std::size_t> known = find(log, id);
  if (event == "saved") add_save(entry, known);
  if (!known && !trains) return std::nullopt;
  const std::size_t first = known ? *known : begin_without_start(log, id, time.value_or(kLongAgo));

  // After a rotation, the job repeats what a reader of the older part already has. A copy of a part
  // repeats all of it.
  Run* run = &latest(first);
  if (shows_search(event, entry)) run->writer.lacks_search = false;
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
  count_entries(*run, serial - 1);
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

void History::add_save(const Json& entry, std::optional<std::size_t> run) {
  try {
    auto identity = entry.get<Identity>();
    if (!logged::is_true(field(entry, "beside")))
      saved_names_.insert(std::filesystem::path(identity.path).filename());
    identities_[base_name(identity.path)].push_back(std::move(identity));
  } catch (const Json::exception&) {
    throw MalformedEntry("a value is missing or invalid");
  }
  if (run) latest(*run).writer.has_saves = true;
}

// Gaps

void History::lose_entries(Run& run, const std::string& what) {
  run.lose_entries(what);
  if (run.writer.has_device_errors) void_checks_before_loads(run);
}

/// @param last  the number of the last entry that the run has written before the present one
void History::count_entries(Run& run, std::int64_t last) {
  if (last <= run.writer.serial) return;
  lose_entries(run, concat("it lacks the entries ", run.writer.serial + 1, " to ", last,
                           " of the run ", run.writer.id));
  run.writer.serial = last;
}

void History::note_gap(std::size_t log, const std::string& what, bool is_one_entry) {
  if (logs_[log].open.empty() && !is_one_entry) append(log, kLongAgo).is_unknown = true;
  for (const std::size_t each : logs_[log].open) {
    if (!is_one_entry || !runs_[each].writer.id.empty()) lose_entries(runs_[each], what);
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
    lose_entries(latest(*run), concat("the run ", id, " could not write its last entries"));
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
  if (logged::is_true(field(entry, "unproven"))) run.add_doubt();
  if (const Json* const unseen = logged::find(entry, "unseen"))
    run.writer.unseen = logged::text(*unseen);
  note_incident(run, entry, step);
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

}  // namespace byzccl::health
