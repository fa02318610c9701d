// SPDX-License-Identifier: MIT
// A monitor without a job, with its store, its folder and reports on random gradients.

#pragma once

#include <unistd.h>

#include <atomic>
#include <byzccl/aggregate.hpp>
#include <filesystem>
#include <fstream>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <random>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/monitor.hpp"

namespace byzccl::health::testing {

class MemoryStore : public recovery::KeyStore {
 public:
  void put(const std::string& key, const std::string& value) override {
    const std::lock_guard lock(mutex_);
    values_[key] = value;
  }
  std::optional<std::string> get(const std::string& key) override {
    const std::lock_guard lock(mutex_);
    return values_.contains(key) ? std::optional(values_[key]) : std::nullopt;
  }
  std::string put_first(const std::string& key, const std::string& value) override {
    const std::lock_guard lock(mutex_);
    return values_.try_emplace(key, value).first->second;
  }
  bool has(const std::vector<std::string>& keys) override {
    return std::ranges::all_of(keys,
                               [this](const std::string& key) { return get(key).has_value(); });
  }
  void remove(const std::vector<std::string>& keys) override {
    const std::lock_guard lock(mutex_);
    for (const std::string& key : keys) values_.erase(key);
  }

 private:
  std::mutex mutex_;
  std::map<std::string, std::string> values_;
};

/// It keeps the messages, and delivers no mail by itself.
class FakeHost : public Host {
 public:
  std::size_t most_excluded = 1;
  std::set<int> excluded;

  /// Returns the messages so far of at least that level.
  std::vector<Warning> warnings(Level least = Level::kWarning) const {
    const std::lock_guard lock(mutex_);
    std::vector<Warning> found;
    for (const auto& [warning, level] : logged_) {
      if (level >= least) found.push_back(warning);
    }
    return found;
  }
  std::vector<std::string> codes(Level least = Level::kWarning) const {
    std::vector<std::string> found;
    for (const Warning& each : warnings(least)) found.push_back(each.code);
    return found;
  }

  void log(const Warning& warning, Level level) override {
    const std::lock_guard lock(mutex_);
    logged_.emplace_back(warning, level);
  }
  void deliver_mail() override {}
  bool exclude(int row) override {
    if (excluded.size() < most_excluded) excluded.insert(row);
    return excluded.contains(row);
  }
  void include(int row) override { excluded.erase(row); }
  std::int64_t reductions_per_update() override { return 1; }
  Metrics metrics() override { return {}; }
  Counters counters() override { return {}; }
  void resume(const Counters& /*counters*/, bool /*has_loaded*/) override {}
  void before_stop(std::int64_t /*step*/) override {}
  Json log_header() override { return {}; }
  void repeat_entries(std::int64_t /*since*/) override {}

 private:
  mutable std::mutex mutex_;
  std::vector<std::pair<Warning, Level>> logged_;
};

/// Rank k runs on the host "node-k".
inline Ranks ranks_on_nodes(int size, int own = 0) {
  std::vector<int> job_ranks(size);
  std::iota(job_ranks.begin(), job_ranks.end(), 0);
  return {job_ranks, own, [](int rank) { return Machine{concat("node-", rank)}; }};
}

struct Job {
  explicit Job(int size = 4, const Settings& settings = {}, int own = 0)
      : monitor(host, ranks_on_nodes(size, own)) {
    monitor.configure(settings);
  }

  FakeHost host;
  Monitor monitor;
};

class Folder {
 public:
  Folder() {
    static std::atomic<int> count = 0;
    path_ =
        std::filesystem::temp_directory_path() / concat("byzccl-health-", getpid(), "-", ++count);
    std::filesystem::create_directories(path_);
  }
  ~Folder() {
    std::error_code ignored;
    std::filesystem::remove_all(path_, ignored);
  }

  std::filesystem::path operator/(const char* name) const { return path_ / name; }

 private:
  std::filesystem::path path_;
};

/// Returns the entries of a run log with that event.
inline std::vector<Json> entries_of(const std::filesystem::path& log, const std::string& event) {
  std::vector<Json> entries;
  std::ifstream file(log);
  for (std::string line; std::getline(file, line);) {
    if (Json entry = parse_json(line); field(entry, "event") == event)
      entries.push_back(std::move(entry));
  }
  return entries;
}

using Factors = std::map<int, float>;  // by rank
using Gradients = std::vector<std::vector<float>>;

/// Returns normal values for each rank, times its factor.
inline Gradients gradients_of(int ranks, std::int64_t seed, const Factors& factors) {
  std::mt19937 random(static_cast<unsigned>(seed));
  std::normal_distribution<float> normal;
  Gradients all(ranks, std::vector<float>(50));
  for (int rank = 0; rank < ranks; ++rank) {
    const float factor = factors.contains(rank) ? factors.at(rank) : 1;
    for (float& value : all[rank]) value = factor * normal(random);
  }
  return all;
}

/// @param absent  a rank that does not participate, or -1
inline Report report_on(const Gradients& gradients, const char* rule, int absent = -1) {
  std::vector<const float*> rows;
  std::vector<Vote> votes;
  for (const std::vector<float>& each : gradients) {
    votes.push_back({.participates = std::ssize(rows) != absent});
    rows.push_back(each.data());
  }
  return explain(rows, std::ssize(gradients.front()), Rule::parse(rule), nullptr, {.votes = votes});
}

}  // namespace byzccl::health::testing
