// SPDX-License-Identifier: MIT
#include "kernels/update_guard.hpp"

#include <atomic>
#include <byzccl/update_guard.hpp>
#include <cstddef>
#include <new>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/host_words.hpp"

namespace byzccl::cuda {
namespace {

/// Returns `largest` of kernels::find_largest().
std::shared_ptr<std::uint64_t> enqueue_largest(std::span<const VectorView> vectors, Device& device,
                                               CUstream_st* stream) {
  if (vectors.empty()) return nullptr;
  const std::size_t bytes = vectors.size() * sizeof(std::uint64_t);
  auto largest = std::static_pointer_cast<std::uint64_t>(device.allocate(bytes));
  device.clear(largest.get(), bytes);
  kernels::find_largest(vectors, largest.get(), stream);
  return largest;
}

}  // namespace

GuardCounts& make_guard_counts() {
  return *new (take_host_words(sizeof(GuardCounts) / sizeof(unsigned))) GuardCounts;
}

GuardCounts read_guard_counts(GuardCounts& counts) {
  const auto load = [](unsigned& word) { return std::atomic_ref(word).load(); };
  return {load(counts.non_finite), load(counts.run), load(counts.is_non_finite),
          load(counts.is_zero)};
}

void guard_update(std::span<const GradientView> gradients, GuardCounts& counts, CUstream_st* stream,
                  GuardOptions options) {
  std::vector<VectorView> vectors;
  vectors.reserve(gradients.size());
  for (const auto& [x, d, dtype] : gradients) vectors.push_back({x, d, dtype});
  const std::unique_ptr<Device> device = make_device(stream);
  const auto largest = enqueue_largest(vectors, *device, stream);
  if (options.enforce)
    kernels::clear_non_finite(gradients, largest.get(), options.found_inf, stream);
  kernels::count_update({largest.get(), vectors.size()}, options.begins_update, options.found_inf,
                        &counts, stream);
}

std::vector<double> largest_magnitudes(std::span<const VectorView> vectors, CUstream_st* stream) {
  std::vector<double> values(vectors.size());
  const std::unique_ptr<Device> device = make_device(stream);
  if (const auto largest = enqueue_largest(vectors, *device, stream))
    device->read(values.data(), largest.get(), values.size() * sizeof(double));
  return values;
}

}  // namespace byzccl::cuda
