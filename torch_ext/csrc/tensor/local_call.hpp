// SPDX-License-Identifier: MIT
// Converts the arguments of a rule over vectors in one process to the form that the library takes.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/aggregate.hpp>
#include <cstdint>
#include <optional>
#include <vector>

#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {

/// Arguments that may come with a stack. Rules that do not need the first three ignore them.
struct CallerArguments {
  std::int64_t own = -1;  ///< the index of the caller's own vector; -1: none
  std::int64_t step = 0;
  std::optional<at::Tensor> previous = {};  ///< the shape of one vector and the stack's dtype
  std::vector<double> weights = {};         ///< [n]; empty: unweighted
  /// The indices of the participating vectors; nullopt: all participate.
  std::optional<std::vector<std::int64_t>> participating = {};
  double weight_cap = kWeightCap;
};

/// Runs the checks that need only devices, dtypes and shapes.
/// @throws InvalidArgument
void check_call(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments);

/// A checked stack with its arguments. It keeps the tensors alive.
struct LocalCall {
  /// @throws InvalidArgument
  LocalCall(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments);
  /// Takes the rows of the stack as a list, and reads contiguous ones in place.
  LocalCall(at::TensorList list, const Rule& rule, const CallerArguments& arguments);

  /// Allocates a tensor like one vector.
  at::Tensor empty_vector() const;
  at::Device device() const { return like.device(); }

  at::Tensor like;  ///< It has the stack's device, dtype and shape.
  StackRows rows;
  at::Tensor previous;      ///< what caller.previous points into
  std::vector<Vote> votes;  ///< backs caller.votes; empty: all vectors count equally
  Caller caller;

 private:
  void take(const Rule& rule, const CallerArguments& arguments);
};

/// Applies a rule to n vectors that each consist of several CPU tensors, their entries. Contiguous
/// tensors are read in place.
///
/// @param rows      [entries, n]
/// @param previous  [entries] or empty; it replaces arguments.previous
/// @param out       receives the entries of the result; null: none is computed
/// @param report    may be null
/// @throws InvalidArgument
void aggregate_entries(at::TensorList rows, std::int64_t n, at::TensorList previous,
                       const Rule& rule, CallerArguments arguments, std::vector<at::Tensor>* out,
                       Report* report);

}  // namespace byzccl::torch
