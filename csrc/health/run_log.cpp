// SPDX-License-Identifier: MIT
#include "csrc/health/run_log.hpp"

#include <byzccl/error.hpp>

#include "csrc/health/advice.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

constexpr std::chrono::seconds kReadPause{1};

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

bool RunLog::request_mail(bool is_urgent) {
  const auto now = std::chrono::steady_clock::now();
  const std::lock_guard lock(mutex_);
  if (!mailbox_ || !(is_urgent || !read_at_ || now > *read_at_ + kReadPause)) return false;
  read_at_ = now;
  const bool was_idle = !mailbox_->has_requests();
  mailbox_->read();
  return was_idle;
}

std::optional<Warning> RunLog::take_error() {
  const std::lock_guard lock(mutex_);
  return std::exchange(error_, std::nullopt);
}

template <class Work>
void RunLog::with_file(const Work& work) {
  const std::lock_guard file_lock(file_mutex_);
  if (!file_) return;
  work(*file_);
  has_unwritten_ = file_->has_unwritten();
  if (const std::optional<std::string> error = file_->take_error()) {
    const std::lock_guard lock(mutex_);
    error_ = make_warning("log-not-written", {{"path", file_->path().string()}, {"error", *error}});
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
  written_at_ = std::chrono::steady_clock::now();
  state_ = state;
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

Json RunLog::last(const std::string& event) {
  Json entry;
  with_file([&](LogFile& file) { entry = file.last(event); });
  return entry;
}

void RunLog::start(const std::filesystem::path& path, const Json& header) {
  with_file([&](LogFile& file) {
    if (state_ != State::kStarting) return;
    if (path != file.path()) file.move_to(path);
    file.write("start", header);
    for (const auto& [event, fields] : std::exchange(before_start_, {})) file.write(event, fields);
    written_at_ = std::chrono::steady_clock::now();
    state_ = State::kStarted;
  });
}

void RunLog::write(const std::string& event, const Json& fields) {
  with_file([&](LogFile& file) {
    written_at_ = std::chrono::steady_clock::now();
    if (state_ == State::kStarted) return file.write(event, fields);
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
  Json sent = parse_json(text);
  const Json event = field(sent, "event");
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
    if (has_end) file.write("end", {{"outcome", has_failed ? "failed" : "finished"}});
    file.close();
  });
  state_ = has_end ? State::kEnded : State::kNone;
}

void RunLog::amend(const std::string& event, const Json& fields) {
  with_file([&](LogFile& file) {
    if (has_ended()) file.amend(event, fields);
  });
}

}  // namespace byzccl::health
