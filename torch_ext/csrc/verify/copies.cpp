// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/copies.hpp"

#include <ATen/ops/neg.h>
#include <c10/core/DeviceGuard.h>

#include <limits>

#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/verify/call.hpp"

namespace byzccl::torch::verify {
namespace {

void copy_by_torch(const at::Tensor& x, at::Tensor& y, Variation variation) {
  const auto [dim, shift, negates] = variation;
  if (shift == 0) {
    negates ? at::neg_out(y, x) : y.copy_(x);
    return;
  }
  const std::int64_t rest = x.size(dim) - shift;
  y.narrow(dim, shift, rest).copy_(x.narrow(dim, 0, rest));
  y.narrow(dim, 0, shift).copy_(x.narrow(dim, rest, shift));
  if (negates) y.neg_();
}

/// Returns the sign bits of the floating-point elements in 8 bytes.
std::uint64_t sign_bits(std::int64_t element_size) {
  std::uint64_t bits = 0;
  for (std::int64_t end = element_size; end <= 8; end += element_size)
    bits |= std::uint64_t{1} << (8 * end - 1);
  return bits;
}

}  // namespace

at::Tensor Copies::add(const at::Tensor& x, Variation variation) {
  at::Tensor y = allocate_like(x);
  if (x.numel() == 0) return y;
  if (x.is_cpu() || !x.is_non_overlapping_and_dense() || x.strides() != y.strides() ||
      x.numel() * x.element_size() > std::numeric_limits<std::int32_t>::max()) {
    copy_by_torch(x, y, variation);
    return y;
  }
  const auto bytes = [&](std::int64_t elements) {
    return static_cast<std::uint32_t>(elements * x.element_size());
  };
  const auto [dim, shift, negates] = variation;
  device_ = x.device();
  remaining_.push_back({.from = x.const_data_ptr(),
                        .to = y.mutable_data_ptr(),
                        .bytes = bytes(x.numel()),
                        .period = bytes(shift == 0 ? x.numel() : x.size(dim) * x.stride(dim)),
                        .offset = bytes(shift == 0 ? 0 : shift * x.stride(dim)),
                        .flipped = negates ? sign_bits(x.element_size()) : 0});
  return y;
}

void Copies::finish() const {
  if (remaining_.empty()) return;
  const c10::DeviceGuard guard(device_);
  cuda_part(device_).copy_all(remaining_, device_);
}

}  // namespace byzccl::torch::verify
