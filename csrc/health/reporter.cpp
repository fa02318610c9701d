// SPDX-License-Identifier: MIT
#include "csrc/health/reporter.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <numeric>
#include <utility>

namespace byzccl::health {
namespace {

/// At most so many steps have ended that the monitor has not got yet.
constexpr std::int64_t kMostLag = 2;

}  // namespace

Reporter::Reporter(Host& host, const Ranks& ranks, const Settings& settings, const Record& record,
                   std::function<void()> repeat_verdicts)
    : host_(host),
      ranks_(ranks),
      settings_(settings),
      record_(record),
      repeat_verdicts_(std::move(repeat_verdicts)) {}

void Reporter::connect(std::shared_ptr<recovery::KeyStore> store,
                       std::shared_ptr<recovery::KeyStore> mail, bool reads) {
  store_.swap(store);
  block([&] {
    log_->deliver_mail();
    log_->connect(std::make_shared<Mailbox>(std::move(mail), ranks_.subgroups),
                  ranks_.subgroups > 1);
    if (reads) log_->open_mailbox();
  });
}

std::string Reporter::first_in_store(const std::string& key, const std::string& own) const {
  std::string first = own;
  if (recovery::KeyStore* const keys = store()) {
    block([&] {
      try {
        first = keys->put_first(key, own);
      } catch (const Error&) {  // The next check reports a store that has failed.
      }
    });
  }
  return first;
}

void Reporter::begin_run(const std::optional<std::filesystem::path>& path, bool has_stopped) {
  has_ended_ = false;
  close_log(has_stopped);
  has_steps_ = false;
  has_failed_to_open_ = false;
  search_ = Search::kNone;
  failed_at_.reset();
  block([&] { log_->begin_run(path); });
  if (!path || !ranks_.speaks()) return;
  use_log([&] {
    log_->open(RunLog::State::kOpen);
    log_->open_mailbox();
  });
}

void Reporter::start_log() {
  if (log_->claim_start()) write_start();
}

void Reporter::write_start() {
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
    std::ranges::iota(usual, 0);
    if (ranks_.job_ranks != usual) header["job_ranks"] = ranks_.job_ranks;
    header["writes_end"] = true;
    if (settings_.on_fault != OnFault::kWarn) header["writes_searched"] = true;
    use_log([&] { log_->start(own, header); });
  } catch (...) {
    log_->cancel_start();
    throw;
  }
  if (const Json load = std::exchange(unlogged_load_, {}); !load.is_null()) write("loaded", load);
  repeat_verdicts_();
}

/// Continues the lost rank's file, or starts one if this host does not share it.
void Reporter::take_over_log(std::int64_t step) {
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
  if (search_ == Search::kLogged) search_ = Search::kDue;  // It went to the lost rank.
  if (continues) {
    repeat_verdicts_();
  } else {
    write_start();
  }
  host_.repeat_entries(is_shared ? step - 1 : 0);  // The lost rank has not logged its last step.
}

void Reporter::begin_findings(std::int64_t step) {
  if (log_->awaits_file() && ranks_.speaks()) take_over_log(step);
  step_ = step;
  has_steps_ = true;
}

void Reporter::log_search() {
  Search expected = Search::kNone;
  search_.compare_exchange_strong(expected, Search::kDue);
  if (log_->has_started() || log_->has_ended()) pass_on_search();
}

/// Another rank than the writer calls it only in a step, because the store may be gone later.
void Reporter::pass_on_search() {
  Search expected = Search::kDue;
  if (!search_.compare_exchange_strong(expected, Search::kLogged)) return;
  if (log_->is_open()) return write("searched", Json::object());
  if (log_->has_ended()) return use_log([&] { log_->amend("searched", Json::object()); });
  if (log_->forward_search()) host_.deliver_mail();
}

void Reporter::end_findings(std::int64_t step) {
  pass_on_search();
  pass_on_warnings();
  if (log_->is_open() && log_->silence() > heartbeat) write("alive", {{"step", step}});
}

