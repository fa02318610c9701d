// SPDX-License-Identifier: MIT
// byzccl under c10d::Reducer, which DistributedDataParallel and training loops in C++ share. No
// Python.

#pragma once

#include <byzccl_torch.hpp>
#include <chrono>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <torch/csrc/distributed/c10d/comm.hpp>
#include <torch/csrc/distributed/c10d/reducer.hpp>
#include <utility>
#include <vector>

namespace byzccl::torch {

using NamedTensors = std::vector<std::pair<std::string, at::Tensor>>;

/// Of a module's named_parameters() or named_buffers().
template <class Dict>
NamedTensors named_tensors(const Dict& dict) {
  NamedTensors tensors;
  for (const auto& item : dict) tensors.emplace_back(item.key(), item.value());
  return tensors;
}

struct ReducerHookOptions {
  Rule rule;
  double weight_cap = kWeightCap;  ///< as Ballot::weight_cap
  /// In [0, 1): this rank sends m = momentum m + (1 - momentum) gradient instead of its gradient.
  double momentum = 0;
  /// All that the Reducer may hand over. Needed by rules that need their previous output, and by
  /// momentum, which are kept by parameter.
  NamedTensors parameters = {};
  /// The Reducer's skip_all_reduce_unused_params.
  bool buckets_may_be_skipped = false;
  /// Called with each bucket's buffer before it leaves, and may change it: an adversary for
  /// experiments. Its exception leaves the backward pass once that is complete.
  std::function<void(const at::Tensor&)> tamper = nullptr;
  /// float16 or bfloat16: gradients of more bits travel and are compared as that. The aggregate
  /// comes back in their own type.
  std::optional<at::ScalarType> compress = std::nullopt;
  bool enforce = true;  ///< as Ballot::enforce
};

/// The counts of a hook over its steps.
struct StepCounts {
  std::int64_t steps = 0;              ///< that gave a report
  std::vector<std::int64_t> excluded;  ///< [n] of them, those that gave a rank no weight but others
  std::vector<std::int64_t> broken;    ///< [n] of them, those in which a rank's row was broken
};

/// Where a rank's own gradient was not finite.
struct NotFinite {
  int bucket = 0;         ///< the first such one, as the Reducer counts them
  std::string parameter;  ///< the first such one in it
  int parameters = 0;     ///< over all buckets, how many had a value that was not finite
};

/// One step, for those who watch them all.
struct StepReport {
  std::int64_t step = 0;  ///< that gave a report before
  Report report;
  /// Of this rank, where its row was broken; nothing if that cannot be told.
  std::optional<NotFinite> own;
  /// If this rank was an outlier, the parameter in which its gradient deviated most; else empty.
  std::string deviating_parameter = {};
};

/// The communication hook of one Reducer: one selection a step, over the whole gradient.
///
/// Each bucket's exchange starts as soon as the Reducer hands the bucket over, and nothing waits in
/// the hook. When every parameter that the Reducer manages was handed over, a thread of the hook's
/// own waits for the reduction and completes the buckets' futures, on which the Reducer waits. Each
/// bucket's buffer then holds the aggregate.
///
/// A reduction that fails is a std::runtime_error out of the backward pass, named after the
/// library's error, which error() gives.
class ReducerHook {
 public:
  /// Does not keep the communicator: once that is gone, each step fails.
  ReducerHook(const c10d::Reducer& reducer, std::weak_ptr<Communicator> communicator,
              ReducerHookOptions options);
  /// Joins the thread.
  ~ReducerHook();
  ReducerHook(const ReducerHook&) = delete;
  ReducerHook& operator=(const ReducerHook&) = delete;

  /// Of the steps that begin from now on.
  void use_rule(Rule rule);
  /// How this rank's gradient counts, likewise.
  void use_vote(Vote vote);
  /// Ranks that are known to be Byzantine, likewise, and the same on all ranks: as Ballot::ignored.
  void ignore(std::vector<int> ranks);

  /// Reductions that have begun so far.
  std::int64_t begun() const;
  /// The exception of the last step; null if it went well.
  std::exception_ptr error() const;
  /// Of the last step that gave one. On a CUDA device this waits for it.
  std::optional<Report> report();
  /// On a CUDA device this waits for the steps so far.
  StepCounts counts();

  /// From now on steps() has every step, or none.
  void watch(bool on);
  /// The steps from `first` on; earlier ones are forgotten, and so are all but the newest hundred.
  /// Waits for nothing, and gives the same steps on all ranks that ask between the same two. On a
  /// CUDA device, where reading a report waits, they come 64 at a time. With `all` it waits for the
  /// rest.
  std::vector<std::shared_ptr<StepReport>> steps(std::int64_t first, bool all);
  /// Every so many steps, from the next one on, the distances between the ranks' gradients are
  /// measured for the report: by `rule`, in an exchange of copies. 0: never. All ranks do so at
  /// once.
  void measure(std::int64_t every, Rule rule);

  /// The last output for each parameter's gradient; empty if the rule needs none.
  NamedTensors previous_outputs() const;
  /// This rank's momentum for each parameter's gradient; empty without.
  NamedTensors momentum() const;
  /// Goes on from there. @throws InvalidArgument if a name or shape is not the model's
  void load(StepCounts counts, const NamedTensors& previous_outputs,
            const NamedTensors& momentum = {});

  /// Leaves reports unread until they are asked for or many have gathered, as on a CUDA device,
  /// where reading one waits.
  void read_reports_late(bool late);
  /// Reports that lie unread.
  std::size_t unread() const;

 private:
  friend void attach(std::shared_ptr<ReducerHook> hook, c10d::Reducer& reducer);
  class Impl;
  const std::unique_ptr<Impl> impl_;
};

/// Makes `hook` that of the Reducer which its constructor was given. Before the first backward
/// pass.
void attach(std::shared_ptr<ReducerHook> hook, c10d::Reducer& reducer);

/// The group of `size` ranks that a Reducer on the CPU needs beside the hook: over it goes in which
/// order its buckets are, and which parameters were used, without any rule. It has a Gloo backend
/// of its own, which a program cannot make itself: torch comes without Gloo's headers. The store is
/// as in make_communicator(), and not the same one.
///
/// @throws TransportError
c10::intrusive_ptr<c10d::ProcessGroup> make_process_group(
    const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
    std::chrono::milliseconds timeout);

/// The communicator of a group's ranks, which meet in its store. The group itself is not used: it
/// may have any backend. The ranks make their communicators of one group in the same order.
/// @throws InvalidArgument if the group has no store, else as make_communicator() of a store
std::unique_ptr<Communicator> make_communicator(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                                CommunicatorOptions options = {},
                                                at::Device device = at::kCPU);

/// survive() for a communicator of a group's ranks, which meet anew in the group's store. Over the
/// group of a Rendezvous they also see who wants to come back. In the same order on all ranks.
///
///     const std::shared_ptr communicator = make_communicator(group);
///     survive(communicator, group);
///
/// @throws InvalidArgument if the group has no store
void survive(const std::shared_ptr<Communicator>& communicator,
             const c10::intrusive_ptr<c10d::ProcessGroup>& group);

}  // namespace byzccl::torch
