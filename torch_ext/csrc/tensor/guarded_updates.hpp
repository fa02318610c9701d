// SPDX-License-Identifier: MIT
// Guards the updates of one model, and counts those that it loses, for Python and for C++ loops.

#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <cstdint>
#include <mutex>
#include <optional>
#include <set>
#include <vector>

#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch {

/// An update takes one call of apply() for each optimizer. The class is thread-safe.
class GuardedUpdates {
 public:
  /// Describes a model in which the gradients of some parameters stay non-finite.
  struct Lasting {
    std::int64_t parameters = 0;     ///< the number of those parameters
    std::int64_t trained = 0;        ///< the number of trained parameters in all optimizers
    std::vector<at::Tensor> others;  ///< this call's gradients of the remaining parameters
  };

  struct Call {
    std::uintptr_t first_parameter = 0;  ///< identifies the optimizer's first parameter
    bool has_new_gradients = false;      ///< whether a reduction has begun since the last call
    bool is_replayed = false;            ///< whether a CUDA graph may have begun one unseen
    at::Tensor found_inf;                ///< as in UpdateGuard::apply()
    std::optional<Lasting> lasting;
  };

  explicit GuardedUpdates(bool enforces) : enforces_(enforces) {}

  /// Returns the number of gradients that it cannot read.
  std::int64_t apply(const std::vector<at::Tensor>& gradients, const Call& call);
  /// The updates with a gradient that was not finite, as far as the devices have reported them.
  std::int64_t non_finite() const { return guard_.counts().non_finite; }
  /// How many of the latest updates in a row are lost.
  std::int64_t lost_in_a_row() const;
  /// A checkpoint has been loaded, so the updates so far no longer count as lost.
  void after_load() { non_finite_at_load_ = non_finite(); }

 private:
  bool begins_update(const Call& call);

  const bool enforces_;
  UpdateGuard guard_;
  UpdateGuard other_gradients_;  // It counts those that do not stay non-finite, once some do.
  std::atomic<bool> has_lasting_ = false;
  std::atomic<std::int64_t> non_finite_at_load_ = 0;
  std::mutex mutex_;
  std::set<std::uintptr_t> guarded_;  // the first parameter of each call in this update
};

}  // namespace byzccl::torch
