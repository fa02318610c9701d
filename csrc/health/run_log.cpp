// SPDX-License-Identifier: MIT
#include "csrc/health/run_log.hpp"

#include <unistd.h>

#include <byzccl/error.hpp>
#include <random>
#include <tuple>

#include "csrc/health/advice.hpp"
#include "csrc/health/history/reader.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

constexpr std::chrono::seconds kReadPause{1};

std::string new_run_id() {
  std::random_device device;
  return concat(std::hex, std::uniform_int_distribution(1ULL << 44, (1ULL << 48) - 1)(device));
}

/// A restarted container may have the same process number.
std::string process_id() {
  static const auto kNonce = std::random_device()();
  return concat(std::hex, kNonce, "-", ::getpid());
}

}  // namespace

bool is_event_of_subgroup(const std::string& event) {
  return event == "suspect" || event == "well";
}

std::chrono::steady_clock::duration RunLog::silence() const {
  return std::chrono::steady_clock::now() - written_at_.load();
}

std::optional<std::filesystem::path> RunLog::path() const {
  const std::lock_guard lock(mutex_);
  return path_;
}

void RunLog::connect(std::shared_ptr<Mailbox> mailbox, bool accepts_entries) {
  const std::lock_guard lock(mutex_);
  mailbox_.swap(mailbox);  // The old store ends after the lock, because it may belong to Python.
  accepts_entries_ = accepts_entries;
}

std::shared_ptr<Mailbox> RunLog::mailbox() const {
  const std::lock_guard lock(mutex_);
  return mailbox_;
}

bool RunLog::claim_start() {
  State expected = State::kOpen;
  return state_.compare_exchange_strong(expected, State::kStarting);
}

void RunLog::cancel_start() {
  State expected = State::kStarting;
  state_.compare_exchange_strong(expected, State::kOpen);
}

bool RunLog::forward_warnings(bool only_alarms) {
  const std::shared_ptr<Mailbox> box = mailbox();
  if (!box || !warnings_.has_waiting()) return false;
  for (const Json& fields : warnings_.take(/*writes=*/false)) {
    // After a failure the store may be gone, and torch would print a traceback.
    const auto code = fields.at("code").get<std::string>();
    const bool is_wanted = !message_of(code).alarm.empty() && code != "step-failed";
    if (is_wanted || !only_alarms) box->send(topic_of(fields), json_text(fields));
  }
  return box->has_requests();
}

bool RunLog::forward_entry(const std::string& event, const Json& fields) {
  const std::shared_ptr<Mailbox> box = mailbox();
  if (!box) return false;
  box->send(concat(event, "/", json_text(field(fields, "rank")), "/", json_text(unix_time())),
            json_text(joined({{"event", event}}, fields)));
  return true;
}

bool RunLog::forward_search() {
  const std::shared_ptr<Mailbox> box = mailbox();
  if (box) box->send("searched", json_text({{"event", "searched"}}));
  return box != nullptr;
}

bool RunLog::request_mail(bool is_urgent) {
  const auto now = std::chrono::steady_clock::now();
  const std::lock_guard lock(mutex_);
  if (!mailbox_ || !(is_urgent || !read_at_ || now > *read_at_ + kReadPause)) return false;
  read_at_ = now;
  const bool was_idle = !mailbox_->has_requests();
  mailbox_->read();
  return was_idle;
}

std::vector<Warning> RunLog::take_errors() {
  const std::lock_guard lock(mutex_);
  return std::exchange(errors_, {});
}

void RunLog::add_error(Warning error) {
  const std::lock_guard lock(mutex_);
  errors_.push_back(std::move(error));
}

template <class Work>
void RunLog::with_file(const Work& work) {
  const std::lock_guard file_lock(file_mutex_);
  if (!file_) return;
  work(*file_);
  has_unwritten_ = file_->has_unwritten();
  if (const std::optional<std::string> error = file_->take_error()) {
    add_error(
        make_warning("log-not-written", {{"path", file_->path().string()}, {"error", *error}}));
  }
}

void RunLog::begin_run(const std::optional<std::filesystem::path>& path) {
  const std::lock_guard file_lock(file_mutex_);
  const std::lock_guard lock(mutex_);
  file_.reset();
  before_start_.clear();
  path_ = path;
  began_at_ = unix_time();
  state_ = path ? State::kAwaiting : State::kNone;
}

void RunLog::open(State state) {
  const std::lock_guard file_lock(file_mutex_);
  file_.emplace(path().value());
  read_earlier_runs();
  run_.clear();
  serial_ = 0;
  began_damaged_ = false;
  if (state == State::kStarted && history_) std::tie(run_, serial_) = history_->newest_id();
  if (run_.empty()) run_ = new_run_id();
  written_at_ = std::chrono::steady_clock::now();
  state_ = state;
}

