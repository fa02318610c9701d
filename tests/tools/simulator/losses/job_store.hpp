// SPDX-License-Identifier: MIT
// A simulated job store, and each rank's view of it.

#pragma once

#include <byzccl/pause.hpp>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <random>
#include <string>
#include <utility>
#include <vector>

#include "csrc/store/key_store.hpp"

namespace byzccl::test {

/// Needs no lock, because a simulation runs one thread at a time.
class JobStore {
 public:
  explicit JobStore(std::uint64_t seed) : random_(seed) {}

  /// Simulates the latency of a request or a reply. Other ranks may write meanwhile.
  void travel() { pause_for(std::chrono::microseconds(1 + random_() % 500)); }

  std::map<std::string, std::string> words;

 private:
  std::mt19937_64 random_;
};

/// One rank's view of the keys that begin with a prefix.
class RankStore final : public recovery::KeyStore {
 public:
  /// Performs the write for each put().
  using Pen = std::function<void(const std::string& key, const std::string& value)>;

  RankStore(JobStore& job, std::string prefix, Pen pen)
      : job_(job), prefix_(std::move(prefix)), pen_(std::move(pen)) {}

  /// The keys below `prefix`, as with torch's PrefixStore.
  std::shared_ptr<RankStore> within(const std::string& prefix) const {
    return std::make_shared<RankStore>(job_, concat(prefix_, prefix, "/"), pen_);
  }

  void put(const std::string& key, const std::string& value) override;
  std::optional<std::string> get(const std::string& key) override;
  std::string put_first(const std::string& key, const std::string& value) override;
  bool has(const std::vector<std::string>& keys) override;
  void remove(const std::vector<std::string>& keys) override;

 private:
  template <class Question>
  auto ask(const Question& question);

  JobStore& job_;
  const std::string prefix_;
  const Pen pen_;
};

}  // namespace byzccl::test
