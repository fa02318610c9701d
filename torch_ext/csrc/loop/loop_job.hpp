// SPDX-License-Identifier: MIT
// What the monitor of a C++ loop must know before the ranks connect: its settings, its store and
// the ranks' machines.

#pragma once

#include <filesystem>
#include <map>
#include <memory>
#include <mutex>
#include <optional>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/byzccl_data_parallel.hpp"
#include "torch_ext/csrc/loop/warning_sink.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

class LoopJob {
 public:
  /// It posts this rank's machine, so make it before the communicator, at which all ranks meet.
  /// The environment gives the options that have no value.
  /// @throws InvalidArgument
  LoopJob(const c10::intrusive_ptr<c10d::ProcessGroup>& group, const DataParallelOptions& options,
          at::Device device);
  ~LoopJob();
  LoopJob(const LoopJob&) = delete;
  LoopJob& operator=(const LoopJob&) = delete;

  const health::Settings& settings() const { return settings_; }
  const std::optional<VerifierOptions>& verify() const { return verify_; }
  const std::optional<std::filesystem::path>& log() const { return log_; }
  /// The log of the environment, if another replica of this rank writes that one.
  const std::optional<std::filesystem::path>& shared_log() const { return shared_log_; }
  bool is_log_of_environment() const { return is_log_of_environment_; }
  /// Lets a later replica of this rank have the log of the environment.
  void release_log();
  const std::shared_ptr<WarningSink>& warnings() const { return warnings_; }

  /// Returns the keys of this replica's ranks under a prefix.
  c10::intrusive_ptr<c10d::Store> store(const char* prefix) const;
  /// The same with a timeout for each request.
  std::shared_ptr<TimedStore> timed_store(
      const char* prefix, std::chrono::milliseconds limit = std::chrono::seconds(5)) const;
  /// It asks the store once for each rank, or with `reads_all` once for all. Any thread may call
  /// it.
  health::Machine machine(int rank, bool reads_all);

 private:
  void choose_log(const DataParallelOptions& options);

  const int rank_;
  const int size_;
  const c10::intrusive_ptr<c10d::Store> store_;
  const std::shared_ptr<WarningSink> warnings_;
  const std::shared_ptr<TimedStore> posts_;
  health::Settings settings_;
  std::optional<VerifierOptions> verify_;
  std::optional<std::filesystem::path> log_;
  std::optional<std::filesystem::path> shared_log_;
  bool is_log_of_environment_ = false;
  bool has_claimed_log_ = false;
  std::mutex mutex_;
  std::map<int, health::Machine> machines_;
};

}  // namespace byzccl::torch