/// A log that cannot be read must not stop the job.
void RunLog::read_earlier_runs() {
  const std::filesystem::path& path = file_->path();
  history_.reset();
  const bool is_readable =
      std::filesystem::is_regular_file(path) && ::access(path.c_str(), R_OK) == 0;
  if (!is_readable && std::filesystem::exists(path)) return;  // It may be a pipe.
  std::string gap;
  try {
    history_ = std::make_shared<History>(read_history(path, /*is_strict=*/false));
    gap = history_->judge(unix_time()).gap;
  } catch (const InvalidArgument& error) {
    gap = error.what();
  } catch (const std::filesystem::filesystem_error& error) {
    gap = error_text(error);
  }
  if (gap.empty()) return;
  add_error(
      make_warning("log-incomplete", {{"path", path.string()}, {"gap", gap}, {"case", "start"}}));
}

Json RunLog::next_entry(const std::string& event, const Json& fields) {
  if (event != "start" && event != "step") ++serial_;
  Json entry = entry_of(event, {{"run", run_}, {"serial", serial_}}, fields);
  try {
    if (history_ && event == "step") {
      LoggedStep step;
      step.run = run_;
      step.serial = serial_;
      step.step = logged::integer(field(entry, "step"));
      step.time = logged::number(field(entry, "time"));
      history_->add_step(0, step);
    } else if (const auto run = history_ ? history_->add(0, entry) : std::nullopt) {
      const bool is_load = event == "loaded" || event == "resumed";
      if (!is_load && event != "check") return entry;
      const bool is_damaged = history_->began_damaged(*run);
      entry["began_damaged"] = is_damaged;
      if (!std::exchange(began_damaged_, is_damaged) && is_damaged)
        add_error(make_warning("resumed-from-damage", {{"path", file_->path().string()}}));
    }
  } catch (const MalformedEntry&) {  // Another rank has forwarded it, and the readers report it.
  }
  return entry;
}

void RunLog::open_mailbox() {
  if (const std::shared_ptr<Mailbox> box = mailbox()) box->open();
}

bool RunLog::shares_file() const {
  std::unique_lock lock(mutex_);
  const std::optional<std::filesystem::path> path = path_;
  const double began_at = began_at_;
  lock.unlock();
  try {
    return path && std::filesystem::is_regular_file(*path) &&
           std::filesystem::file_size(*path) > 0 && modified_at(*path) > began_at;
  } catch (const std::filesystem::filesystem_error&) {
    return false;
  }
}

History RunLog::history() {
  const std::lock_guard file_lock(file_mutex_);
  return history_ ? *history_ : History();
}

void RunLog::start(const std::filesystem::path& path, const Json& header) {
  with_file([&](LogFile& file) {
    if (state_ != State::kStarting) return;
    if (path != file.path()) {
      file.move_to(path);
      read_earlier_runs();
    }
    // It lets a reader notice if the run before is missing, or the end of that.
    Json links{{"process", process_id()}};
    if (const auto [run, serial] =
            history_ ? history_->newest_id() : std::pair<std::string, std::int64_t>();
        !run.empty())
      links["after"] = {{"run", run}, {"serial", serial}};
    file.write(next_entry("start", joined(header, links)));
    for (const auto& [event, fields] : std::exchange(before_start_, {}))
      file.write(next_entry(event, fields));
    written_at_ = std::chrono::steady_clock::now();
    state_ = State::kStarted;
  });
}

void RunLog::write(const std::string& event, const Json& fields) {
  with_file([&](LogFile& file) {
    written_at_ = std::chrono::steady_clock::now();
    if (state_ == State::kStarted) return file.write(next_entry(event, fields));
    if (is_open()) before_start_.emplace_back(event, fields);
  });
}

void RunLog::write_warnings() {
  for (const Json& fields : warnings_.take(/*writes=*/true)) write("warning", fields);
}

void RunLog::flush() {
  with_file([](LogFile& file) { file.flush(); });
}

void RunLog::deliver_mail() {
  if (const std::shared_ptr<Mailbox> box = mailbox())
    box->deliver([this](const std::string& text) { receive(text); });
}

void RunLog::receive(const std::string& text) {
  // Writing an entry searches it for each of its keys.
  constexpr std::size_t kMostBytes = std::size_t{1} << 20, kMostFields = 1024;
  if (text.size() > kMostBytes) return;
  Json sent = parse_json(text);
  if (sent.size() > kMostFields) return;
  const Json event = field(sent, "event");
  if (event == "searched") return write("searched", Json::object());
  if (!accepts_entries_ || !event.is_string() || !is_event_of_subgroup(event.get<std::string>())) {
    if (const std::optional<Json> fields = warnings_.receive(sent)) write("warning", *fields);
    return;
  }
  if (const Json& code = field(sent, "code"); !code.is_null()) {
    if (!code.is_string() || find_message(code.get<std::string>()) == nullptr) return;
    warnings_.note(code.get<std::string>());
  }
  write(event.get<std::string>(), sent);
}

void RunLog::close(bool has_failed) {
  if (has_ended()) return;
  bool has_end = false;
  with_file([&](LogFile& file) {
    has_end = state_ == State::kStarted;
    if (has_end) file.write(next_entry("end", {{"outcome", has_failed ? "failed" : "finished"}}));
    file.close();
  });
  state_ = has_end ? State::kEnded : State::kNone;
}

void RunLog::amend(const std::string& event, const Json& fields) {
  with_file([&](LogFile& file) {
    if (has_ended()) file.amend(next_entry(event, fields));
  });
}

}  // namespace byzccl::health
