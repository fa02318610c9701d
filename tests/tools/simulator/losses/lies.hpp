// SPDX-License-Identifier: MIT
// Words that a bad rank writes on the store when others are lost: false ones, late ones, and none.

#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <random>
#include <span>
#include <string>
#include <string_view>

#include "tests/tools/simulator/losses/job_store.hpp"

namespace byzccl::test {

class Liar;

struct Lie {
  std::string_view name;
  /// It strikes when the rank writes this word: "progress" as csrc/recovery/progress.cpp has it,
  /// or a step of a meeting (torch_ext/csrc/rendezvous/meeting.cpp). Empty: never.
  std::string_view word;
  void (*tell)(Liar& liar, const std::string& key, const std::string& value);
  bool stops = false;   ///< it says nothing false, and then nothing more, or not in time
  bool forges = false;  ///< it changes the words of others
  bool votes = false;   ///< in each exchange it says that every process wants to join
};

std::span<const Lie> all_lies();

/// Writes on the store for one bad rank.
class Liar {
 public:
  enum class Then { kStops, kDies };
  /// @param stop  returns once no honest rank waits for this one any more
  Liar(JobStore& store, int rank, std::chrono::milliseconds limit, std::uint64_t seed,
       std::function<void(Then then)> stop)
      : rank_(rank), limit_(limit), store_(store), stop_(std::move(stop)), random_(seed) {}

  /// @param spared  so many of its words are as they should be first
  void tell(const Lie* lie, int spared) {
    lie_ = lie;
    spared_ = spared;
  }
  const Lie* lie() const { return lie_; }
  bool struck() const { return struck_; }

  /// For RankStore.
  void write(const std::string& key, const std::string& value);

  // For lies.

  int rank() const { return rank_; }
  std::chrono::milliseconds limit() const { return limit_; }
  std::map<std::string, std::string>& words() { return store_.words; }
  void stop(Then then) { stop_(then); }
  std::uint64_t draw() { return random_(); }

 private:
  const int rank_;
  const std::chrono::milliseconds limit_;
  JobStore& store_;
  const std::function<void(Then then)> stop_;
  std::mt19937_64 random_;
  const Lie* lie_ = nullptr;
  int spared_ = 0;
  bool struck_ = false;
};

}  // namespace byzccl::test
