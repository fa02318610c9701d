// SPDX-License-Identifier: MIT
// Exchanges that go on without ranks that are lost in them. Knows no torch: the C++ tests run it
// over the device double.

#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "byzccl/error.hpp"
#include "byzccl/options.hpp"
#include "byzccl/rule.hpp"
#include "csrc/recovery/survivors.hpp"

namespace byzccl::recovery {

/// Belongs to one communicator. All its ranks settle() the same exchanges in the same order.
///
/// A rank may be lost when some have the result of an exchange and others do not. Those that have
/// it may have used it, so they cannot make the exchange again without that rank. Therefore every
/// exchange ends with a short one, in which each rank hears from all others that they have the
/// result. A rank that has heard of all goes on. If a rank is lost,
///
/// 1. the others agree whom they have lost: the verdict of a TransportError;
/// 2. each writes on the store how many exchanges it has behind it, and whether it has the result
///    of the next one;
/// 3. they connect anew, and read that of each other;
/// 4. if all have the result, it stands. Otherwise nobody can have gone on, and all make the
///    exchange again;
/// 5. first they make a short exchange, whose header says which one comes next. If a liar has told
///    some ranks something else in 2, all stop there.
///
/// No short exchange follows a call that fails by a mistake, so some ranks may be past such a call
/// when others are still in it. Before a rank repeats its exchange, it therefore refuses one call
/// for each that it has made since the last settled one. Each call then meets its counterpart.
class Survival {
 public:
  /// @param rank      of `all`, the ranks that there are at first
  /// @param job_size  processes of the job that they are part of, lost ones included
  Survival(std::unique_ptr<Survivors> survivors, const Members& all, int rank, int job_size,
           CommunicatorOptions options);
  ~Survival() { end(); }
  Survival(const Survival&) = delete;
  Survival& operator=(const Survival&) = delete;

  /// Runs `exchange(false)`, which makes an exchange and returns when this rank has the result, as
  /// await_result() does; after a loss, if need be, `exchange(true)`, which makes it anew from the
  /// same vectors.
  /// @param begun  calls of this exchange that were begun before settle(). `exchange(true)` must
  ///               make as many as the first try did.
  /// @throws QuorumLostError  no more than half of the first ranks are left
  /// @throws TransportError   this rank is among the lost, nobody knows who is lost, the others
  ///                          contradict each other, or the store is out of reach
  /// @throws what `exchange` throws otherwise: all ranks then have it
  void settle(const std::function<void(bool again)>& exchange, int begun = 0);

  /// The same for an exchange by `rule`. Warns when more ranks are lost than it tolerates at a
  /// time. `exchange` may throw InvalidArgument only if all ranks get it.
  /// @throws QuorumLostError  also if the ranks that are left are too few for it
  void settle(const Rule& rule, int begun, const std::function<void(bool again)>& exchange);

  /// Tells the others how many exchanges this rank has settled: it will not meet them any more.
  /// Again is a no-op.
  void end() noexcept;

  /// The ranks of the job that want to join. Between the same two exchanges it is the same on all
  /// ranks, those that have learned of a loss too: what they agreed on at the end of an exchange
  /// counts only when the next one is settled, and a loss makes all forget it.
  std::vector<int> waiting() const;

 private:
  void take_in(std::vector<int> newcomers);
  bool go_on_without(TransportError loss, bool has_result);
  bool meet(const std::vector<int>& left, const std::vector<int>& dropped, bool has_result);
  void compare_steps(const std::vector<int>& left);
  void refuse_again(std::int64_t calls);
  void keep_result();
  void tell(const std::vector<int>& left, bool result_stands, const TransportError& loss) const;
  void warn(const std::string& text) const;
  std::vector<int> left() const;

  const std::unique_ptr<Survivors> survivors_;
  const int rank_;
  const int size_;
  const int job_size_;
  const CommunicatorOptions options_;
  std::atomic<std::int64_t> settled_ = 0;
  std::atomic<std::int64_t> calls_settled_ = 0;  ///< Survivors::calls() that need no repeat
  std::atomic<bool> has_ended_ = false;

  mutable std::mutex mutex_;  // guards the others
  std::vector<int> left_;     ///< ranks
  std::vector<int> agreed_;   ///< at the end of the last exchange
  std::vector<int> waiting_;
};

}  // namespace byzccl::recovery
