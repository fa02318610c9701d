// SPDX-License-Identifier: MIT
// How ranks find out who is to blame: failing ranks write what they saw on the store, and agree on
// one verdict.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// A failed rank's own observation, and how it looks again before it judges. A null function: there
/// is nothing to look at.
struct Witness {
  FaultReport seen;
  std::function<std::vector<int>()> lost = nullptr;  ///< who is gone by now
  /// Whose messages are missing by now. Asked at the end of the time for words; who has said
  /// nothing in it either is missed as if it were gone.
  std::function<std::vector<int>()> missing = nullptr;
  /// No other rank can have waited in vain since before this: one that has called others late too
  /// soon after it is the one to blame.
  Deadline since = Deadline::min();
  /// Closes its connections. It is called as soon as a verdict stands, and before that is checked:
  /// in a ring the next rank learns of the failure only so, and all checks would add up.
  std::function<void()> close = nullptr;
};

/// Turns what this rank saw into the error that all ranks of the group throw alike: writes it on
/// the store, reads for a short while what the others saw, and takes the first verdict that stands.
/// One that contradicts what this rank saw itself is shown as contested, and not believed.
///
/// Without a store the error says what this rank saw. Whom it misses may be a victim as it is
/// itself, so it names the rank whose process the store ended with, or nobody, unless there is but
/// one other rank.
/// @param context  "step 12, all_reduce krum(f=1)"
TransportError judge(Transport& transport, const Witness& witness,
                     std::chrono::milliseconds timeout, const std::string& context);

/// The verdict on the store, unchecked, if it names this rank. Ask only once somebody has
/// failed: before that nobody was asked to answer, and a liar may have planted it.
std::optional<TransportError> verdict_against(Transport& transport) noexcept;

/// Whether some rank has left a word on the store that it fails; nothing if that is out of reach.
std::optional<bool> look_for_failure(Transport& transport) noexcept;

/// The same, and false if the store is out of reach: who is near enough to it will say so.
bool somebody_failed(Transport& transport) noexcept;

/// Every key that `n` ranks write while they agree on a verdict.
std::vector<std::string> failure_keys(int n);

/// Tells those who judge that this rank is alive, and for which one it has waited long.
/// @param before  its last answer. Once a verdict stands, it names the same ranks as then
/// @return        what it has said
Answer answer(Transport& transport, Answer own, const Answer& before = {}) noexcept;

/// Makes this rank count as silent again, so that others believe a verdict on its silence.
void withdraw_answer(Transport& transport) noexcept;

/// Leaves a word for the others before this rank stops.
void announce(Transport& transport, const std::string& reason) noexcept;

/// Between two looks at the store: well below the time that ranks give each other to say what they
/// saw.
std::chrono::milliseconds look_pause(std::chrono::milliseconds timeout);

/// How long a rank that lives takes at most to say so, if it does not fail itself.
std::chrono::milliseconds time_to_answer(std::chrono::milliseconds timeout);

/// A rank that has waited so long for one message is stuck: half of the time limit, and longer than
/// ranks take to judge.
std::chrono::milliseconds time_to_be_stuck(std::chrono::milliseconds timeout);

}  // namespace byzccl::collective
