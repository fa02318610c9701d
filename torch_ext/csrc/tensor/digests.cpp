// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/digests.hpp"

#include <ATen/ops/empty.h>

#include <byzccl/digest.hpp>
#include <cstddef>
#include <cstdint>
#include <unordered_map>

#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

/// The tensors that are on one device, and their indices in the list.
struct OnDevice {
  std::vector<VectorView> vectors;
  std::vector<std::size_t> places;
};

}  // namespace

at::Tensor digests(const std::vector<at::Tensor>& tensors) {
  std::unordered_map<at::Device, OnDevice> devices;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    const at::Tensor& tensor = tensors[i];
    check_flat(tensor, "tensor", tensor.device());
    auto& [vectors, places] = devices[tensor.device()];
    vectors.push_back({tensor.const_data_ptr(), tensor.numel(), dtype_of(tensor.scalar_type())});
    places.push_back(i);
  }
  at::Tensor values = at::empty({static_cast<std::int64_t>(tensors.size())}, at::kLong);
  auto* const out = values.mutable_data_ptr<std::int64_t>();
  follow_torch_threads();
  for (const auto& [device, those] : devices) {
    const std::vector<std::uint64_t> found = device.is_cpu()
                                                 ? byzccl::digests(those.vectors)
                                                 : cuda_part(device).digests(those.vectors, device);
    for (std::size_t i = 0; i < found.size(); ++i) {
      out[those.places[i]] = static_cast<std::int64_t>(found[i]);
    }
  }
  return values;
}

}  // namespace byzccl::torch
