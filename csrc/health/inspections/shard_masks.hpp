// SPDX-License-Identifier: MIT
// Decides whether an unusual value in one shard belongs to a mask of the whole tensor.

#pragma once

#include <compare>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// A tensor may be damaged if its largest value grows by this factor.
inline constexpr double kDamagingJump = 0x1p20;

/// A shard holds -inf, or a huge value.
struct Extreme {
  std::string tensor;  ///< It is equal on all ranks that hold a part of the tensor.
  std::string shard;   ///< It is equal on the replicas of a shard, which must count only once.
  double value = 0;
  /// Whether the shard alone shows that the program may have set the huge value.
  bool is_accepted = false;
  bool may_repeat = true;  ///< whether the same value in another shard shows that
  /// Whether no earlier size is known, so that any huge value in another shard shows that.
  bool is_first = false;

  auto operator<=>(const Extreme&) const = default;
};

/// An Extreme is an array of its members, in which null stands for -inf.
void to_json(Json& json, const Extreme& extreme);
void from_json(const Json& json, Extreme& extreme);

/// Returns those that are not accepted, and that another shard of their tensor explains.
std::set<Extreme> parts_of_masks(const std::vector<Extreme>& extremes);

}  // namespace byzccl::health
