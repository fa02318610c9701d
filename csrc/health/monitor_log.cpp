// SPDX-License-Identifier: MIT
// The monitor's use of the run log: its start and end, who writes it, and the monitor's own
// entries.

#include <algorithm>
#include <numeric>
#include <utility>

#include "csrc/health/claim.hpp"
#include "csrc/health/history/history.hpp"
#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// At most so many steps have ended that the monitor has not got yet.
constexpr std::int64_t kMostLag = 2;

}  // namespace

void Monitor::connect(std::shared_ptr<recovery::KeyStore> store,
                      std::shared_ptr<recovery::KeyStore> mail, bool reads) {
  store_.swap(store);
  block([&] {
    log_->deliver_mail();
    log_->connect(std::make_shared<Mailbox>(std::move(mail), ranks_.subgroups),
                  ranks_.subgroups > 1);
    if (reads) log_->open_mailbox();
  });
}

void Monitor::open_log(const std::optional<std::filesystem::path>& path) {
  has_ended_ = false;
  close_log(/*has_error=*/false);
  has_steps_ = false;
  has_failed_to_open_ = false;
  failed_at_.reset();
  block([&] { log_->begin_run(path); });
  if (!path || !ranks_.speaks()) return;
  use_log([&] {
    log_->open(RunLog::State::kOpen);
    log_->open_mailbox();
  });
  if (checks() == 0) read_earlier_runs();
}

/// A clean checkpoint predates the log's faulty devices.
void Monitor::read_earlier_runs() {
  History history;
  block([&] { history = log_->history(); });
  logged_faults_ = history.faulty_devices();
  warn_of_present(logged_faults_);
  if (settings_.on_fault == OnFault::kThrowIfDamaged) last_attempt_ = history.last_attempt();
}

void Monitor::start_log() {
  if (log_->claim_start()) write_start();
}

void Monitor::write_start() {
  try {
    const std::filesystem::path given = log_->path().value();
    const std::filesystem::path own = host_.own_log(given);
    if (own != given) say("log-shared", {{"shared", given.string()}, {"own", own.string()}});
    Json header = host_.log_header();
    if (header.empty()) {
      Json machines = Json::array();
      for (int rank = 0; rank < ranks_.size(); ++rank)
        machines.push_back(fields_of(ranks_.machine(rank)));
      header = {{"rule", ""},
                {"policy", "warn"},
                {"kind", "rank"},
                {"ranks", machines},
                {"verify_every", settings_.verify_every}};
    }
    std::vector<int> usual(ranks_.job_ranks.size());
    std::iota(usual.begin(), usual.end(), 0);
    if (ranks_.job_ranks != usual) header["job_ranks"] = ranks_.job_ranks;
    header["writes_end"] = true;
    use_log([&] { log_->start(own, header); });
  } catch (...) {
    log_->cancel_start();
    throw;
  }
  if (const Json load = std::exchange(unlogged_load_, {}); !load.is_null()) write("loaded", load);
  repeat_verdicts();
}

void Monitor::log_load(std::int64_t step, const Saved& saved) {
  Json fields{{"step", step}, {"last_clean_time", saved.clean ? saved.clean->time : std::nullopt}};
  // A load ends neither a wrong collective nor the errors of a device.
  const auto is_damage = [](const auto& each) { return each.second.is_damage; };
  if (saved.wrong_collective_step || record_.wrong_since() ||
      std::ranges::any_of(record_.standing(), is_damage)) {
    fields["failed"] = true;
  }
  // The entry must not begin the run, because byzccl.watch() may still replace the log.
  if (log_->has_started()) return write("loaded", fields);
  unlogged_load_ = std::move(fields);
}

void Monitor::note_judged(std::int64_t step, bool has_passed) {
  // An inspection sees no error of a device or a collective.
  const auto is_inspection = [](const std::string& x) {
    return x == kFiniteValues || x == kReplicas;
  };
  const std::int64_t clean = record_.clean().value_or(Moment{-1}).step;
  const auto is_overcome = [&](const Verdict& each) { return each.step < clean; };
  const bool is_sound = has_passed && std::ranges::all_of(record_.failing(), is_inspection) &&
                        std::ranges::all_of(record_.faulty(), is_overcome) &&
                        record_.causes(OnFault::kThrowIfDamaged).empty() && !record_.wrong_since();
  if (log_->has_started() && misses_ == 0) write("judged", {{"step", step}, {"sound", is_sound}});
}

