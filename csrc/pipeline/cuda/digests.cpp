// SPDX-License-Identifier: MIT
#include <byzccl/cuda.hpp>
#include <byzccl/rules/digest.hpp>
#include <cstddef>

#include "csrc/device/cuda/cuda_device.hpp"
#include "kernels/replica_sums.hpp"

namespace byzccl::cuda {

std::vector<std::uint64_t> digests(std::span<const VectorView> vectors, CUstream_st* stream) {
  std::vector<rules::DigestSums> sums(vectors.size());
  const std::size_t bytes = sums.size() * sizeof(rules::DigestSums);
  if (bytes == 0) return {};
  const std::unique_ptr<Device> device = make_device(stream);
  const auto memory = device->allocate(bytes);
  auto* const on_device = static_cast<rules::DigestSums*>(memory.get());
  device->clear(on_device, bytes);
  kernels::digests(vectors, on_device, stream);
  device->read(sums.data(), on_device, bytes);

  std::vector<std::uint64_t> values;
  values.reserve(sums.size());
  for (std::size_t i = 0; i < sums.size(); ++i) {
    values.push_back(rules::digest_value(sums[i], vectors[i].d));
  }
  return values;
}

std::vector<float> column_sums(std::span<const VectorView> vectors, CUstream_st* stream) {
  std::vector<float> sums(vectors.size() * kSummedColumns);
  const std::size_t bytes = sums.size() * sizeof(float);
  const std::unique_ptr<Device> device = make_device(stream);
  const auto memory = device->allocate(bytes);
  device->clear(memory.get(), bytes);
  kernels::column_sums(vectors, static_cast<float*>(memory.get()), stream);
  device->read(sums.data(), memory.get(), bytes);
  return sums;
}

}  // namespace byzccl::cuda
