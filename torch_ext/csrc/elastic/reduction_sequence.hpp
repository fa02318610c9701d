// SPDX-License-Identifier: MIT
// Flags, tables and majority votes among ranks, built only from reductions.

#pragma once

#include <ATen/core/Tensor.h>

#include <functional>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// A sequence of reductions that all ranks run in the same order.
///
/// The guarantees of the methods hold for any input of a rank. A rank that alters what it combines
/// or relays is left to the communicator's integrity checks.
class ReductionSequence {
 public:
  /// Turns an aggregate into a result. It may be called twice with the same aggregate.
  using Consumer = std::function<at::Tensor(const at::Tensor&)>;

  /// Rows of all ranks, on the CPU.
  struct Table {
    at::Tensor rows;         ///< [n, k] int64; zeros for rows that are not intact
    std::vector<int> ranks;  ///< the ranks whose rows are intact
  };

  struct Majority {
    at::Tensor rows;  ///< [k, m]; a row is valid only if `held` is set for it
    at::Tensor held;  ///< [k] bool, on the CPU: whether more than half of the ranks hold each
  };

  /// @param votes  if false, this rank abstains from majority(), and only gets its result
  /// @throws InvalidArgument if the communicator has several ranks per voter
  explicit ReductionSequence(Communicator& communicator, bool votes = true);
  virtual ~ReductionSequence() = default;
  ReductionSequence(const ReductionSequence&) = delete;
  ReductionSequence& operator=(const ReductionSequence&) = delete;

  const Communicator& communicator() const { return communicator_; }

  /// Returns the logical OR of all ranks' `flags`, as bool on the CPU. A malicious rank can set a
  /// flag but cannot clear another rank's, because a flag is a NaN in a mean, which nothing
  /// cancels.
  at::Tensor anybody(const at::Tensor& flags);

  /// Returns [k] bool: whether the ranks differ in each element of `own` [k] int64. A malicious
  /// rank cannot hide a difference.
  at::Tensor differ(const at::Tensor& own);

  /// Gathers the vectors `own` [k] int64 of all ranks.
  ///
  /// A rule cannot tell which rank wrote what, so a malicious rank can invalidate another rank's
  /// row, or fill that of a lost rank. It cannot change a row's value: each bit sets one of two
  /// flags, and a row with both set is dropped. Do not count votes with this; use majority().
  Table gather(const at::Tensor& own);

  /// Returns the rows of `own` [k, m] int64 that most ranks hold bit for bit. Each rank has one
  /// vote.
  Majority majority(const at::Tensor& own);

  /// The same vote for `own` [k, m] of any dtype. Only the result of `consume` is returned and
  /// kept.
  ///
  /// The rows are the median of all ranks' bits, taken 16 at a time, which float32 holds exactly.
  /// Without a majority a malicious rank can steer the median, so the ranks then vote on it.
  at::Tensor majority(const at::Tensor& own,
                      const std::function<at::Tensor(const Majority&)>& consume);

 protected:
  // Python overrides these and stores each result, to resume after a signal handler has raised.

  /// Passes the aggregate to `consume`, and returns its result. `tensor` may be overwritten.
  virtual at::Tensor reduce(const at::Tensor& tensor, const std::string& rule,
                            const Consumer& consume);
  /// Signals that the result of the second-to-last reduction is no longer needed.
  virtual void forget_last_but_one() {}

 private:
  Communicator& communicator_;
  const bool votes_;
};

/// Returns the indices at which `flags` [k] are set.
std::vector<int> places_of(const at::Tensor& flags);

/// The bits of a contiguous tensor, as uint8 or int16.
at::Tensor bits_of(const at::Tensor& tensor);

}  // namespace byzccl::torch
