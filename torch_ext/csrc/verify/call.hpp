// SPDX-License-Identifier: MIT
// One call of an operator, which can be run again without changing a tensor of the training.

#pragma once

#include <ATen/core/Generator.h>
#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

#include "torch_ext/csrc/verify/operators.hpp"

namespace byzccl::torch::verify {

using Tensors = std::vector<at::Tensor>;

/// A call has a form that the tests do not support. Any other exception means that they are broken.
class Untestable : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

/// @throws Untestable
inline void check_testable(bool is_testable, const char* why_not) {
  if (!is_testable) throw Untestable(why_not);
}

/// Returns the defined tensors among `values`, and in their lists.
Tensors tensors_in(c10::ArrayRef<c10::IValue> values);

/// Returns `value` with each of those tensors replaced.
c10::IValue map_tensors(const c10::IValue& value,
                        const std::function<at::Tensor(const at::Tensor&)>& replace);

std::int64_t bytes_of(const Tensors& tensors);

/// Returns an uninitialized tensor. If `x` is dense, it has the same strides and alignment, by
/// which torch and its libraries choose a kernel.
at::Tensor allocate_like(const at::Tensor& x);

struct Call {
  c10::OperatorHandle op;
  Traits traits;
  c10::Stack operands;
  /// For a random operator, a copy of its generator from before the training's call.
  std::optional<at::Generator> generator = std::nullopt;

  const std::string& name() const { return op.operator_name().name; }
  const c10::Argument& argument(std::size_t i) const { return op.schema().arguments()[i]; }
  /// Returns the operand of this name, or None.
  c10::IValue operand(std::string_view argument_name) const;
  /// Returns the tensor of this name, or an undefined one.
  at::Tensor tensor(std::string_view argument_name) const;

  bool writes(std::size_t i) const;
  /// Whether the operator may read operand i and then overwrites it. A declared operator need not
  /// keep ATen's convention for `out` arguments.
  bool updates(std::size_t i) const {
    return writes(i) && (traits.exempt || !argument(i).is_out());
  }
  Tensors updated() const;
  /// Whether copies can stand for the written operands: they are dense and overlap no other one.
  bool has_separate_operands() const;
  /// Returns this call with copies of the operands that it updates.
  Call with_copies() const;

  /// Returns the tensors to compare, given what this call has returned. One that the operator need
  /// not initialize is undefined.
  Tensors results(c10::ArrayRef<c10::IValue> returned) const;
  /// Returns the generator from which the training's call draws.
  at::Generator own_generator() const;
  /// Runs the operator with new `out` tensors. It must own the operands that it updates. It leaves
  /// own_generator() as it is. @throws Untestable if another thread has drawn from that
  Tensors run() const;

  /// Returns a hash of the operator with its dtypes, shapes and type of device, which is the same
  /// on all ranks.
  std::uint64_t signature() const;
  /// Returns a text such as "aten::mm(bfloat16[128, 64], bfloat16[64, 192]) on cuda:0".
  std::string describe() const;
  /// Writes a file from which torch.load(file, weights_only=True) gives a tuple: the format version
  /// 1, the operator's name, its overload, the positional arguments, pairs of keyword and argument,
  /// the results of the tested call, and a description of the error. Lists are stored as tuples and
  /// dtypes as integers. A tensor with gaps is stored without them.
  void save(const std::string& path, const Tensors& own, const std::string& evidence) const;
};

}  // namespace byzccl::torch::verify
