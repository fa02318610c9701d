// SPDX-License-Identifier: MIT
// The processes of a training job in C++: where they meet, and how a lost one comes back.

#pragma once

#include <byzccl_drift.hpp>
#include <byzccl_reducer.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

namespace torch::optim {
class Optimizer;
}

namespace byzccl::torch {

struct RendezvousOptions {
  /// How long one process may keep the others waiting. One that comes back waits twice as long for
  /// the end of a step.
  std::chrono::milliseconds timeout{300'000};
  /// No group is formed of fewer processes, and never one of half of them or fewer. Give the number
  /// that the rule needs, and the others wait for lost ones when they are too few.
  int least = 1;
  /// Hears whose replica differed, who is late, and that the processes must meet again.
  std::function<void(const std::string&)> warn = nullptr;
};

/// Where the processes of a training job meet: at first, and whenever a lost one is back.
///
///     Rendezvous rendezvous(store, rank, size);
///     for (std::int64_t step = 0; step < steps;) {
///       step = rendezvous.join(*model, optimizer, step);
///       RobustDataParallel replica(*model, rendezvous.group(),
///                                  {.rule = rule, .survive = true, .init_sync = false});
///       for (; step < steps && rendezvous.waiting().empty(); ++step) ...  // one step
///     }
///
/// A process that is started anew does the same. docs/guide/recovering.md has the limits. One
/// thread at a time may use it and its group.
class Rendezvous {
 public:
  /// Waits for nobody yet.
  /// @param store  shared by all processes of the job; it must outlive each of them
  /// @param rank   the number of this process in the job, which it keeps when it is started anew
  /// @param size   how many processes the job has, lost ones included
  /// @throws InvalidArgument
  Rendezvous(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
             RendezvousOptions options = {});
  ~Rendezvous();
  Rendezvous(const Rendezvous&) = delete;
  Rendezvous& operator=(const Rendezvous&) = delete;

  /// Forms a group with the other processes, and takes over what most survivors at the latest step
  /// hold: parameters, buffers, the optimizer's state and learning rates, and the step. Returns the
  /// step. Restarted processes vote only if no process has survived.
  ///
  /// Call it at the start, when waiting() is not empty after a step, and after a TransportError.
  /// Destroy the replicas and communicators of the old group first. The first group has all
  /// processes. Later ones may lack some, but have more than half.
  ///
  /// @param module     a torch::nn::Module
  /// @param optimizer  torch's SGD, Adam, AdamW, Adagrad or RMSprop
  /// @throws InvalidArgument  another optimizer, or a tensor that is not dense; before it waits
  /// @throws TransportError   no such group can be formed: nobody came for twice the timeout
  /// @throws DriftError       no majority holds the same, or too few hold the latest step
  /// @throws MismatchError    the ranks hold tensors of other names, shapes or dtypes
  template <class Module>
  std::int64_t join(const Module& module, ::torch::optim::Optimizer& optimizer,
                    std::int64_t step = 0) {
    return join(named_tensors(module.named_parameters()), named_tensors(module.named_buffers()),
                &optimizer, step);
  }
  /// The same for any tensors, which are overwritten in place. Buffers on which no majority agrees
  /// are left as they are. `optimizer` may be null: add the state of another one to `parameters`.
  std::int64_t join(const NamedTensors& parameters, const NamedTensors& buffers,
                    ::torch::optim::Optimizer* optimizer, std::int64_t step = 0);

  /// That of the last join(), over Gloo. @throws Error if there is none
  c10::intrusive_ptr<c10d::ProcessGroup> group() const;
  /// The processes in it: ranks()[k] is its rank k.
  std::vector<int> ranks() const;
  /// The processes that are back and want to join, ascending. The same on all ranks after each step
  /// of a replica with `survive`, or each all_reduce after survive(communicator, group()).
  std::vector<int> waiting() const;

 private:
  struct State;
  const std::unique_ptr<State> state_;
};

}  // namespace byzccl::torch
