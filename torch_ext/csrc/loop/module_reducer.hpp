// SPDX-License-Identifier: MIT
// Keeps a c10d::Reducer attached to a module that is loaded, cast, frozen or unfrozen.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <unordered_set>
#include <vector>

#include "torch_ext/csrc/byzccl_data_parallel.hpp"
#include "torch_ext/csrc/ddp/bucket_gradients.hpp"

namespace byzccl::torch {

/// Returns the parameters that require a gradient.
/// @throws InvalidArgument if there is none
NamedTensors trained(const NamedTensors& parameters);

/// A Reducer hooks the gradient accumulators that its parameters have when it is made. torch
/// replaces those in a load or a cast, after which that Reducer would silently do nothing.
class ModuleReducer {
 public:
  /// The names of the parameters in each bucket, in the order in which they are reduced.
  using Order = std::vector<std::vector<std::string>>;

  /// With `init_sync`, every rank gets the tensors of rank 0.
  /// @param communicator  has the group's ranks, and must outlive this object
  /// @throws TransportError
  ModuleReducer(const NamedTensors& parameters, const NamedTensors& buffers,
                c10::intrusive_ptr<c10d::ProcessGroup> group, Communicator& communicator,
                const DataParallelOptions& options);

  c10d::Reducer& get() const { return *reducer_; }
  /// The parameters of that Reducer. Tied ones appear once.
  NamedTensors managed() const;
  const std::vector<at::Tensor>& tensors() const { return reduced_parameters(*reducer_); }
  /// Whether it is one of the module's parameters.
  bool has(const at::Tensor& tensor) const {
    return addresses_.contains(tensor.unsafeGetTensorImpl());
  }
  /// The parameters that have ever been managed, except for DataParallelOptions::may_differ.
  NamedTensors replicated() const;

  /// Whether the Reducer no longer fits the module, which now has these parameters.
  /// @throws InvalidArgument if a new Reducer would not help
  bool is_outdated(const NamedTensors& current) const;
  /// Makes a new Reducer, which has no hook yet. It needs no other rank, so a single one may move
  /// its module to the CPU and back, and ranks may have been lost.
  void renew();

  /// After the first backward pass, gives all ranks the buckets of rank 0's order of gradients,
  /// which lets more of the reduction overlap the pass. It does nothing at other times. The
  /// process group has another timeout and blames no rank, so call it while all ranks are known to
  /// be there.
  /// @throws TransportError
  void agree_on_order();
  /// The order for a checkpoint; empty until the ranks have agreed on one.
  Order bucket_order() const;
  std::int64_t bucket_bytes() const { return bucket_bytes_; }
  /// The number that the communicator's next call has, for a checkpoint.
  std::int64_t next_call() const;
  /// Makes the first step continue a saved run: the rounding of its sums depends on the order, and
  /// its sketches and permutations on the number of its call. Both are dropped if a step has run
  /// already, and the order also if it does not fit the module by then.
  void resume(Order order, std::int64_t next_call);
  /// Call it before each backward pass. It uses what resume() got, for which it needs all ranks.
  /// @throws InvalidArgument if they have not all loaded the same; the communicator then ends
  void begin_step();

 private:
  using Buckets = std::vector<std::vector<std::size_t>>;

  /// A Reducer normally agrees on its bucket order with all ranks after its first step.
  struct ReducerWithOrder : c10d::Reducer {
    using Reducer::Reducer;
    void keep_order() { has_rebuilt_bucket_ = true; }
  };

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
  std::optional<Buckets> buckets_in(const Order& order) const;
  void continue_calls_at(std::int64_t call);
  std::vector<at::Tensor> to_manage() const;
  void make(const std::vector<at::Tensor>& tensors, Buckets buckets, bool is_final);

  const c10::intrusive_ptr<c10d::ProcessGroup> group_;
  Communicator& communicator_;
  const at::Device device_;
  const std::int64_t bucket_bytes_;
  const std::int64_t first_bucket_bytes_;  // It is small, so that its exchange starts early.
  const bool finds_unused_;
  std::vector<Parameter> parameters_;
  std::unordered_set<const void*> addresses_;  // of those
  std::shared_ptr<ReducerWithOrder> reducer_;
  const bool uses_call_numbers_;
  std::int64_t first_call_;
  std::optional<std::int64_t> loaded_call_;
  Order loaded_order_;
  bool has_begun_ = false;
};

}  // namespace byzccl::torch
