// SPDX-License-Identifier: MIT
// Ranks that others miss although they have answered. A single rank could say so of anybody: if
// only one does, either it or the accused is to blame. Pure functions.

#pragma once

#include <chrono>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// How many of n ranks must say the same of another that has answered, to be believed. Of two ranks
/// nobody can confirm what the other one says.
inline int enough_of(int n) { return n > 2 ? 2 : 1; }

/// The ranks that `rank` has kept waiting, as they say: until their time was up, or, once one says
/// that, for half of the time limit, and before anybody had judged. None if it waited itself.
std::vector<int> kept_waiting_by(int rank, const Statements& words);

/// Whether any rank is, that has answered.
bool anyone_is_called_late(const Statements& words);

/// How many others say that `rank` closed its connections before anybody had judged.
int lost_by(int rank, const Statements& words);

/// One rank alone says that another is late, and that one has answered.
struct LatenessDispute {
  int late = 0;
  int by = 0;

  std::vector<int> suspects() const;
};

std::vector<LatenessDispute> lateness_disputes_in(const Statements& words);

/// Whether `suspects` are those of a dispute that a rank may yet decide: one that waits says after
/// half of the time limit for whom.
bool may_be_decided(const std::vector<int>& suspects, const Statements& words);

/// Both accounts.
std::string explain(const LatenessDispute& dispute, const Statements& words,
                    std::chrono::milliseconds timeout);

}  // namespace byzccl::collective
