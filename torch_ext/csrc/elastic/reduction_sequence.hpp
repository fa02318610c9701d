// SPDX-License-Identifier: MIT
// Flags, tables and votes among ranks, made of reductions alone.

#pragma once

#include <ATen/core/Tensor.h>

#include <functional>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// Reductions that the ranks make one after the other.
///
/// The methods keep their promises for any input of a rank. A rank that alters what it combines or
/// relays is the communicator's concern.
class ReductionSequence {
 public:
  /// Makes something of an aggregate. It may be called twice with the same one.
  using Land = std::function<at::Tensor(const at::Tensor&)>;

  /// Rows of all ranks, on the CPU.
  struct Table {
    at::Tensor rows;         ///< [n, k] int64; zeros where a row is not whole
    std::vector<int> ranks;  ///< those whose rows are whole
  };

  struct Majority {
    at::Tensor rows;  ///< [k, m]; a row means nothing unless it is held
    at::Tensor held;  ///< [k] bool, on the CPU: whether more than half of the ranks hold each
  };

  /// @param votes  if false, this rank abstains from majority(), and only gets its result
  /// @throws InvalidArgument if the communicator has several ranks in each voter
  explicit ReductionSequence(Communicator& communicator, bool votes = true);
  virtual ~ReductionSequence() = default;
  ReductionSequence(const ReductionSequence&) = delete;
  ReductionSequence& operator=(const ReductionSequence&) = delete;

  const Communicator& communicator() const { return communicator_; }

  /// Where any rank has set its `flags`, as bool on the CPU. A liar can set one, but cannot clear
  /// another rank's: a flag is a NaN in a mean, which no number cancels.
  at::Tensor anybody(const at::Tensor& flags);

  /// [k] bool: for each of the words `own` [k] int64, whether ranks differ. No liar can hide that.
  at::Tensor differ(const at::Tensor& own);

  /// The vectors `own` [k] int64 of all ranks.
  ///
  /// No rule knows which rank wrote what. So a liar can spoil the row of another one, and fill that
  /// of a lost one. But it cannot change a row: each bit sets one of two flags, and a row with both
  /// set is left out. Do not count votes by this: use majority().
  Table gather(const at::Tensor& own);

  /// The rows of `own` [k, m] int64 that most ranks hold, bit for bit. Each rank has one vote.
  Majority majority(const at::Tensor& own);

  /// The same for `own` [k, m] of any dtype. Returns what `land` makes of them, and keeps no more.
  ///
  /// The rows are the median of all ranks' bits, 16 at a time, which are exact in float32. Where no
  /// majority agrees a liar can steer the median, so the ranks then vote on it.
  at::Tensor majority(const at::Tensor& own,
                      const std::function<at::Tensor(const Majority&)>& land);

 protected:
  // Python keeps what each reduction gave, to go on after a signal's handler has interrupted it.

  /// Passes the aggregate to `land`, and returns its result. `tensor` may be overwritten.
  virtual at::Tensor reduce(const at::Tensor& tensor, const std::string& rule, const Land& land);
  /// Any number will do from now on for what the last reduction but one gave.
  virtual void forget_last_but_one() {}

 private:
  Communicator& communicator_;
  const bool votes_;
};

/// The places at which `flags` [k] are set.
std::vector<int> places_of(const at::Tensor& flags);

/// The bits of a contiguous tensor, as uint8 or int16.
at::Tensor bits_of(const at::Tensor& tensor);

}  // namespace byzccl::torch
