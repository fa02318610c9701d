// SPDX-License-Identifier: MIT
// The list of all rules. To add one, write its header, include it here and append it to the list.
// The tables, the selection on host and device, and the Python classes are derived from the list.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rules/aksel.hpp>
#include <byzccl/rules/bulyan.hpp>
#include <byzccl/rules/caf.hpp>
#include <byzccl/rules/centered_clipping.hpp>
#include <byzccl/rules/cge.hpp>
#include <byzccl/rules/clipped_mean.hpp>
#include <byzccl/rules/faba.hpp>
#include <byzccl/rules/geometric_median.hpp>
#include <byzccl/rules/guarded_mean.hpp>
#include <byzccl/rules/krum.hpp>
#include <byzccl/rules/mda.hpp>
#include <byzccl/rules/meamed.hpp>
#include <byzccl/rules/mean.hpp>
#include <byzccl/rules/median.hpp>
#include <byzccl/rules/medoid.hpp>
#include <byzccl/rules/monna.hpp>
#include <byzccl/rules/multi_bulyan.hpp>
#include <byzccl/rules/multi_krum.hpp>
#include <byzccl/rules/phocas.hpp>
#include <byzccl/rules/sign_majority.hpp>
#include <byzccl/rules/smea.hpp>
#include <byzccl/rules/trimmed_mean.hpp>
#include <type_traits>

// A function that holds the code of all rules is too long for nvcc to inline by itself, and a call
// passes its arguments through local memory.
#if defined(__CUDACC__)
#define BYZCCL_ALWAYS_INLINE BYZCCL_HD __forceinline__
#else
#define BYZCCL_ALWAYS_INLINE inline
#endif

namespace byzccl {
namespace rules {

template <class... R>
struct List {};

using AllRules = List<Mean, Krum, MultiKrum, Mda, Bulyan, MultiBulyan, GeometricMedian, Medoid,
                      Aksel, Cge, Monna, Smea, Caf, Faba, CenteredClipping, GuardedMean, Median,
                      TrimmedMean, Meamed, Phocas, SignMajority, ClippedMean>;

/// The index of R in the list.
template <class R, class... All>
constexpr RuleKind place_in(List<All...>) {
  static_assert((std::is_same_v<R, All> || ...), "the rule is not in the list");
  int place = 0;
  static_cast<void>(((std::is_same_v<R, All> || (++place, false)) || ...));
  return static_cast<RuleKind>(place);
}

}  // namespace rules

/// The RuleKind of rule R, as in `Rule{.kind = kind_of<rules::Krum>, .f = 2}`.
template <class R>
inline constexpr RuleKind kind_of = rules::place_in<R>(rules::AllRules());

static_assert(kind_of<rules::Mean> == Rule().kind);
// RuleKind's enumerators are indices into the list, so a new rule must be appended.
static_assert(kind_of<rules::ClippedMean> == RuleKind::kClippedMean);

namespace rules {

template <class F, class... R>
BYZCCL_ALWAYS_INLINE constexpr void with_rule_of(RuleKind kind, const F& f, List<R...>) {
  static_cast<void>(((kind == kind_of<R> && (f(Type<R>()), true)) || ...));
}

/// Calls f(Type<R>()) for the rule R of that kind.
template <class F>
BYZCCL_ALWAYS_INLINE constexpr void with_rule(RuleKind kind, const F& f) {
  with_rule_of(kind, f, AllRules());
}

}  // namespace rules
}  // namespace byzccl
