// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/digests.hpp"

#include <ATen/ops/zeros.h>

#include <byzccl/digest.hpp>
#include <cstddef>
#include <cstdint>
#include <unordered_map>

#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/pinned.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

/// The tensors that are on one device, and their indices in the list.
struct OnDevice {
  std::vector<VectorView> vectors;
  std::vector<std::size_t> places;
};

/// Returns the bits of a tensor as vectors of floats, which are what the core reads.
std::vector<at::Tensor> as_float_vectors(const at::Tensor& tensor) {
  if (tensor.numel() == 0) return {};
  const at::Tensor flat = tensor.resolve_conj().contiguous().view(-1);
  if (const auto width = flat.element_size(); width > 1) {
    if (flat.is_floating_point() && flat.scalar_type() != at::kBFloat16) return {flat};
    return {flat.view(width == 2 ? at::kHalf : width == 4 ? at::kFloat : at::kDouble)};
  }
  const auto address = reinterpret_cast<std::uintptr_t>(flat.const_data_ptr());
  const bool is_aligned = address % 2 == 0 && flat.storage_offset() % 2 == 0;
  const at::Tensor bytes = (is_aligned ? flat : flat.clone()).view(at::kByte);
  const at::Tensor last = bytes.slice(0, -1).to(at::kHalf);
  if (bytes.numel() == 1) return {last};
  return {last, bytes.slice(0, 0, bytes.numel() / 2 * 2).view(at::kHalf)};
}

}  // namespace

at::Tensor digests(const std::vector<at::Tensor>& tensors) {
  await_copies_to_host(tensors);
  std::unordered_map<at::Device, OnDevice> devices;
  std::vector<at::Tensor> alive;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    for (const at::Tensor& flat : as_float_vectors(tensors[i])) {
      check_flat(alive.emplace_back(flat), "tensor", flat.device());
      auto& [vectors, places] = devices[flat.device()];
      vectors.push_back({flat.const_data_ptr(), flat.numel(), dtype_of(flat.scalar_type())});
      places.push_back(i);
    }
  }
  at::Tensor values = at::zeros({static_cast<std::int64_t>(tensors.size())}, at::kLong);
  auto* const out = values.mutable_data_ptr<std::int64_t>();
  follow_torch_threads();
  for (const auto& [device, those] : devices) {
    const std::vector<std::uint64_t> found = device.is_cpu()
                                                 ? byzccl::digests(those.vectors)
                                                 : cuda_part(device).digests(those.vectors, device);
    for (std::size_t i = 0; i < found.size(); ++i) {
      std::int64_t& sum = out[those.places[i]];
      sum = static_cast<std::int64_t>(static_cast<std::uint64_t>(sum) + found[i]);
    }
  }
  return values;
}

}  // namespace byzccl::torch
