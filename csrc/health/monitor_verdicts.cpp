// SPDX-License-Identifier: MIT
// The monitor's handling of faulty devices: their verdicts, their gradients and their hosts.

#include <unistd.h>

#include <algorithm>
#include <iterator>
#include <utility>

#include "csrc/health/history/reader.hpp"
#include "csrc/health/monitor.hpp"

namespace byzccl::health {

const char* code_of_verdict(const std::string& outcome) {
  if (outcome == "device") return "faulty-device";
  if (outcome == "transient") return "transient-error";
  if (outcome == "software") return "software-error";
  if (outcome == "data") return "unusual-data";
  if (outcome == "inconclusive") return "inconclusive-check";
  return outcome == "healthy" ? "healthy-device" : "";
}

void Monitor::configure(Settings settings) {
  settings_ = std::move(settings);
  const std::optional<std::filesystem::path> path = settings_.exclude_file;
  if (!path || !ranks_.speaks()) return;
  if (is_unknown_node()) say("node-name-unknown", {{"path", path->string()}});
  const std::set<std::string> listed = read_hosts(*path);
  std::set<std::string> of_job, present;
  for (int rank = 0; rank < ranks_.size(); ++rank) of_job.insert(ranks_.machine(rank).host);
  std::vector<Warning> warnings;
  ExcludeFile(*path).check_names(of_job, listed, warnings);
  for (const Warning& warning : warnings) say(warning);
  std::ranges::set_intersection(of_job, listed, std::inserter(present, present.end()));
  if (present.empty()) return;
  listed_hosts_ = present;
  tell({"excluded-host-present",
        std::nullopt,
        {{"hosts", join({present.begin(), present.end()}, ", ")}, {"path", path->string()}}});
}

std::set<std::string> Monitor::read_hosts(const std::filesystem::path& path) {
  std::vector<Warning> warnings;
  std::set<std::string> hosts;
  block([&] { hosts = ExcludeFile(path).hosts(warnings); });
  for (const Warning& warning : warnings) say(warning);
  return hosts;
}

/// configure() and open_log() report what cannot be used.
void Monitor::recall_faults(const std::optional<std::filesystem::path>& log) {
  const std::optional<std::filesystem::path> hosts = settings_.exclude_file;
  try {
    if (hosts && std::filesystem::is_regular_file(*hosts) &&
        ::access(hosts->c_str(), R_OK | W_OK) == 0)
      listed_hosts_ = read_hosts(*hosts);
    if (log && (std::filesystem::is_regular_file(*log) || !std::filesystem::exists(*log)))
      block([&] { logged_faults_ = read_history(*log, /*is_strict=*/false).faulty_devices(); });
  } catch (const std::filesystem::filesystem_error&) {
  } catch (const InvalidArgument&) {
  }
}

std::set<Machine> Monitor::known_faults() const {
  std::set<Machine> machines;
  for (const auto& [machine, step] : logged_faults_) machines.insert(machine);
  for (const auto& [machine, step] : record_.earlier()) machines.insert(machine);
  return machines;
}

void Monitor::warn_of_present(const FaultyDevices& faulty) {
  if (faulty.empty() || !ranks_.speaks()) return;
  for (const auto& [machine, since] : FaultyDevices(faulty)) {
    std::vector<int> ranks;
    for (int rank = 0; rank < ranks_.size(); ++rank) {
      if (ranks_.machine(rank) == machine) ranks.push_back(rank);
    }
    if (ranks.empty()) continue;
    tell({"faulty-device-present",
          std::nullopt,
          {{"machine", machine.text()}, {"since", since}, {"who", ranks_.name(ranks)}},
          {},
          machine});
  }
}

std::optional<Verdict> Monitor::verdict(int rank) const {
  const auto found = record_.standing().find(ranks_.job_ranks.at(rank));
  return found == record_.standing().end() ? std::nullopt : std::optional(found->second.verdict);
}

bool Monitor::is_faulty(int rank) const {
  return record_.outcome(ranks_.job_ranks.at(rank)) == "device";
}

Verdict Monitor::verdict_of(std::int64_t step, int rank, const Diagnosis& diagnosis,
                            const Ranks& among) const {
  const Machine machine = among.machine(rank);
  Verdict verdict = blank_verdict(step, diagnosis.outcome, diagnosis.reason);
  verdict.rank = rank;
  verdict.host = machine.host;
  verdict.gpu = machine.gpu;
  verdict.parameter = diagnosis.parameter;
  verdict.job_rank = among.job_ranks.at(rank);
  verdict.operator_name = diagnosis.operator_name;
  return verdict;
}

std::vector<Verdict> Monitor::publish(std::int64_t step, const Diagnoses& diagnoses,
                                      const std::vector<int>& subjects, const Ranks& among) {
  const std::set<int> is_subject(subjects.begin(), subjects.end());
  std::vector<int> in_order = subjects;
  for (const auto& [rank, diagnosis] : diagnoses) {
    if (!is_subject.contains(rank)) in_order.push_back(rank);
  }
  InOrder<Diagnosis, std::vector<int>> news;
  for (const int rank : in_order) {
    const Diagnosis& diagnosis = diagnoses.at(rank);
    const std::string& outcome = diagnosis.outcome;
    const int job_rank = among.job_ranks.at(rank);
    // A kernel with a bug may fail on one rank long before it does on the others.
    const bool is_kernel = outcome == "software" && !diagnosis.operator_name.empty();
    if (is_kernel && record_.outcome(job_rank) == "device") {
      withdraw(step, job_rank);
      tell({"device-cleared", step, {{"who", among.name({rank})}}});
    }
    // A further error of a confirmed device says nothing about the steps without its gradient.
    if ((outcome == "transient" || outcome == "device") && record_.outcome(job_rank) != "device")
      record_.note_error(job_rank, /*is_confirmed=*/outcome == "device");
    const bool is_notable = outcome != "healthy" && !diagnosis.is_quiet;
    const bool is_new =
        record_.outcome(job_rank) != outcome && record_.outcome(job_rank) != "device";
    if (is_subject.contains(rank) || (is_notable && is_new)) news[diagnosis].push_back(rank);
  }
  std::vector<Verdict> verdicts;
  for (const auto& [diagnosis, ranks] : news) {
    for (Verdict& each : announce(step, diagnosis, ranks, among))
      verdicts.push_back(std::move(each));
  }
  return verdicts;
}

void Monitor::withdraw(std::int64_t step, int job_rank) {
  if (record_.standing().count(job_rank) == 0) return;
  record_.withdraw(job_rank);
  const std::optional<int> row = ranks_.row_of(job_rank);
  if (!row) return write("withdrawn", {{"step", step}, {"job_rank", job_rank}});
  for (const Verdict& each : record_.faulty()) {
    if (ranks_.row_of(each.job_rank) == row) return;
  }
  host_.include(*row);
  write("released", {{"step", step}, {"rank", row}});
}

std::vector<Verdict> Monitor::announce(std::int64_t step, const Diagnosis& diagnosis,
                                       const std::vector<int>& ranks, const Ranks& among) {
  std::vector<Verdict> verdicts;
  verdicts.reserve(ranks.size());
  for (const int rank : ranks) verdicts.push_back(verdict_of(step, rank, diagnosis, among));
  std::string code = code_of_verdict(diagnosis.outcome);
  const bool is_device = diagnosis.outcome == "device";
  Json values{{"who", among.name(ranks)}, {"reason", diagnosis.reason}};
  bool is_damage = false;
  if (is_device) {
    if (finds_shards()) code = "faulty-shard-owner";
    const std::string action = exclude(verdicts);
    values["case"] = action;
    values["restart"] = advice(/*has_device=*/true);
    if (std::ranges::count(ranks, among.own) > 0 || has_shards_) host_.watch_saves();
    // The group of a device decides whether its errors still reach the model.
    is_damage = ranks_.row_of(verdicts.front().job_rank) && (has_shards_ || action != "excluded");
  }
  Warning warning = make_warning(code, values, step, {}, host_.language());
  log_->warnings().note(code);
  for (const Verdict& verdict : verdicts) {
    const Standing standing{verdict, code, warning.said, is_device, is_damage};
    if (record_.uphold(verdict.job_rank, standing) && is_device) unhandled_.push_back(verdict);
    write_verdict(standing);
    warning.job_ranks.push_back(verdict.job_rank);
  }
  list_hosts(verdicts, settings_.exclude_file);
  if (among.speaks())
    host_.log(warning, diagnosis.is_quiet ? Level::kInfo : message_of(code).level);
  return verdicts;
}

/// Excludes the devices' gradients if it may. Returns the case of the message.
std::string Monitor::exclude(const std::vector<Verdict>& verdicts) {
  if (!settings_.enforces || !settings_.trusts_ranks || !host_.has_rule()) return "observed";
  if (!ranks_.row_of(verdicts.front().job_rank)) return "elsewhere";
  bool is_kept = false;
  for (const Verdict& verdict : verdicts) {
    excluded_.erase(verdict.job_rank);
    const std::optional<int> row = ranks_.row_of(verdict.job_rank);
    if (row && host_.exclude(*row)) {
      excluded_.insert(verdict.job_rank);
    } else {
      is_kept = true;
    }
  }
  return is_kept ? "kept" : "excluded";
}

void Monitor::list_hosts(const std::vector<Verdict>& verdicts,
                         const std::optional<std::filesystem::path>& path) {
  if (!path) return;
  ExcludeFile& file = exclude_files_.try_emplace(*path, *path).first->second;
  for (const Verdict& each : verdicts) {
    if (each.outcome == "device") file.add(each.host);
  }
  flush();
}

/// Repeats failed writes. All ranks keep the hosts, in case those below them are lost.
void Monitor::flush() {
  for (auto& [path, file] : exclude_files_) {  // No entry is ever removed.
    if (file.pending().empty() || !ranks_.speaks()) continue;
    ExcludeFile taken = std::exchange(file, ExcludeFile(path));
    std::vector<Warning> warnings;
    block([&] { taken.flush(warnings); });
    for (const std::string& host : file.pending()) taken.add(host);  // from another thread
    file = std::move(taken);
    for (const Warning& warning : warnings) say(warning);
  }
  if (log_->has_unwritten()) use_log([&] { log_->flush(); });
}

void Monitor::release(int rank) {
  const Machine machine = ranks_.machine(rank);
  // No call can release a rank of another group. So any release withdraws its verdict.
  for (const Verdict& each : record_.verdicts()) {
    if (each.job_rank != kNoRank && !ranks_.row_of(each.job_rank)) withdraw(step_, each.job_rank);
  }
  record_.release(ranks_.job_ranks.at(rank), machine);
  logged_faults_.erase(machine);
  listed_hosts_.erase(machine.host);
  record_.forget_damage(kKnownFaults);  // The next check finds any other such device.
}

}  // namespace byzccl::health
