// SPDX-License-Identifier: MIT
// Failure agreement: failing ranks write their observations to the store and agree on one verdict,
// which says which ranks are to blame.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// A store that could not be set up throws this from every call. The text says why.
class NoStoreError : public Error {
 public:
  using Error::Error;
};

/// A failed rank's own observation, and callbacks that refresh it before the rank writes a verdict.
/// Each callback may be null.
struct Witness {
  FaultReport seen;
  std::function<std::vector<int>()> lost = nullptr;  ///< the peers that have disconnected by now
  /// The peers whose messages are still missing. It is called at the end of the grace period; those
  /// that also stayed silent in the store are reported as if they had disconnected.
  std::function<std::vector<int>()> missing = nullptr;
  /// No other rank can have begun its failed wait before this time. A rank that reports a timeout
  /// less than one timeout later is itself to blame.
  Deadline since = Deadline::min();
  /// Closes this rank's connections. It is called as soon as a verdict exists, before the verdict
  /// is checked: in a ring this is how the next rank learns of the failure, so the times of all
  /// checks would otherwise add up.
  std::function<void()> close = nullptr;
  int ranks_per_voter = 1;  ///< as in Path
  int f = 1;                ///< as in Statements
  /// With integrity checks no rank relies on another to read for it, even in a large group.
  bool is_checked = false;
  JobRanks job_ranks = {};  ///< as in Path
};

/// Turns this rank's observation into the error that all ranks of the group throw. It writes the
/// observation to the store, briefly reads those of the others, and adopts the first verdict
/// written. A verdict that contradicts this rank's observation is reported as contested.
///
/// If the store is unreachable, the error describes this rank's own observation. A missing peer may
/// be just another victim, so the error blames the rank that hosted the store, or no rank, unless
/// there is only one other rank.
/// @param context  "step 12, all_reduce krum(f=1)"
TransportError judge(Transport& transport, const Witness& witness,
                     std::chrono::milliseconds timeout, const std::string& context);

/// The verdict in the store, unchecked, if it blames this rank. Call this only after some rank has
/// failed: before that no rank had to answer, and a malicious rank may have planted the verdict.
std::optional<TransportError> verdict_against(Transport& transport) noexcept;

/// Whether some rank has reported a failure in the store; nullopt if the store is unreachable.
std::optional<bool> look_for_failure(Transport& transport) noexcept;

/// Like look_for_failure(), but false if the store is unreachable.
bool somebody_failed(Transport& transport) noexcept;

/// Every key that `n` ranks write while they agree on a verdict.
std::vector<std::string> failure_keys(int n);

/// Tells the failing ranks that this rank is alive, and which peer has kept it waiting.
/// @param before  the previous answer, whose ranks are kept once a verdict exists
/// @return        the answer as it was written
Answer answer(Transport& transport, Answer own, const Answer& before = {}) noexcept;

/// Makes this rank count as silent again, so that others accept a verdict that blames its silence.
void withdraw_answer(Transport& transport) noexcept;

/// Reports in the store that this rank gives up, and why. Call it before the rank stops.
void announce(Transport& transport, const std::string& reason) noexcept;

/// The interval between two polls of the store. It is well below the grace period that ranks give
/// each other to report.
std::chrono::milliseconds poll_interval(std::chrono::milliseconds timeout);

/// The longest time that a live rank takes to answer, if it does not fail itself.
std::chrono::milliseconds time_to_answer(std::chrono::milliseconds timeout);

/// A rank that has waited this long for one message is stuck. It is at least half of the timeout,
/// and longer than ranks take to agree on a verdict.
std::chrono::milliseconds time_to_be_stuck(std::chrono::milliseconds timeout);

}  // namespace byzccl::collective
