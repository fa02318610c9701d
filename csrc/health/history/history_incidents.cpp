// SPDX-License-Identifier: MIT
// The faulty devices of all runs, and what the history adds to the advice on a fault.

#include <algorithm>
#include <charconv>
#include <string_view>
#include <utility>

#include "csrc/health/history/history.hpp"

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

}  // namespace

void History::note_incident(Run& run, const Json& entry, std::int64_t step) {
  Run::Writer& writer = run.writer;
  std::map<Machine, Confirmed>& faulty = logs_[run.log].faulty;
  const Json& event = field(entry, "event");
  const auto rank = logged::integer_if_any(field(entry, "rank"));
  const auto job_rank = logged::integer_if_any(field(entry, "job_rank"));
  std::optional<std::string>& remark = writer.remark_on_collective;
  if (event == "collective" && (!remark || warns_of_rarity(entry)))
    remark = remark_on(writer.first, entry);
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
    void_checks_before_loads(run);
    const std::int64_t number = job_rank.value_or(rank.value_or(0));
    if (std::ranges::contains(writer.faults, number, &Run::Fault::job_rank)) return;
    writer.faults.push_back({number, row_of(writer.first, entry), remark_on(writer.first, entry)});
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

std::optional<std::int64_t> History::row_of(std::size_t run, const Json& verdict) const {
  if (verdict.contains("row")) return logged::integer_if_any(field(verdict, "row"));
  // Earlier releases logged no row.
  return logged::integer_if_any(field(verdict, "rank")).value_or(0) /
         latest(run).writer.devices->in_row;
}

History::Faults History::faults(std::size_t run) const {
  Faults standing;
  for (const Run::Fault& each : latest(run).writer.faults) standing.ranks.push_back(each.job_rank);
  for (const auto& [machine, confirmed] : logs_.at(log_of(run)).faulty)
    standing.devices.push_back(machine);
  return standing;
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
