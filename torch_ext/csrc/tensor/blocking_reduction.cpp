// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/blocking_reduction.hpp"

#include <optional>

#include "csrc/recovery/survival.hpp"
#include "torch_ext/csrc/tensor/refusal.hpp"

namespace byzccl::torch {
namespace {

std::vector<at::Tensor> copies_of(const std::vector<at::Tensor>& tensors) {
  std::vector<at::Tensor> all;
  for (const at::Tensor& tensor : tensors) all.push_back(tensor.detach().clone());
  return all;
}

void restore(const std::vector<at::Tensor>& tensors, const std::vector<at::Tensor>& given) {
  const c10::InferenceMode anywhere;  // the tensors may be inference tensors
  for (std::size_t i = 0; i < given.size(); ++i) tensors[i].copy_(given[i]);
}

}  // namespace

Pending reduce_whole(Communicator& communicator, const Rule& rule,
                     const std::vector<at::Tensor>& tensors, const Ballot& ballot) {
  std::optional<Pending> pending;
  const auto begin = [&]() -> Pending& {
    Exchange exchange = communicator.begin(rule, ballot);
    for (const at::Tensor& tensor : tensors) exchange.add(tensor);
    return pending.emplace(exchange.finish());
  };
  if (const std::shared_ptr<recovery::Survival> survival = communicator.survival()) {
    const std::vector<at::Tensor> given =
        refuse_on_error(communicator, [&] { return copies_of(tensors); });
    begin();  // outside settle(), because only this rank may have invalid tensors
    survival->settle(rule, 1, [&](bool again) {
      if (again) restore(tensors, given);
      (again ? begin() : *pending).await_result();
    });
  } else {
    begin().wait();
  }
  return *pending;
}

}  // namespace byzccl::torch
