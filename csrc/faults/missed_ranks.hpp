// SPDX-License-Identifier: MIT
// Handles ranks that others report as late or disconnected although they have answered. Up to f
// ranks could claim that about anybody, so unless there are more, an accuser is blamed with the
// accused. All functions are pure.

#pragma once

#include <chrono>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// How many of n ranks must make the same claim about a rank that has answered for it to be
/// believed. With two ranks, there is no third to confirm a claim.
inline int enough_of(int n, const Statements& words) { return n > 2 ? words.f + 1 : 1; }

/// The ranks that report that `rank` kept them waiting before any verdict: those that timed out on
/// it and, if there are any, those that waited for half of the timeout. Empty if `rank` was waiting
/// itself.
std::vector<int> kept_waiting_by(int rank, const Statements& words);

/// Whether some report calls a rank late that has itself reported or answered.
bool anyone_is_called_late(const Statements& words);

/// Whether `rank` admits that its device is behind, and a rank that is not behind has timed out
/// before any verdict, on it or on all ranks. The admission replaces a second accuser, which may
/// never come: a host learns which rank its kernel has missed only once that kernel has ended.
bool is_late_by_admission(int rank, const Statements& words);

/// How many other ranks report that `rank` closed its connections before any verdict.
int lost_by(int rank, const Statements& words);

/// At most f ranks, among them `by`, claim that the rank `late` timed out, but `late` has answered.
struct LatenessDispute {
  int late = 0;
  int by = 0;

  std::vector<int> suspects() const;
};

std::vector<LatenessDispute> lateness_disputes_in(const Statements& words);

/// Whether `suspects` are the two sides of a dispute that a third rank may still decide. A waiting
/// rank reports which peer it waits for after half of the timeout. That answer is not final if the
/// accuser misses this rank too: NCCL completes the messages of a batch together, so the answer
/// names an arbitrary peer of the batch, and only the rank's fault report lists them all.
bool may_be_decided(const std::vector<int>& suspects, const Statements& words);

/// Describes the claims of both sides.
std::string explain(const LatenessDispute& dispute, const Statements& words,
                    std::chrono::milliseconds timeout);

}  // namespace byzccl::collective
