// SPDX-License-Identifier: MIT
// `robust_buffers`: replaces the buffers of a model by their medians over all ranks, for Python and
// for C++ loops. A broadcast would bypass the rule, and let rank 0 decide the buffers of all.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <unordered_map>

#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/replicas/running_statistics.hpp"

namespace byzccl::torch::replicas {

/// Returns the dtype in which values of `type` are sent, if they can be.
///
/// Integers are sent as float64, which is exact up to 2^53. Masks can be large, and float16 is
/// exact for their single bytes. Quantized dtypes and wide unsigned integers cannot be sent,
/// because torch has no arithmetic for them.
std::optional<at::ScalarType> exchanged_dtype(at::ScalarType type);

/// Flattens `buffer` to a vector of `type` without infinities. Complex numbers become pairs.
///
/// Infinities are encoded as finite values, because a rule treats them as broken like NaN, although
/// all ranks may hold the same mask of -inf.
at::Tensor to_exchange(const at::Tensor& buffer, at::ScalarType type);

/// Returns the new value of `buffer`, from the median and the vector that this rank sent.
///
/// An element that equals the median is kept if the round trip would change it, as it does for the
/// largest finite values and for integers beyond 2^53. Integers whose median is not finite are also
/// kept.
at::Tensor from_median(const at::Tensor& median, const at::Tensor& sent, const at::Tensor& buffer);

/// Returns why a job that works without the medians could fail with them; empty if nothing is
/// known.
/// @param odd_buffer  the name of a buffer whose type has no median, if there is one
std::string find_obstacle(bool is_planned, int ranks, const std::optional<std::string>& odd_buffer);

/// Buffers are processed together up to this size, because each operator is a launch. It bounds the
/// temporary tensors.
inline constexpr std::int64_t kPackElements = std::int64_t{1} << 22;

/// The medians of one model's buffers. One thread at a time may use it.
class BufferMedians {
 public:
  /// Without `resets`, keep_finite() does nothing, because a forward pass may write -inf to a
  /// buffer on purpose. It always leaves running statistics to RunningStatistics.
  explicit BufferMedians(bool resets, std::int64_t pack_elements = kPackElements);
  ~BufferMedians();
  BufferMedians(const BufferMedians&) = delete;
  BufferMedians& operator=(const BufferMedians&) = delete;

  /// Replaces the dense `buffers` by their medians, on all ranks. It skips those without an
  /// exchanged_dtype().
  ///
  /// The exchange happens once for each `step`, and a later call only finishes what an exception
  /// has left undone. So a rank may repeat a forward pass that a signal handler interrupted, while
  /// the other ranks exchange only once.
  /// @param participates  whether this rank's buffers count
  /// @throws as Communicator's calls
  void exchange(Communicator& communicator, const NamedTensors& buffers, std::int64_t step,
                bool participates = true);

  /// Resets the elements that are not finite to their last agreed values. Those that were agreed
  /// on, such as the -inf of a mask, stay. Autograd does not see the change.
  void keep_finite(const NamedTensors& buffers) const;

  /// Takes copies of `buffers` as the agreed values.
  void assume_agreed(const NamedTensors& buffers);

 private:
  class OneExchange;

  bool is_reset(const std::string& name, const at::Tensor& buffer) const;

  const bool resets_;
  const std::int64_t pack_elements_;
  std::unique_ptr<OneExchange> last_;
  std::unordered_map<std::string, at::Tensor> agreed_;
};

}  // namespace byzccl::torch::replicas
