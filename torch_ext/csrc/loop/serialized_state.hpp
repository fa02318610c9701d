// SPDX-License-Identifier: MIT
// Lists the state of any optimizer as it would write it into a checkpoint.

#pragma once

#include <torch/optim/optimizer.h>
#include <torch/serialize/output-archive.h>

#include <cstddef>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

namespace byzccl::torch {

/// It asks the optimizer's save(), and the serialize() of each state that save() leaves out. An
/// archive shares the memory of its tensors, so nothing is copied.
class SerializedState {
 public:
  struct Value {
    c10::IValue value;                         ///< a tensor, an integer or a double
    std::function<void(c10::IValue)> replace;  ///< It changes only what load() gives.
  };
  /// The index of a parameter in all groups, and the path within the archive. What the optimizer
  /// keeps outside of state() has no parameter.
  using Key = std::pair<std::optional<std::size_t>, std::string>;

  /// The optimizer must outlive it.
  explicit SerializedState(::torch::optim::Optimizer& optimizer);

  const std::map<Key, Value>& values() const { return values_; }
  /// Why some of the state is missing, if it may be.
  const std::optional<std::string>& obstacle() const { return obstacle_; }
  /// Lets the optimizer read the values again. It throws what the optimizer throws.
  void load();

 private:
  using Archive = ::torch::serialize::OutputArchive;

  void list(Archive& archive, std::optional<std::size_t> parameter);

  ::torch::optim::Optimizer& optimizer_;
  std::map<std::string, std::size_t> by_address_;  // under which torch's save() writes a state
  std::optional<Archive> whole_;
  std::vector<std::pair<::torch::optim::OptimizerParamState*, Archive>> parts_;
  std::map<Key, Value> values_;
  std::optional<std::string> obstacle_;
};

}  // namespace byzccl::torch
