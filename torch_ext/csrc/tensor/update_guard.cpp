// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/update_guard.hpp"

#include <ATen/MemoryOverlap.h>
#include <ATen/core/grad_mode.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <utility>

#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/pinned.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

/// A framework may have freed the storage of a tensor to which it still refers.
bool has_plain_memory(const at::Tensor& tensor) {
  return (tensor.is_cpu() || tensor.is_cuda()) && !tensor.key_set().has(c10::DispatchKey::Python) &&
         tensor.layout() == at::kStrided && !tensor.is_nested() && tensor.has_storage() &&
         tensor.storage().nbytes() > 0 && !tensor._is_zerotensor();
}

}  // namespace

std::int64_t UpdateGuard::apply(const std::vector<at::Tensor>& gradients, GuardOptions options,
                                const at::Tensor& found_inf) {
  const at::NoGradGuard no_grad;
  std::unordered_map<at::Device, std::vector<GradientView>> devices;
  std::vector<std::pair<at::Tensor, at::Tensor>> copies;  // These have gaps between their elements.
  std::int64_t unreadable = 0;
  for (const at::Tensor& gradient : gradients) {
    if (!gradient.defined()) continue;
    at::Tensor values = gradient.is_sparse() ? gradient._values() : gradient;
    if (values.numel() == 0) continue;
    const std::optional<DType> dtype = find_dtype(c10::toRealValueType(values.scalar_type()));
    if (!dtype || !has_plain_memory(values) ||
        at::has_internal_overlap(values) == at::MemOverlap::Yes) {
      ++unreadable;
      continue;
    }
    if (!values.is_non_overlapping_and_dense())
      values = copies.emplace_back(values, values.contiguous()).second;
    const std::int64_t d = values.numel() * (values.is_complex() ? 2 : 1);
    devices[values.device()].push_back({values.mutable_data_ptr(), d, *dtype});
  }
  if (options.begins_update) {
    const std::lock_guard lock(mutex_);
    begun_on_.clear();
  }
  for (const auto& [device, views] : devices) {
    const at::Tensor flag = found_inf.defined() ? found_inf.to(device, at::kFloat) : found_inf;
    options.found_inf = flag.defined() ? flag.const_data_ptr<float>() : nullptr;
    const std::lock_guard lock(mutex_);
    options.begins_update = !std::ranges::contains(begun_on_, device);
    if (options.begins_update) begun_on_.push_back(device);
    if (device.is_cpu()) {
      follow_torch_threads();
      byzccl::guard_update(views, on_cpu_, options);
      continue;
    }
    const CudaPart& cuda = cuda_part(device);
    if (!on_gpus_.contains(device)) on_gpus_.emplace(device, &cuda.make_guard_counts(device));
    cuda.guard_update(views, *on_gpus_.at(device), options, device);
  }
  for (const auto& [gradient, copy] : copies) {
    if (options.enforce) gradient.variable_data().copy_(copy);
  }
  return unreadable;
}

GuardCounts UpdateGuard::counts() const {
  const std::lock_guard lock(mutex_);
  GuardCounts all = on_cpu_;
  for (const auto& [device, counts] : on_gpus_) {
    const GuardCounts own = cuda_part(device).read_guard_counts(*counts);
    all = {std::max(all.non_finite, own.non_finite), std::max(all.run, own.run),
           all.is_non_finite | own.is_non_finite, all.is_zero | own.is_zero};
  }
  return all;
}

std::vector<double> largest_magnitudes(const std::vector<at::Tensor>& tensors) {
  await_copies_to_host(tensors);
  struct Listed {
    std::vector<VectorView> vectors;
    std::vector<std::size_t> places;
  };
  std::unordered_map<at::Device, Listed> devices;
  std::vector<at::Tensor> alive;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    const at::Tensor& each = tensors[i];
    if (each.numel() == 0) continue;
    BYZCCL_CHECK(has_plain_memory(each), "tensor ", i, " must be dense, on a CPU or a CUDA device");
    alive.push_back(each.is_non_overlapping_and_dense() ? each : each.contiguous());
    auto& [vectors, places] = devices[each.device()];
    vectors.push_back({alive.back().const_data_ptr(), each.numel(), dtype_of(each.scalar_type())});
    places.push_back(i);
  }
  std::vector<double> largest(tensors.size());
  follow_torch_threads();
  for (const auto& [device, those] : devices) {
    const std::vector<double> found =
        device.is_cpu() ? byzccl::largest_magnitudes(those.vectors)
                        : cuda_part(device).largest_magnitudes(those.vectors, device);
    for (std::size_t i = 0; i < found.size(); ++i) largest[those.places[i]] = found[i];
  }
  return largest;
}

}  // namespace byzccl::torch
