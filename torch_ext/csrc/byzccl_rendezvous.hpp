// SPDX-License-Identifier: MIT
// Rendezvous for the processes of a C++ training job, including those that rejoin after a failure.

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
  /// How long one process may keep the others waiting. A rejoining process waits six times as long
  /// for the current step to end.
  std::chrono::milliseconds timeout{300'000};
  /// The minimum group size; a group also always has more than half of the job's processes. Set it
  /// to the number that the rule needs, so that too few survivors wait for lost processes.
  int least = 1;
  /// Receives warnings about differing replicas, stragglers and repeated rendezvous.
  std::function<void(const std::string&)> warn = nullptr;
};

/// Forms the group of a training job: at the start, and again whenever a lost process returns.
///
///     Rendezvous rendezvous(store, rank, size);
///     for (std::int64_t step = 0; step < steps;) {
///       step = rendezvous.join(*model, optimizer, step);
///       RobustDataParallel replica(*model, rendezvous.group(),
///                                  {.rule = rule, .survive = true, .init_sync = false});
///       for (; step < steps && rendezvous.waiting().empty(); ++step) ...  // one step
///     }
///
/// A restarted process runs the same code. See docs/guide/recovery.md for limits. Only one
/// thread at a time may use a Rendezvous and its group.
class Rendezvous {
 public:
  /// The constructor does not wait for other processes.
  /// @param store  shared by all processes of the job; it must outlive each of them
  /// @param rank   the number of this process in the job, which it keeps across restarts
  /// @param size   the number of processes in the job, including lost ones
  /// @throws InvalidArgument
  Rendezvous(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
             RendezvousOptions options = {});
  ~Rendezvous();
  Rendezvous(const Rendezvous&) = delete;
  Rendezvous& operator=(const Rendezvous&) = delete;

  /// Forms a group with the other processes, and adopts the state that most survivors at the latest
  /// step hold: parameters, buffers, the optimizer's state and learning rates, and the step.
  /// Returns the step. Restarted processes vote only if no process has survived.
  ///
  /// Call it at the start, when waiting() is not empty after a step, and after a TransportError.
  /// Destroy the replicas and communicators of the old group first. The first group has all
  /// processes. Later ones may lack some, but have more than half.
  ///
  /// @param module     a torch::nn::Module
  /// @param optimizer  torch's SGD, Adam, AdamW, Adagrad or RMSprop
  /// @throws InvalidArgument  before waiting, for any other optimizer or a tensor that is not dense
  /// @throws TransportError   if no group can be formed: no process arrived for six timeouts, or
  ///                          for two before the first group
  /// @throws DriftError       if no majority holds the same state, or too few hold the latest step
  /// @throws MismatchError    if the ranks' tensors differ in name, shape or dtype
  template <class Module>
  std::int64_t join(const Module& module, ::torch::optim::Optimizer& optimizer,
                    std::int64_t step = 0) {
    return join(named_tensors(module.named_parameters()), named_tensors(module.named_buffers()),
                &optimizer, step);
  }
  /// join() for arbitrary tensors, which are overwritten in place. Buffers on which no majority
  /// agrees are left unchanged. `optimizer` may be null; for an unsupported optimizer, add its
  /// state to `parameters`.
  std::int64_t join(const NamedTensors& parameters, const NamedTensors& buffers,
                    ::torch::optim::Optimizer* optimizer, std::int64_t step = 0);

  /// The Gloo process group that the last join() formed.
  /// @throws Error if there is none
  c10::intrusive_ptr<c10d::ProcessGroup> group() const;
  /// The processes in group(): process ranks()[k] has rank k in it.
  std::vector<int> ranks() const;
  /// The processes that are waiting to rejoin, in ascending order. The list is the same on all
  /// ranks after each step of a replica with `survive`, and after each all_reduce that follows
  /// survive(communicator, group()).
  std::vector<int> waiting() const;

 private:
  struct State;
  const std::unique_ptr<State> state_;
};

}  // namespace byzccl::torch