void Reporter::use_log(const std::function<void()>& work) {
  block(work);
  for (const Warning& error : log_->take_errors()) say(error);
}

void Reporter::write(const std::string& event, const Json& fields) {
  if (log_->is_open()) {
    start_log();
    use_log([&] { log_->write(event, fields); });
  } else if (is_event_of_subgroup(event) && ranks_.speaks_for_subgroup()) {
    if (log_->forward_entry(event, fields)) host_.deliver_mail();
  } else if (event == "ended" && log_->has_ended()) {  // The job trains on without checks.
    use_log([&] { log_->amend(event, fields); });
  }
}

void Reporter::write_from_any_rank(const std::string& event, const Json& fields) {
  if (log_->is_open()) return write(event, fields);
  try {
    block([&] {
      if (log_->shares_file()) append_entry(log_->path().value(), entry_of(event, {}, fields));
    });
  } catch (const std::filesystem::filesystem_error& error) {
    say("log-not-written", {{"path", log_->path()->string()}, {"error", error_text(error)}});
  }
}

void Reporter::flush_log() {
  if (log_->has_unwritten()) use_log([&] { log_->flush(); });
}

void Reporter::log_load(std::int64_t step, const Saved& saved) {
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

bool Reporter::tell(const Notice& notice, Json more) {
  const Message& message = message_of(notice.code);
  const std::string event = notice.is_only_warning ? "" : message.event;
  const bool due = is_due(message.repeat, ++occurrences_[{notice.code, json_text(notice.key)}]);
  const Warning warning = due ? worded(notice) : Warning();
  const Level level = notice.level.value_or(message.level);
  log_->warnings().note(notice.code);
  if (due && level != Level::kSilent && (notice.is_local || ranks_.speaks())) {
    host_.log(warning, level);
    const bool has_entry = (!event.empty() && ranks_.speaks()) || is_event_of_subgroup(event);
    if (level >= Level::kWarning && !has_entry) {
      keep(warning);
      if (has_steps_ || notice.is_local) pass_on_warnings();
    }
  }
  if (event == "ended") {
    counts.have_checks_ended = true;
    more["metrics"] = metrics();
  }
  if (event.empty() || (!due && notice.fields.empty())) return due;
  if (!notice.job_ranks.empty()) more["job_ranks"] = notice.job_ranks;
  const Json fields{
      {"step", notice.step}, {"code", notice.code}, {"said", warning.said}, {"seen", warning.seen}};
  write(event, joined(joined(fields, more), notice.fields));
  return due;
}

/// The log's writer may have ended, so the first damaged rank appends the entry itself.
void Reporter::tell_own_damage(Notice notice, bool is_proof) {
  const std::int64_t step = notice.step.value_or(step_);
  const int own = ranks_.own_job_rank();
  notice.is_local = true;
  notice.job_ranks = {own};
  tell(notice, failure_fields(is_proof));
  bool is_shared = false;
  if (!log_->is_open()) block([&] { is_shared = log_->shares_file(); });
  const std::string key = concat("ruin/", record_.resumptions(), "/", step);
  if (!is_shared || first_in_store(key, concat(own)) != concat(own)) return;
  const Warning warning = worded(notice);
  const Json fields = joined({{"step", step},
                              {"code", warning.code},
                              {"said", warning.said},
                              {"seen", warning.seen},
                              {"job_ranks", notice.job_ranks},
                              {"is_last", true}},
                             failure_fields(is_proof));
  try {
    block([&] {
      append_entry(log_->path().value(), entry_of(message_of(notice.code).event, {}, fields));
    });
  } catch (const std::filesystem::filesystem_error&) {  // This rank has logged the message.
  }
}

Warning Reporter::worded(const Notice& notice) const {
  return make_warning(notice.code, joined({{"restart", advice(false)}}, notice.values), notice.step,
                      notice.job_ranks, host_.language());
}

std::string Reporter::advice(bool has_device) const {
  const std::int64_t reductions = host_.reductions_per_update();
  const std::optional<Moment> clean = record_.clean();
  return restart_advice(clean, has_device) + unit_of_steps(clean, reductions) +
         rarity(record_.rare_fault(settings_.verify_every)) +
         caveat(join(record_.not_covered(), "; "));
}

Json Reporter::coverage() const {
  const std::vector<std::string> gaps = record_.not_covered();
  return gaps.empty() ? Json() : Json{{"unseen", join(gaps, "; ")}};
}

Metrics Reporter::metrics() const {
  const Metrics of_sources = host_.metrics();
  Metrics all;
  const auto add = [&](const std::string& name, auto value) {
    all["byzccl/" + name] += static_cast<double>(value);
  };
  const std::vector<Verdict> verdicts = record_.verdicts();
  const Moment clean = record_.clean().value_or(Moment{-1});
  add("faulty_devices", std::ranges::count(verdicts, "device", &Verdict::outcome));
  add("transient_devices", std::ranges::count(verdicts, "transient", &Verdict::outcome));
  add("last_clean_step", clean.step);
  add("last_clean_optimizer_step", clean.optimizer_step.value_or(-1));
  add("alarms", log_->warnings().alarms());
  add("checks", counts.checks);
  add("missed_checks", counts.missed_checks);
  add("damaged_replicas", counts.damaged_replicas);
  add("wrong_collectives", 0);  // The sources count them, if the job has any that do.
  add("checks_ended", counts.have_checks_ended);
  for (const auto& [name, value] : of_sources) add(name, value);
  return all;
}

void Reporter::say(const std::string& code, const Json& values, std::vector<int> job_ranks) {
  say(make_warning(code, values, std::nullopt, std::move(job_ranks), host_.language()));
}

void Reporter::say(const Warning& warning) {
  const Level level = message_of(warning.code).level;
  host_.log(warning, level);
  if (level >= Level::kWarning && !has_ended_) record_warning(warning);
}

Warning Reporter::with_step(Warning warning) const {
  if (!warning.step && has_steps_) warning.step = step_ + 1;
  return warning;
}

void Reporter::keep(const Warning& warning) {
  log_->warnings().add(with_step(warning), ranks_.own_job_rank());
}

void Reporter::record_warning(const Warning& warning) {
  keep(warning);
  // Until the first step, byzccl.watch() may still replace the log or its start entry.
  if (has_steps_ || log_->has_started() || !message_of(warning.code).alarm.empty())
    pass_on_warnings();
}

void Reporter::record_failure(const Warning& failure) {
  keep(failure);
  failed_at_ = step_;
  int first = ranks_.lowest();
  while (first < ranks_.size() && std::ranges::contains(failure.job_ranks, ranks_.job_ranks[first]))
    ++first;
  // The log's writer may have died.
  if (log_->awaits_file() && first == ranks_.own) take_over_log(step_ + 1);
  pass_on_warnings();
}

void Reporter::pass_on_warnings(bool is_urgent) {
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

/// Whether one of the last steps has thrown an exception.
bool Reporter::has_failed() const {
  return failed_at_ && step_ >= *failed_at_ && step_ - *failed_at_ <= kMostLag;
}

/// The log's writer may never read the forwarded error: it waits in a collective for this rank, and
/// the launcher kills it as soon as this rank has exited. So the first rank to fail, which is the
/// nearest to the cause, appends the error itself. Thousands may follow it.
void Reporter::log_last_error(const Warning& given) {
  if (has_failed()) return;
  const Warning error = with_step(given);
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

void Reporter::end_run(bool has_error) {
  // For other ranks, the store may have gone.
  if (log_->has_started() && ranks_.own_job_rank() == 0) pass_on_warnings(/*is_urgent=*/true);
  log_->warnings().end_run();
  use_log([&] { log_->deliver_mail(); });
  close_log(has_error);
  has_ended_ = true;
}

void Reporter::close_log(bool has_error) {
  const bool has_run_failed = has_error || has_failed();
  use_log([&] { log_->close(has_run_failed); });
}

}  // namespace byzccl::health
