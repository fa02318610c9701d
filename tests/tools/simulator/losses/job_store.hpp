// SPDX-License-Identifier: MIT
// The store of a job, as each of its ranks reaches it.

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

#include "csrc/recovery/key_store.hpp"

namespace byzccl::test {

/// It belongs to a simulation, so one thread has it at a time.
class JobStore {
 public:
  explicit JobStore(std::uint64_t seed) : random_(seed) {}

  /// A question is on its way, or an answer. Others may write meanwhile.
  void travel() { pause_for(std::chrono::microseconds(1 + random_() % 500)); }

  std::map<std::string, std::string> words;

 private:
  std::mt19937_64 random_;
};

/// The keys that begin with a prefix, for one rank.
class RankStore final : public recovery::KeyStore {
 public:
  /// Called for each put(), in place of it.
  using Pen = std::function<void(const std::string& key, const std::string& value)>;

  RankStore(JobStore& job, std::string prefix, Pen pen)
      : job_(job), prefix_(std::move(prefix)), pen_(std::move(pen)) {}

  /// Those of them that begin with `prefix`, as torch's PrefixStore has them.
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
