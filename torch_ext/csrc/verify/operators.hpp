// SPDX-License-Identifier: MIT
// The operators that may be run again, and what a correct kernel of each one guarantees.

#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

#include <cstddef>
#include <memory>
#include <optional>
#include <string>

#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch::verify {

/// How two results for the same operands may differ.
enum class Rounding {
  kNone,     ///< They are equal.
  kSum,      ///< The kernel adds in a fixed order, in at least float32.
  kAtomics,  ///< It adds in any order, in at least float32.
  kLibrary,  ///< It may also round partial sums to the result's dtype, or change its algorithm.
};

/// Which slices of the operands are computed independently. rows.cpp finds them.
enum class Rows {
  kNone,
  kElements,
  kMatrix,  ///< alpha a b + beta c
  kScaledMatrix,
  kGroupedMatrix,
  kNorm,
  kSoftmax,
  kReduction,
  kSamples,
  kAttention,
  kFlashAttention,  ///< the operators of the package flash-attn
  kLists,
  kEmbedding,
};

struct Traits {
  Rounding rounding = Rounding::kNone;
  Rows rows = Rows::kNone;
  /// Whether a row's result depends on its position by no more than rounding.
  bool rotates = false;
  /// Whether a result can be far smaller than the rounding error of the first operand.
  bool cancels = false;
  /// If it is not 0, the results after this many may be uninitialized.
  std::size_t results = 0;
  /// Whether it may draw from a generator. Its rows then depend on their position.
  bool is_random = false;
  /// It is set for an operator of declare_pure(), whose written arguments are results too.
  std::shared_ptr<const Exemptions> exempt = {};
};

/// Returns nullopt for an operator that must not be run again on this type of device.
std::optional<Traits> traits_of(const c10::OperatorHandle& op, c10::DispatchKey backend);

/// Whether the operator stands for a launch of a compiled kernel. The Python package defines these,
/// with the overload "exact" if the kernel repeats its bits.
bool is_launch(const std::string& name);

/// Whether it is a launch whose errors must not count against a device.
bool is_tentative(const std::string& name);

/// Whether it is a launch or an operator of declare_pure().
bool is_declared(const std::string& name);

/// Whether the operator only copies, unless its result has another dtype.
bool is_cast(const c10::OperatorHandle& op);

/// Whether an operator without traits has a kernel that does more than allocate or move data.
bool computes(const c10::OperatorHandle& op, c10::DispatchKey backend);

}  // namespace byzccl::torch::verify
