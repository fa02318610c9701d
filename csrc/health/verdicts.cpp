// SPDX-License-Identifier: MIT
#include "csrc/health/verdicts.hpp"

#include <unistd.h>

#include <algorithm>
#include <iterator>
#include <utility>

#include "csrc/health/history/history.hpp"
#include "csrc/health/history/reader.hpp"

namespace byzccl::health {

const char* code_of_verdict(const std::string& outcome) {
  if (outcome == "device") return "faulty-device";
  if (outcome == "transient") return "transient-error";
  if (outcome == "software") return "software-error";
  if (outcome == "data") return "unusual-data";
  if (outcome == "inconclusive") return "inconclusive-check";
  return outcome == "healthy" ? "healthy-device" : "";
}

Verdicts::Verdicts(Host& host, const Ranks& ranks, const Settings& settings, Record& record,
                   Reporter& reporter)
    : host_(host), ranks_(ranks), settings_(settings), record_(record), reporter_(reporter) {}

std::optional<Verdict> Verdicts::verdict(int rank) const {
  const auto found = record_.standing().find(ranks_.job_ranks.at(rank));
  return found == record_.standing().end() ? std::nullopt : std::optional(found->second.verdict);
}

bool Verdicts::is_faulty(int rank) const {
  return record_.outcome(ranks_.job_ranks.at(rank)) == "device";
}

Verdict Verdicts::blank_verdict(std::int64_t step, const std::string& outcome,
                                const std::string& reason) const {
  Verdict verdict{.step = step, .outcome = outcome, .reason = reason};
  verdict.not_covered = record_.not_covered();
  if (const std::optional<Moment> clean = record_.clean()) {
    verdict.last_clean_step = clean->step;
    verdict.last_clean_time = clean->time;
    verdict.last_clean_optimizer_step = clean->optimizer_step;
  }
  return verdict;
}

Verdict Verdicts::verdict_of(std::int64_t step, int rank, const Diagnosis& diagnosis,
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

std::vector<Verdict> Verdicts::publish(std::int64_t step, const Diagnoses& diagnoses,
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
      reporter_.tell({"device-cleared", step, {{"who", among.name({rank})}}});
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

std::vector<Verdict> Verdicts::announce(std::int64_t step, const Diagnosis& diagnosis,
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
    values["restart"] = reporter_.advice(/*has_device=*/true);
    if (std::ranges::contains(ranks, among.own) || has_shards_) host_.watch_saves();
    // The group of a device decides whether its errors still reach the model.
    is_damage = ranks_.row_of(verdicts.front().job_rank) && (has_shards_ || action != "excluded");
  }
  Warning warning = make_warning(code, values, step, {}, host_.language());
  reporter_.log().warnings().note(code);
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
std::string Verdicts::exclude(const std::vector<Verdict>& verdicts) {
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

bool Verdicts::finds_shards() {
  if (!has_shards_ && host_.has_shards()) has_shards_ = true;
  return has_shards_;
}

void Verdicts::withdraw(std::int64_t step, int job_rank) {
  if (record_.standing().count(job_rank) == 0) return;
  record_.withdraw(job_rank);
  const std::optional<int> row = ranks_.row_of(job_rank);
  if (!row) return reporter_.write("withdrawn", {{"step", step}, {"job_rank", job_rank}});
  for (const Verdict& each : record_.faulty()) {
    if (ranks_.row_of(each.job_rank) == row) return;
  }
  host_.include(*row);
  reporter_.write("released", {{"step", step}, {"rank", row}});
}

void Verdicts::release(int rank) {
  const Machine machine = ranks_.machine(rank);
  // No call can release a rank of another group. So any release withdraws its verdict.
  for (const Verdict& each : record_.verdicts()) {
    if (each.job_rank != kNoRank && !ranks_.row_of(each.job_rank))
      withdraw(reporter_.step(), each.job_rank);
  }
  record_.release(ranks_.job_ranks.at(rank), machine);
  logged_faults_.erase(machine);
  listed_hosts_.erase(machine.host);
  record_.forget_damage(kKnownFaults);  // The next check finds any other such device.
}

std::vector<Verdict> Verdicts::unhandled() {
  const std::vector<Verdict> faulty = record_.faulty();
  std::erase_if(unhandled_, [&](const Verdict& x) { return !std::ranges::contains(faulty, x); });
  return unhandled_;
}

void Verdicts::note_handled(const Verdict& verdict) { std::erase(unhandled_, verdict); }

Standing Verdicts::standing_of_damage(std::int64_t step, const Notice& notice) const {
  const Warning warning = reporter_.worded(notice);
  return {blank_verdict(step, "damage", warning.seen), warning.code, warning.said,
          /*stops=*/false, /*is_damage=*/true};
}

void Verdicts::take_damage(const std::string& source, const Damaged& damage) {
  record_.note(source, Failed{damage.step});
  if (record_.damage().count(source) > 0) return;
  if (!damage.is_logged) reporter_.tell(damage.notice, {{"failed", true}});
  record_.note_damage(source, standing_of_damage(damage.step, damage.notice));
  host_.watch_saves();
}

void Verdicts::take_last_damage(const std::string& source, Notice notice, bool is_lasting) {
  const std::int64_t step = notice.step.value_or(reporter_.step());
  const bool is_known = std::ranges::contains(record_.failing(), source);
  record_.note(source, Failed{.step = step, .is_proof = is_lasting});
  if (is_lasting) record_.note_damage(source, standing_of_damage(step, notice));
  if (is_lasting || !is_known) reporter_.tell_own_damage(std::move(notice), is_lasting);
}

void Verdicts::distrust(const std::string& source, const Distrusted& found) {
  bool is_kept = false;
  for (const int rank : found.identified)
    is_kept |=
        !(settings_.enforces && settings_.trusts_ranks && host_.exclude(rank / ranks_.per_row));
  const Notice notice{"distrusted-device", found.step, {{"who", ranks_.name(found.ranks)}}};
  if (is_kept || finds_shards()) return take_damage(source, {found.step, notice});
  // The other ranks' checks vouch for a job in which all such gradients are excluded.
  const bool is_excluded = found.identified.size() == found.ranks.size();
  const Failed doubt{.step = found.step, .is_proof = false};  // It stops nothing.
  record_.note(source, is_excluded ? Evidence(Passed{found.step}) : Evidence(doubt));
}

void Verdicts::take_wrong_result(const WrongResult& wrong) {
  const bool is_first_kept = !wrong.is_contained && !record_.wrong_since();
  if (is_first_kept) host_.watch_saves();
  if (!wrong.is_contained) record_.note_wrong_data(wrong.step);
  Verdict verdict = blank_verdict(wrong.step, "collective", wrong.reason);
  verdict.operator_name = wrong.operator_name;
  verdict.differing_ranks = wrong.job_ranks;
  Notice notice = wrong.notice;
  notice.key = Json::array({wrong.notice.key, continuations_});
  const bool was_due =
      reporter_.tell(notice, joined(verdict_fields(verdict), {{"failed", !wrong.is_contained}}));
  if (!was_due && !wrong.stops && !is_first_kept) return;
  record_.uphold(kNoRank, {verdict, notice.code, reporter_.worded(notice).said, wrong.stops,
                           !wrong.is_contained});
}

bool Verdicts::release_collective() {
  const bool was_wrong = record_.standing().count(kNoRank) > 0 || record_.wrong_since();
  record_.withdraw(kNoRank);
  record_.accept_damage();
  if (was_wrong || !record_.damage().empty()) ++continuations_;
  return continuations_ > 0;
}

Json Verdicts::verdict_fields(const Verdict& verdict) const {
  Json fields = joined(verdict, {{"reductions", host_.reductions_per_update()}});
  if (const auto rare = record_.rare_fault(settings_.verify_every)) fields["rare_fault"] = *rare;
  return fields;
}

void Verdicts::write_verdict(const Standing& standing) {
  const Verdict& verdict = standing.verdict;
  Json fields = joined({{"code", standing.code}, {"said", standing.said}}, verdict_fields(verdict));
  if (verdict.outcome == "collective") {
    fields["failed"] = record_.wrong_since().has_value();
    return reporter_.write(message_of(standing.code).event, fields);
  }
  fields["row"] = ranks_.row_of(verdict.job_rank);
  fields["left_out"] = verdict.outcome == "device" && excluded_.contains(verdict.job_rank);
  fields["owns_shard"] = has_shards_;
  reporter_.write("verdict", fields);
}

void Verdicts::repeat_verdicts() {
  for (const auto& [rank, standing] : InOrder<int, Standing>(record_.standing()))
    write_verdict(standing);
}

void Verdicts::list_hosts(const std::vector<Verdict>& verdicts,
                          const std::optional<std::filesystem::path>& path) {
  if (!path) return;
  ExcludeFile& file = exclude_files_.try_emplace(*path, *path).first->second;
  for (const Verdict& each : verdicts) {
    if (each.outcome == "device") file.add(each.host);
  }
  flush();
}

/// All ranks keep the hosts, in case those below them are lost.
void Verdicts::flush() {
  for (auto& [path, file] : exclude_files_) {  // No entry is ever removed.
    if (file.pending().empty() || !ranks_.speaks()) continue;
    ExcludeFile taken = std::exchange(file, ExcludeFile(path));
    std::vector<Warning> warnings;
    reporter_.block([&] { taken.flush(warnings); });
    for (const std::string& host : file.pending()) taken.add(host);  // from another thread
    file = std::move(taken);
    for (const Warning& warning : warnings) reporter_.say(warning);
  }
  reporter_.flush_log();
}

std::set<std::string> Verdicts::read_hosts(const std::filesystem::path& path) {
  std::vector<Warning> warnings;
  std::set<std::string> hosts;
  reporter_.block([&] { hosts = ExcludeFile(path).hosts(warnings); });
  for (const Warning& warning : warnings) reporter_.say(warning);
  return hosts;
}

void Verdicts::check_exclude_file() {
  const std::optional<std::filesystem::path> path = settings_.exclude_file;
  if (!path || !ranks_.speaks()) return;
  if (is_unknown_node()) reporter_.say("node-name-unknown", {{"path", path->string()}});
  const std::set<std::string> listed = read_hosts(*path);
  std::set<std::string> of_job, present;
  for (int rank = 0; rank < ranks_.size(); ++rank) of_job.insert(ranks_.machine(rank).host);
  std::vector<Warning> warnings;
  ExcludeFile(*path).check_names(of_job, listed, warnings);
  for (const Warning& warning : warnings) reporter_.say(warning);
  std::ranges::set_intersection(of_job, listed, std::inserter(present, present.end()));
  if (present.empty()) return;
  listed_hosts_ = present;
  reporter_.tell(
      {"excluded-host-present",
       std::nullopt,
       {{"hosts", join({present.begin(), present.end()}, ", ")}, {"path", path->string()}}});
}

/// What cannot be used is reported later, when the job is configured and opens its log.
void Verdicts::recall_faults(const std::optional<std::filesystem::path>& log) {
  const std::optional<std::filesystem::path> hosts = settings_.exclude_file;
  try {
    if (hosts && std::filesystem::is_regular_file(*hosts) &&
        ::access(hosts->c_str(), R_OK | W_OK) == 0)
      listed_hosts_ = read_hosts(*hosts);
    if (log && (std::filesystem::is_regular_file(*log) || !std::filesystem::exists(*log)))
      reporter_.block(
          [&] { logged_faults_ = read_history(*log, /*is_strict=*/false).faulty_devices(); });
  } catch (const std::filesystem::filesystem_error&) {
  } catch (const InvalidArgument&) {
  }
}

/// A clean checkpoint predates the log's faulty devices.
void Verdicts::read_earlier_runs() {
  History history;
  reporter_.block([&] { history = reporter_.log().history(); });
  logged_faults_ = history.faulty_devices();
  warn_of_present(logged_faults_);
  if (settings_.on_fault == OnFault::kThrowIfDamaged) last_attempt_ = history.last_attempt();
}

std::set<Machine> Verdicts::known_faults() const {
  std::set<Machine> machines;
  for (const auto& [machine, step] : logged_faults_) machines.insert(machine);
  for (const auto& [machine, step] : record_.earlier()) machines.insert(machine);
  return machines;
}

void Verdicts::warn_of_present(const FaultyDevices& faulty) {
  if (faulty.empty() || !ranks_.speaks()) return;
  for (const auto& [machine, since] : FaultyDevices(faulty)) {
    std::vector<int> ranks;
    for (int rank = 0; rank < ranks_.size(); ++rank) {
      if (ranks_.machine(rank) == machine) ranks.push_back(rank);
    }
    if (ranks.empty()) continue;
    reporter_.tell({"faulty-device-present",
                    std::nullopt,
                    {{"machine", machine.text()}, {"since", since}, {"who", ranks_.name(ranks)}},
                    {},
                    machine});
  }
}

}  // namespace byzccl::health