void Monitor::begin_findings(std::int64_t step) {
  if (log_->awaits_file() && ranks_.speaks()) take_over_log(step);
  step_ = step;
  has_steps_ = true;
}

void Monitor::end_findings(std::int64_t step) {
  pass_on_warnings();
  if (log_->is_open() && log_->silence() > heartbeat) write("alive", {{"step", step}});
}

/// Continues the lost rank's file, or starts one if this host does not share it.
void Monitor::take_over_log(std::int64_t step) {
  bool is_shared = false;
  bool continues = false;
  try {
    block([&] {
      is_shared = log_->shares_file();
      continues = is_shared && has_steps_;
      log_->open(continues ? RunLog::State::kStarted : RunLog::State::kStarting);
    });
  } catch (const std::filesystem::filesystem_error& error) {  // It must not end the training.
    if (!std::exchange(has_failed_to_open_, true))
      say("log-not-written", {{"path", log_->path()->string()}, {"error", error_text(error)}});
    return;
  }
  if (continues) {
    repeat_verdicts();
  } else {
    write_start();
  }
  host_.repeat_entries(is_shared ? step - 1 : 0);  // The lost rank has not logged its last step.
}

void Monitor::use_log(const std::function<void()>& work) {
  block(work);
  for (const Warning& error : log_->take_errors()) say(error);
}

void Monitor::write(const std::string& event, const Json& fields) {
  if (log_->is_open()) {
    start_log();
    use_log([&] { log_->write(event, fields); });
  } else if (is_event_of_subgroup(event) && ranks_.speaks_for_subgroup()) {
    if (log_->forward_entry(event, fields)) host_.deliver_mail();
  } else if (event == "ended" && log_->has_ended()) {  // The job trains on without checks.
    use_log([&] { log_->amend(event, fields); });
  }
}

void Monitor::say(const std::string& code, const Json& values, std::vector<int> job_ranks) {
  say(make_warning(code, values, std::nullopt, std::move(job_ranks), host_.language()));
}

void Monitor::say(const Warning& warning) {
  const Level level = message_of(warning.code).level;
  host_.log(warning, level);
  if (level >= Level::kWarning && !has_ended_) record_warning(warning);
}

Warning Monitor::with_step(Warning warning) const {
  if (!warning.step && has_steps_) warning.step = step_ + 1;
  return warning;
}

void Monitor::keep(const Warning& warning) {
  log_->warnings().add(with_step(warning), ranks_.own_job_rank());
}

void Monitor::record_warning(const Warning& warning) {
  if (warning.code == "reduction-bypassed") has_seen_bypass_ = true;
  keep(warning);
  // Until the first step, byzccl.watch() may still replace the log or its start entry.
  if (has_steps_ || log_->has_started() || !message_of(warning.code).alarm.empty())
    pass_on_warnings();
}

void Monitor::record_failure(const Warning& failure) {
  keep(failure);
  failed_at_ = step_;
  int first = ranks_.lowest();
  while (first < ranks_.size() &&
         std::ranges::count(failure.job_ranks, ranks_.job_ranks[first]) > 0)
    ++first;
  // The log's writer may have died.
  if (log_->awaits_file() && first == ranks_.own) take_over_log(step_ + 1);
  pass_on_warnings();
}

void Monitor::pass_on_warnings(bool is_urgent) {
  bool has_mail = false;
  if (log_->is_open()) {
    start_log();
    if (log_->warnings().has_waiting()) use_log([&] { log_->write_warnings(); });
    has_mail = log_->request_mail(is_urgent);
  } else if (ranks_.own != 0) {  // Some programs give the path only to rank 0.
    has_mail = log_->forward_warnings(/*only_alarms=*/!log_->path());
  }
  if (has_mail) host_.deliver_mail();
}

void Monitor::write_check(std::int64_t step) {
  if (!log_->is_open()) return;
  Saved state = saved();
  state.faulty.insert(logged_faults_.begin(), logged_faults_.end());
  const Json fields{{"step", step},
                    {"passed", outcome_ == Record::Outcome::kPassed},
                    {"inconclusive", outcome_ == Record::Outcome::kNotCovered}};
  write("check", joined(joined(joined(fields, state), coverage()), {{"metrics", metrics()}}));
}

Json Monitor::verdict_fields(const Verdict& verdict) const {
  Json fields = joined(verdict, {{"reductions", host_.reductions_per_update()}});
  if (const auto rare = record_.rare_fault(settings_.verify_every)) fields["rare_fault"] = *rare;
  return fields;
}

void Monitor::repeat_verdicts() {
  for (const auto& [rank, standing] : InOrder<int, Standing>(record_.standing()))
    write_verdict(standing);
}

