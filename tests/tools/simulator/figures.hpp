// SPDX-License-Identifier: MIT
// How the calls of honest ranks ended, for each kind of bad rank.

#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "tests/tools/simulator/promises.hpp"

namespace byzccl::test {

/// It may lie in memory that processes share.
class Figures {
 public:
  void count(const Scenario& scenario, const Play& play, const std::vector<Breach>& breaches);
  /// In Markdown.
  std::string table() const;

 private:
  enum Column : std::uint8_t { kScenarios, kDone, kMismatch, kNamed, kNobody, kColumns };
  static constexpr std::size_t kMostRows = 100;

  std::array<std::array<std::atomic<std::uint64_t>, kColumns>, kMostRows> rows_ = {};
  std::array<std::atomic<std::uint64_t>, 20> weaknesses_ = {};
};

}  // namespace byzccl::test
