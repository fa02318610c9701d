// SPDX-License-Identifier: MIT
// Keeps a c10d::Reducer attached to a module that is loaded, cast, frozen or unfrozen.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_data_parallel.hpp"

namespace byzccl::torch {

/// Returns the parameters that require a gradient.
/// @throws InvalidArgument if there is none
NamedTensors trained(const NamedTensors& parameters);

/// A Reducer hooks the gradient accumulators that its parameters have when it is made. torch
/// replaces those in a load or a cast, after which that Reducer would silently do nothing.
class ModuleReducer {
 public:
  /// With `init_sync`, every rank gets the tensors of rank 0.
  /// @throws TransportError
  ModuleReducer(const NamedTensors& parameters, const NamedTensors& buffers,
                c10::intrusive_ptr<c10d::ProcessGroup> group, const DataParallelOptions& options);

  c10d::Reducer& get() const { return *reducer_; }
  /// The parameters of that Reducer. Tied ones appear once.
  NamedTensors managed() const;
  /// The parameters that have ever been managed, except for DataParallelOptions::may_differ.
  NamedTensors replicated() const;

  /// Whether the Reducer no longer fits the module, which now has these parameters.
  /// @throws InvalidArgument if a new Reducer would not help
  bool is_outdated(const NamedTensors& current) const;
  /// Makes a new Reducer, which has no hook yet. It needs no other rank, so a single one may move
  /// its module to the CPU and back, and ranks may have been lost.
  void renew();

 private:
  using Buckets = std::vector<std::vector<std::size_t>>;

  struct Parameter {
    std::string name;
    at::Tensor tensor;
    std::vector<std::int64_t> shape;
    at::ScalarType type;
    bool may_differ = false;
    bool was_managed = false;
    const void* accumulator = nullptr;  ///< null unless it is managed; the Reducer keeps it alive
  };

  Buckets buckets_by_size(const std::vector<at::Tensor>& tensors) const;
  Buckets present_buckets(const std::vector<at::Tensor>& tensors) const;
  std::vector<at::Tensor> to_manage() const;
  void make(const std::vector<at::Tensor>& tensors, Buckets buckets, bool is_final);

  const c10::intrusive_ptr<c10d::ProcessGroup> group_;
  const at::Device device_;
  const std::int64_t bucket_bytes_;
  const std::int64_t first_bucket_bytes_;  // It is small, so that its exchange starts early.
  const bool finds_unused_;
  std::vector<Parameter> parameters_;
  std::shared_ptr<c10d::Reducer> reducer_;
};

}  // namespace byzccl::torch