void Monitor::write_verdict(const Standing& standing) {
  const Verdict& verdict = standing.verdict;
  Json fields = joined({{"code", standing.code}, {"said", standing.said}}, verdict_fields(verdict));
  if (verdict.outcome == "collective") {
    fields["failed"] = record_.wrong_since().has_value();
    return write(message_of(standing.code).event, fields);
  }
  fields["row"] = ranks_.row_of(verdict.job_rank);
  fields["left_out"] = verdict.outcome == "device" && excluded_.contains(verdict.job_rank);
  fields["owns_shard"] = has_shards_;
  write("verdict", fields);
}

/// Whether one of the last steps has thrown an exception.
bool Monitor::has_failed() const {
  return failed_at_ && step_ >= *failed_at_ && step_ - *failed_at_ <= kMostLag;
}

void Monitor::close(const std::optional<Warning>& error, bool is_stop, bool may_stop) {
  try {
    const std::vector<Standing> causes = record_.causes(settings_.on_fault);
    if (may_stop && !error && !has_stopped_ && !causes.empty()) stop(causes, /*is_save=*/false);
  } catch (...) {
    end_run(error, is_stop);
    throw;
  }
  end_run(error, is_stop);
}

void Monitor::end_run(const std::optional<Warning>& error, bool is_stop) {
  if (error && !is_stop && !has_failed()) log_last_error(with_step(*error));
  flush();
  // For other ranks, the store may have gone.
  if (log_->has_started() && ranks_.own_job_rank() == 0) pass_on_warnings(/*is_urgent=*/true);
  log_->warnings().end_run();
  use_log([&] { log_->deliver_mail(); });
  close_log(error.has_value());
  has_ended_ = true;
}

void Monitor::take_last_damage(const std::string& source, Notice notice, bool is_lasting) {
  const std::int64_t step = notice.step.value_or(step_);
  const bool is_known = std::ranges::count(record_.failing(), source) > 0;
  record_.note(source, Failed{step});
  if (is_lasting) record_.note_damage(source, standing_of_damage(step, notice));
  if (is_lasting || !is_known) tell_own_damage(std::move(notice));
}

/// The log's writer may have ended, so the first damaged rank appends the entry itself.
void Monitor::tell_own_damage(Notice notice) {
  const std::int64_t step = notice.step.value_or(step_);
  const int own = ranks_.own_job_rank();
  notice.is_local = true;
  notice.job_ranks = {own};
  tell(notice, {{"failed", true}});
  bool is_shared = false;
  if (!log_->is_open()) block([&] { is_shared = log_->shares_file(); });
  const std::string key = concat("ruin/", record_.resumptions(), "/", step);
  if (!is_shared || first_in_store(*this, key, concat(own)) != concat(own)) return;
  const Warning warning = worded(notice);
  const Json fields{{"step", step},         {"code", warning.code}, {"said", warning.said},
                    {"seen", warning.seen}, {"failed", true},       {"job_ranks", notice.job_ranks},
                    {"is_last", true}};
  try {
    block([&] {
      append_entry(log_->path().value(), entry_of(message_of(notice.code).event, {}, fields));
    });
  } catch (const std::filesystem::filesystem_error&) {  // This rank has logged the message.
  }
}

/// The log's writer may never read the forwarded error: it waits in a collective for this rank, and
/// the launcher kills it as soon as this rank has exited. So the first rank to fail, which is the
/// nearest to the cause, appends the error itself. Thousands may follow it.
void Monitor::log_last_error(const Warning& error) {
  keep(error);
  const std::shared_ptr<recovery::KeyStore> keys = store_;
  const int own = ranks_.own_job_rank();
  const auto append = [&] {
    const auto period = static_cast<std::int64_t>(unix_time()) / kRepeatPause.count();
    if (log_->shares_file() &&
        keys->put_first(concat("last-error/", period), concat(own)) == concat(own)) {
      append_entry(log_->path().value(), entry_of("warning", {}, warning_fields(error, own, 1)));
    }
  };
  try {
    if (log_->awaits_file() && keys) block(append);
  } catch (const Error&) {  // The program reports the error itself.
  } catch (const std::filesystem::filesystem_error&) {
  }
  pass_on_warnings();
}

void Monitor::close_log(bool has_error) {
  const bool has_run_failed = has_error || has_stopped_ || has_refused_save_ || has_failed();
  use_log([&] { log_->close(has_run_failed); });
}

}  // namespace byzccl::health
