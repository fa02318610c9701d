// SPDX-License-Identifier: MIT
// How groups went on after losses, for each kind of bad rank.

#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <string>

#include "tests/tools/simulator/losses/loss_promises.hpp"

namespace byzccl::test {

/// It may lie in memory that processes share.
class LossFigures {
 public:
  void count(const LossScenario& scenario, const LossPlay& play,
             const std::vector<LossBreach>& breaches);
  /// In Markdown.
  std::string table() const;

 private:
  enum Row : std::uint8_t { kNobody, kStops, kMessages, kSeveralStop, kSeveral, kRows };
  enum Column : std::uint8_t { kScenarios, kAll, kFewer, kWithout, kNone, kWeak, kColumns };
  static Row row_of(const LossScenario& scenario);

  std::array<std::array<std::atomic<std::uint64_t>, kColumns>, kRows> rows_ = {};
};

}  // namespace byzccl::test
