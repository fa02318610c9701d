// SPDX-License-Identifier: MIT
#include "reduction_work.hpp"

#include <ATen/core/jit_type.h>

#include <algorithm>
#include <utility>

#include "reducer_errors.hpp"

namespace byzccl::torch {
namespace {

/// Without its device in the future, a CUDA tensor would be read too early.
std::vector<at::Device> devices_of(const std::vector<at::Tensor>& tensors) {
  const at::Device device = tensors.front().device();
  return device.is_cpu() ? std::vector<at::Device>{} : std::vector{device};
}

}  // namespace

ReductionWork::ReductionWork(int rank, c10d::OpType type, const char* title,
                             const std::vector<at::Tensor>& inputs, std::vector<at::Tensor> results,
                             std::uint64_t number)
    : Work(rank, type, title, inputs),
      results_(std::move(results)),
      number_(number),
      future_(c10::make_intrusive<c10::ivalue::Future>(
          c10::ListType::create(c10::TensorType::get()), devices_of(results_))) {
  for (const auto* tensors : {&inputs, &results_}) {
    for (const at::Tensor& tensor : *tensors) {
      if (tensor.has_storage()) storages_.push_back(tensor.storage().unsafeGetStorageImpl());
    }
  }
}

bool ReductionWork::uses(const at::Tensor& tensor) const {
  return tensor.has_storage() && std::count(storages_.begin(), storages_.end(),
                                            tensor.storage().unsafeGetStorageImpl()) > 0;
}

/// The future comes first, as in torch's own Works: after wait() it is always completed.
void ReductionWork::end(const std::exception_ptr& error) noexcept {
  try {
    if (error) {
      future_->setError(for_torch(error));
    } else {
      future_->markCompleted(c10::IValue(results_));
    }
  } catch (...) {  // a callback of the future has thrown
  }
  finish(error);
}

}  // namespace byzccl::torch
