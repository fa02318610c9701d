// SPDX-License-Identifier: MIT
// Host tensors that a GPU may still be writing.

#pragma once

#include <ATen/Context.h>
#include <ATen/core/Tensor.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <vector>

namespace byzccl::torch {

/// Call it before reading tensors that the program itself does not read now. A program may move
/// its state to the host with non_blocking=True and never wait, because a stream orders that copy
/// before the one back. The copy may be on any stream, so this waits for the process's GPUs.
inline void await_copies_to_host(const std::vector<at::Tensor>& tensors) {
  const auto is_pinned = [](const at::Tensor& each) {
    return each.is_cpu() && each.has_storage() &&
           at::globalContext().isPinnedPtr(each.storage().data(), at::kCUDA);
  };
  if (std::ranges::none_of(tensors, is_pinned)) return;
  const c10::impl::VirtualGuardImpl gpus(at::kCUDA);
  for (c10::DeviceIndex index = 0; index < gpus.deviceCount(); ++index) {
    if (at::detail::getCUDAHooks().hasPrimaryContext(index)) gpus.synchronizeDevice(index);
  }
}

}  // namespace byzccl::torch
