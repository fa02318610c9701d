// SPDX-License-Identifier: MIT
// Helpers to run the failure protocol without making a collective call.

#pragma once

#include <byzccl/byzccl.hpp>
#include <chrono>
#include <string>
#include <utility>
#include <vector>

#include "csrc/faults/faults.hpp"

namespace byzccl::test {

inline constexpr std::chrono::milliseconds kJudgeTimeout{300};
inline const std::string kVerdictKey = "byzccl/verdict";

inline collective::Witness saw(collective::FaultReport seen, std::vector<int> later = {}) {
  return {std::move(seen), [later = std::move(later)] { return later; }};
}

inline TransportError judge_as(Transport& transport, const collective::Witness& witness) {
  return collective::judge(transport, witness, kJudgeTimeout,
                           concat("the words of rank ", transport.rank()));
}

}  // namespace byzccl::test
