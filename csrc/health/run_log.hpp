// SPDX-License-Identifier: MIT
// One rank's part in the run log. The lowest rank writes the file, and the others forward their
// warnings to it. docs/reference/run_log.md has the format.

#pragma once

#include <atomic>
#include <byzccl/warning.hpp>
#include <chrono>
#include <filesystem>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/json.hpp"
#include "csrc/health/log_file.hpp"
#include "csrc/health/mailbox.hpp"
#include "csrc/health/warning_entries.hpp"

namespace byzccl::health {

class History;

/// Whether only one subgroup knows of such entries, so that its first rank forwards them whole.
bool is_event_of_subgroup(const std::string& event);

/// The class is thread-safe. It calls nothing but the file system and the store, so its locks
/// cannot deadlock with Python's GIL. The methods of the first block never wait for either.
class RunLog {
 public:
  enum class State : std::uint8_t { kNone, kEnded, kAwaiting, kOpen, kStarting, kStarted };

  /// Whether this rank has the file open.
  bool is_open() const { return state_ >= State::kOpen; }
  bool has_started() const { return state_ >= State::kStarting; }
  /// Whether this rank opens the file once all lower ranks are lost.
  bool awaits_file() const { return state_ == State::kAwaiting; }
  /// Whether a run with a start entry has ended, and no other has begun.
  bool has_ended() const { return state_ == State::kEnded; }
  bool has_unwritten() const { return has_unwritten_; }
  std::chrono::steady_clock::duration silence() const;
  /// The path that the run was given.
  std::optional<std::filesystem::path> path() const;
  WarningEntries& warnings() { return warnings_; }
  /// @param accepts_entries  whether the job has subgroups, whose ranks trust each other
  void connect(std::shared_ptr<Mailbox> mailbox, bool accepts_entries);
  /// Returns true on the one call after which the caller must call start() or cancel_start().
  bool claim_start();
  void cancel_start();
  /// These four return whether deliver_mail() has work to do.
  bool forward_warnings(bool only_alarms);
  bool forward_entry(const std::string& event, const Json& fields);
  bool forward_search();
  /// Asks for the other ranks' warnings, at most once in a second unless it `is_urgent`.
  bool request_mail(bool is_urgent);
  /// Returns the warnings about the log that are due.
  std::vector<Warning> take_errors();

  /// Begins a run, after close() has ended the last one.
  void begin_run(const std::optional<std::filesystem::path>& path);
  /// Opens the file, and reads the earlier runs.
  /// @param state  kOpen, or kStarting like claim_start(), or kStarted to continue another rank's
  /// @throws std::filesystem::filesystem_error
  void open(State state);
  void open_mailbox();
  /// Whether this rank sees the file in which another one has begun this run.
  bool shares_file() const;
  /// Returns what the log says so far. It is empty if the file cannot be read.
  History history();
  /// Writes the start entry, to `path` from now on.
  void start(const std::filesystem::path& path, const Json& header);
  void write(const std::string& event, const Json& fields);
  void write_warnings();
  void flush();
  /// Completes the requests to the store.
  void deliver_mail();
  /// A run that has a start must get an end, or else it looks as if it was killed.
  void close(bool has_failed);
  /// Adds an entry to the run that has ended.
  void amend(const std::string& event, const Json& fields);

 private:
  template <class Work>
  void with_file(const Work& work);
  std::shared_ptr<Mailbox> mailbox() const;
  void receive(const std::string& text);
  // These need `file_mutex_`.
  void read_earlier_runs();
  Json next_entry(const std::string& event, const Json& fields);
  void add_error(Warning error);

  std::atomic<State> state_ = State::kNone;
  std::atomic<bool> has_unwritten_ = false;
  std::atomic<bool> accepts_entries_ = false;
  std::atomic<std::chrono::steady_clock::time_point> written_at_;
  WarningEntries warnings_;

  std::mutex file_mutex_;  // It is held during I/O. Lock it before `mutex_`.
  std::optional<LogFile> file_;
  std::vector<std::pair<std::string, Json>> before_start_;  // other threads' entries
  /// It also gets this run's entries, to tell whether a loaded checkpoint may be damaged.
  std::shared_ptr<History> history_;
  std::string run_;          // It tells this run's entries from those of other jobs and models.
  std::int64_t serial_ = 0;  // It counts those that are no steps, so that a reader misses none.
  bool began_damaged_ = false;

  mutable std::mutex mutex_;
  std::optional<std::filesystem::path> path_;
  double began_at_ = 0;
  std::shared_ptr<Mailbox> mailbox_;
  std::optional<std::chrono::steady_clock::time_point> read_at_;
  std::vector<Warning> errors_;
};

}  // namespace byzccl::health
