// SPDX-License-Identifier: MIT
// A Gloo process group whose broadcast, all-reduce and all-gather give Gloo no CUDA tensor.

#pragma once

#include <algorithm>
#include <cstddef>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <vector>

namespace byzccl::torch {

/// Gloo's threads set no device, so a collective of CUDA tensors creates a context on GPU 0 in each
/// rank (torch 2.11). A replica's Reducer needs these three. They copy through the host here, as
/// Gloo would, and have ended when they return.
class StagingGroup final : public c10d::ProcessGroup {
 public:
  using Tensors = std::vector<at::Tensor>;

  using ProcessGroup::ProcessGroup;

  c10::intrusive_ptr<c10d::Work> broadcast(Tensors& tensors,
                                           const c10d::BroadcastOptions& options) override {
    return in_place(tensors, [&](Tensors& x) { return ProcessGroup::broadcast(x, options); });
  }

  c10::intrusive_ptr<c10d::Work> allreduce(Tensors& tensors,
                                           const c10d::AllreduceOptions& options) override {
    return in_place(tensors, [&](Tensors& x) { return ProcessGroup::allreduce(x, options); });
  }

  c10::intrusive_ptr<c10d::Work> allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                                           const c10d::AllgatherOptions& options) override {
    if (!are_on_gpu(inputs)) return ProcessGroup::allgather(outputs, inputs, options);
    Tensors own = on_host(inputs);
    std::vector<Tensors> copies(outputs.size());
    std::ranges::transform(outputs, copies.begin(), on_host);
    auto work = ProcessGroup::allgather(copies, own, options);
    work->wait();
    for (std::size_t i = 0; i < outputs.size(); ++i) copy_back(outputs[i], copies[i]);
    return work;
  }

 private:
  template <class Collective>
  static c10::intrusive_ptr<c10d::Work> in_place(Tensors& tensors, const Collective& collective) {
    if (!are_on_gpu(tensors)) return collective(tensors);
    Tensors copies = on_host(tensors);
    auto work = collective(copies);
    work->wait();
    copy_back(tensors, copies);
    return work;
  }
  static bool are_on_gpu(const Tensors& tensors) {
    return !tensors.empty() && tensors.front().is_cuda();
  }
  static Tensors on_host(const Tensors& tensors) {
    Tensors copies;
    copies.reserve(tensors.size());
    for (const at::Tensor& x : tensors) copies.push_back(x.detach().cpu());
    return copies;
  }
  static void copy_back(const Tensors& tensors, const Tensors& copies) {
    for (std::size_t i = 0; i < tensors.size(); ++i) tensors[i].detach().copy_(copies[i]);
  }
};

}  // namespace byzccl::torch
