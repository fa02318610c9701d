// SPDX-License-Identifier: MIT
// Fault-tolerant exchanges, which continue without ranks that are lost during them. This code does
// not depend on torch, so the C++ tests can run it on the device emulator.

#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "byzccl/error.hpp"
#include "byzccl/rule.hpp"
#include "csrc/path/path.hpp"
#include "csrc/path/tolerance.hpp"
#include "csrc/recovery/survivors.hpp"

namespace byzccl::recovery {

/// The recovery state of one communicator. All its ranks must settle(), that is, run and commit,
/// the same exchanges in the same order.
///
/// A rank may be lost when some ranks have the result of an exchange and others do not. Those that
/// have it may have used it, so they cannot repeat the exchange without that rank. Therefore every
/// exchange ends with a short one, in which each rank confirms to all others that it has the
/// result. A rank continues once all have confirmed. If a rank is lost,
///
/// 1. the others agree on which rank they have lost: the verdict of a TransportError. The other
///    ranks of its voter leave too;
/// 2. each writes to the store how many exchanges it has committed, and whether it has the result
///    of the next one;
/// 3. they reconnect and read each other's progress;
/// 4. if all have the result, they keep it. Otherwise none can have continued, and all repeat the
///    exchange;
/// 5. before that, they run a short exchange whose header says which exchange comes next. If a
///    malicious rank reported different progress to different ranks in step 2, all stop there.
///
/// No short exchange follows a call that fails with a usage error, so some ranks may be past such a
/// call while others are still in it. Before a rank repeats its exchange, it therefore refuses one
/// call for each that it has made since the last committed one. The calls of all ranks then match.
class Survival {
 public:
  /// @param rank      this rank among `all`, the initial ranks
  /// @param job_size  the number of processes in the whole job, including lost ones
  Survival(std::unique_ptr<Survivors> survivors, const Members& all, int rank, int job_size,
           const Path& path);
  ~Survival() { end(); }
  Survival(const Survival&) = delete;
  Survival& operator=(const Survival&) = delete;

  /// Runs `exchange(false)`, which must perform an exchange and return once this rank has the
  /// result, as await_result() does. After a loss it runs `exchange(true)` if necessary, which must
  /// repeat the exchange from the same vectors.
  /// @param begun  the number of calls of this exchange that were begun before settle().
  ///               `exchange(true)` must make as many calls as the first attempt did.
  /// @throws QuorumLostError if at most half of the job's processes are left
  /// @throws TransportError if this rank is among the lost, the lost ranks are unknown, the others
  ///         contradict each other, or the store is unreachable
  /// @throws any other exception of `exchange`, which all ranks then get
  void settle(const std::function<void(bool again)>& exchange, int begun = 0);

  /// Like the overload above, for an exchange with `rule`. Warns when more ranks are lost than the
  /// rule tolerates at a time. `exchange` may throw InvalidArgument only if all ranks get it.
  /// @throws QuorumLostError also if the surviving ranks are too few for the rule
  void settle(const Rule& rule, int begun, const std::function<void(bool again)>& exchange);

  /// Tells the others how many exchanges this rank has committed, and that it will not reconnect.
  /// Further calls do nothing.
  void end() noexcept;

  /// The ranks of the job that want to join. Between two given exchanges, the list is the same on
  /// all ranks, including those that have learned of a loss: a list agreed at the end of an
  /// exchange takes effect only when the next one is committed, and a loss clears it on all ranks.
  std::vector<int> waiting() const;

 private:
  void take_in(std::vector<int> newcomers);
  bool go_on_without(TransportError loss, bool has_result);
  bool meet(const std::vector<int>& left, const std::vector<int>& dropped, bool has_result);
  void compare_steps(const std::vector<int>& left);
  void refuse_again(std::int64_t calls);
  void keep_result();
  void warn_of_loss(const std::vector<int>& left, bool result_stands,
                    const TransportError& loss) const;
  std::vector<int> left() const;
  Members members_of(std::vector<int> left) const {
    return {size_, std::move(left), path_.ranks_per_voter};
  }

  const std::unique_ptr<Survivors> survivors_;
  const int rank_;
  const int size_;
  const int job_size_;
  const Path path_;
  Tolerance tolerance_;
  int reconnections_ = 0;             ///< after failures in which no rank was lost
  std::int64_t reconnected_at_ = -1;  ///< the first step after the latest of them
  std::atomic<std::int64_t> settled_ = 0;
  std::atomic<std::int64_t> calls_settled_ = 0;  ///< Survivors::calls() that need no repeat
  std::atomic<bool> has_ended_ = false;

  mutable std::mutex mutex_;  // guards the members below
  std::vector<int> left_;     ///< the surviving ranks
  std::vector<int> agreed_;   ///< the joiners agreed at the end of the last exchange
  std::vector<int> waiting_;
};

}  // namespace byzccl::recovery
