// SPDX-License-Identifier: MIT
// What a C++ loop keeps of an optimizer between two updates.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "torch_ext/csrc/elastic/optimizer_state.hpp"

namespace byzccl::torch {

/// An optimizer may be destroyed at any time, so this keeps the handles of its tensors, and copies
/// of its numbers. A repair writes to those.
class OptimizerHandles {
 public:
  struct Value {
    std::string key;
    at::Tensor tensor = {};  ///< It is undefined for a number.
    /// If `tensor` is only a copy, these are its values before any repair.
    at::Tensor seen_tensor = {};
    std::int64_t number = 0;  ///< an integer, or the bits of a double
    std::int64_t seen_number = 0;

    /// Returns the tensor, or else a view of the number.
    at::Tensor view();
  };
  struct Parameter {
    at::Tensor tensor;
    std::size_t group = 0;
    std::size_t place = 0;  ///< within its group
    std::vector<Value> state = {};
  };

  explicit OptimizerHandles(const ::torch::optim::Optimizer& optimizer) : address_(&optimizer) {}

  bool is_of(const ::torch::optim::Optimizer& optimizer) const { return address_ == &optimizer; }
  std::vector<Parameter>& parameters() { return parameters_; }
  const std::vector<Parameter>& parameters() const { return parameters_; }
  /// What the optimizer keeps for no particular parameter, as far as one can tell.
  std::vector<Value>& common() { return common_; }
  /// Why some of the state may be missing.
  const std::optional<std::string>& obstacle() const { return obstacle_; }
  /// Whether the optimizer still holds one of the tensors.
  bool has_live_tensor() const;
  /// Whether it has dropped one.
  bool has_stale_tensor() const;
  /// Whether its save() gives copies of more than single numbers. They are current only in a check.
  bool has_copies() const;
  /// Whether the optimizer may still hold damage that a repair has not reached.
  bool awaits_write_back() const;

  /// Takes the present state. For torch's own optimizers, that only compares pointers. Any other
  /// must serialize its state, which it does only if it has replaced a tensor, or `is_needed`.
  /// Before its first step(), it may not be ready for that.
  void update(::torch::optim::Optimizer& optimizer, bool is_needed, bool has_stepped);
  void note_repair() { is_repaired_ = true; }
  /// Gives the optimizer the copies that a repair has changed, unless it has other values by now.
  void write_back(::torch::optim::Optimizer& optimizer);

 private:
  /// Returns whether they have changed.
  bool update_parameters(const ::torch::optim::Optimizer& optimizer);
  void update_known(::torch::optim::Optimizer& optimizer);
  void update_serialized(::torch::optim::Optimizer& optimizer);
  void write_back_serialized(::torch::optim::Optimizer& optimizer);
  bool has_any(const std::function<bool(const Value&)>& predicate) const;
  std::vector<Value>& state_at(std::optional<std::size_t> parameter);

  const void* address_;
  std::vector<Parameter> parameters_;
  std::vector<Value> common_;
  std::size_t states_ = 0;  // the size of Optimizer::state()
  std::optional<std::string> obstacle_;
  bool has_stepped_ = false;
  bool is_repaired_ = false;
  bool is_current_ = true;  // whether the last update() has made new copies
};

}  // namespace byzccl::torch
