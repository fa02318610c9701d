// SPDX-License-Identifier: MIT
// False, late and missing store entries of a bad rank during the recovery from a loss.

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
  /// The kind of key whose write triggers the fault: "progress" (csrc/recovery/progress.cpp), or a
  /// step of the rendezvous (torch_ext/csrc/rendezvous/meeting.cpp). Empty: none.
  std::string_view word;
  void (*tell)(Liar& liar, const std::string& key, const std::string& value);
  bool stops = false;   ///< the rank writes nothing false, but stops or is late
  bool forges = false;  ///< the rank changes the entries of others
  bool votes = false;   ///< in each exchange, the rank claims that every process wants to join
};

std::span<const Lie> all_lies();

/// Writes to the store for one bad rank.
class Liar {
 public:
  enum class Then { kStops, kDies };
  /// @param stop  blocks until no honest rank waits for this one
  Liar(JobStore& store, int rank, std::chrono::milliseconds limit, std::uint64_t seed,
       std::function<void(Then then)> stop)
      : rank_(rank), limit_(limit), store_(store), stop_(std::move(stop)), random_(seed) {}

  /// @param spared  the number of matching writes that are correct before the fault starts
  void tell(const Lie* lie, int spared) {
    lie_ = lie;
    spared_ = spared;
  }
  const Lie* lie() const { return lie_; }
  bool struck() const { return struck_; }

  /// Implements RankStore::Pen.
  void write(const std::string& key, const std::string& value);

  // The following are for the implementations of Lie::tell.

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
