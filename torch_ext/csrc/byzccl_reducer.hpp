// SPDX-License-Identifier: MIT
// The byzccl hook for c10d::Reducer, which both DistributedDataParallel and C++ training loops use.
// This header does not depend on Python.

#pragma once

#include <byzccl_torch.hpp>
#include <chrono>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <torch/csrc/distributed/c10d/comm.hpp>
#include <torch/csrc/distributed/c10d/reducer.hpp>
#include <utility>
#include <vector>

namespace byzccl::torch {

class NonFiniteGradients;

using NamedTensors = std::vector<std::pair<std::string, at::Tensor>>;

/// Converts the result of a module's named_parameters() or named_buffers().
template <class Dict>
NamedTensors named_tensors(const Dict& dict) {
  NamedTensors tensors;
  for (const auto& item : dict) {
    if constexpr (requires { item.key(); }) {
      tensors.emplace_back(item.key(), item.value());
    } else {  // TorchScript
      tensors.emplace_back(item.name, item.value);
    }
  }
  return tensors;
}

struct ReducerHookOptions {
  Rule rule;
  double weight_cap = kWeightCap;  ///< as Ballot::weight_cap
  /// In [0, 1): this rank sends m = momentum m + (1 - momentum) gradient instead of its gradient.
  double momentum = 0;
  /// All parameters that the Reducer manages. Momentum and rules that use their previous output
  /// require them, because both keep their state per parameter.
  NamedTensors parameters = {};
  /// The Reducer's skip_all_reduce_unused_params.
  bool buckets_may_be_skipped = false;
  /// An adversary for experiments: called with each bucket's buffer before it is sent, and may
  /// modify it. If it throws, the backward pass completes and then rethrows the exception.
  std::function<void(const at::Tensor&)> tamper = nullptr;
  /// float16 or bfloat16: wider gradients are sent and compared in this dtype. The aggregate is
  /// converted back to their own dtype.
  std::optional<at::ScalarType> compress = std::nullopt;
  bool enforce = true;  ///< as Ballot::enforce
  /// Makes the hook wait until each bucket's work is enqueued on the device. Set it if the backward
  /// pass also launches NCCL collectives, because NCCL needs one launch order on all ranks.
  bool keeps_launch_order = false;
  bool lowers_f = false;  ///< as Ballot::lowers_f
  bool widens = false;    ///< as Ballot::widens, in the steps that use `rule`
  std::shared_ptr<HistoryFilter> history = nullptr;  ///< as Ballot::history
  bool checks_result = false;                        ///< as Ballot::checks_result
  bool discards_non_finite = false;                  ///< as Ballot::discards_non_finite
  std::optional<double> ceiling = std::nullopt;      ///< as Ballot::ceiling
  /// If true, a gradient that stays non-finite on most ranks is kept out of the steps that use
  /// `rule`, so that they do not fail closed for the other parameters. Its own result is NaN. It is
  /// the same on all ranks.
  bool isolates_non_finite = false;
};

/// Statistics over all steps of a hook.
struct StepCounts {
  std::int64_t steps = 0;              ///< steps that produced a report
  std::vector<std::int64_t> excluded;  ///< [n] successful steps that gave a participant weight 0
  std::vector<std::int64_t> broken;    ///< [n] steps in which a voter's vector was broken
  /// [n] successful steps in which a voter was flagged, and so was left out or scaled down
  std::vector<std::int64_t> altered = {};
  /// Successful steps in which only one or two of at least three voters participated.
  std::int64_t unguarded = 0;
  /// Backward passes. FSDP and its like make several selections in each, and all counts above count
  /// selections.
  std::int64_t passes = 0;
  std::int64_t wrong_sums = 0;  ///< steps whose Report::check is wrong, whether discarded or not
  std::int64_t discarded_sums = 0;  ///< steps whose result was replaced by zeros, for any reason
  CheckedResult last_failed_check = {};  ///< that of the latest step that one of these two counts
  std::int64_t last_failed_step = -1;
  std::set<int> above_ceiling = {};  ///< the voters that have ever exceeded Ballot::ceiling
};

/// Where this rank's gradient contained NaN or Inf.
struct NotFinite {
  int bucket = 0;         ///< the first affected bucket, by the Reducer's index
  std::string parameter;  ///< the first affected parameter in that bucket
  int parameters = 0;     ///< the number of affected parameters in all buckets
};

/// The record of one step, as ReducerHook::steps() returns it.
struct StepReport {
  std::int64_t step = 0;  ///< the number of earlier backward passes that produced a report
  Report report;
  /// Set if this rank's vector was broken and the non-finite values could be located.
  std::optional<NotFinite> own;
  /// If this rank was an outlier, the parameter in which its gradient deviated most; else empty.
  std::string deviating_parameter = {};
  /// False for a later selection of the same backward pass, which only FSDP and its like make.
  bool begins_step = true;
  /// What each of Report::buckets holds, as text for a message; empty if that is unknown.
  std::vector<std::string> bucket_names = {};
};

/// Which ranks still have data in a step under DDP's Join. Only `has_joined` differs between ranks.
struct JoinedRanks {
  bool has_joined = false;  ///< whether this rank has run out of data
  bool has_any_joined = false;
  /// The ranks that have data and participate. The parts of a vector count as one rank.
  std::vector<int> voting = {};
  /// The result is scaled as if so many ranks had added zeros to its mean, as they do in plain DDP.
  int counted_as_zeros = 0;
};

/// The communication hook of one Reducer. The rule selects once per step, over the whole gradient,
/// unless it decides per bucket (see byzccl::Exchange).
///
/// Each bucket's exchange starts as soon as the Reducer passes the bucket in, and the hook blocks
/// only with `keeps_launch_order`. After the last parameter that the Reducer manages, the hook's
/// own thread waits for the reduction and completes the buckets' futures, on which the Reducer
/// waits. Each bucket's buffer then holds the aggregate.
///
/// With `planned` on a CUDA device the calling thread does all this, and a CUDA graph can capture a
/// repeated step that neither tampers nor measures. Replays advance the momentum and the previous
/// outputs, and count as steps, except in begun(). After a capture, a change of the rule, the vote,
/// the ignored ranks or measure() throws InvalidArgument, because replays would not follow it.
///
/// If a reduction fails, the backward pass throws a std::runtime_error whose message names the type
/// of the library's error. error() returns the original exception.
class ReducerHook {
 public:
  /// The hook does not own the communicator. Once that is destroyed, every step fails.
  ReducerHook(const c10d::Reducer& reducer, std::weak_ptr<Communicator> communicator,
              ReducerHookOptions options);
  /// Joins the thread.
  ~ReducerHook();
  ReducerHook(const ReducerHook&) = delete;
  ReducerHook& operator=(const ReducerHook&) = delete;

  /// Sets the rule for steps that begin after this call.
  void use_rule(Rule rule);
  /// Sets this rank's participation and weight for steps that begin after this call.
  void use_vote(Vote vote);
  /// Leaves the ranks that have joined out of the next step, and lowers the rule's f if it must.
  void leave_out_once(JoinedRanks ranks);
  /// Ignores ranks that are known to be Byzantine in steps that begin after this call. All ranks
  /// must pass the same list. See Ballot::ignored.
  void ignore(std::vector<int> ranks);
  /// Also leaves out a voter with a faulty device, whatever later calls of ignore() list. Returns
  /// false, and changes nothing, if more than `most` voters would then be left out.
  bool exclude_faulty(int voter, std::int64_t most);
  /// Undoes exclude_faulty().
  void include_faulty(int voter);
  /// The voters that the next step leaves out, and its rule.
  std::vector<int> ignored() const;
  Rule rule() const;

  /// The number of reductions that have begun so far.
  std::int64_t begun() const;
  /// The exception of the last step, or null if it succeeded.
  std::exception_ptr error() const;
  /// The most recent report, if there is one. On a CUDA device this waits for its step.
  std::optional<Report> report();
  /// The statistics of all steps so far. On a CUDA device this waits for those steps.
  StepCounts counts();
  /// Like counts(), but it never waits, and so may lack the newest step.
  StepCounts counts_so_far() const;

  /// Turns the recording of steps for steps() on or off.
  void watch(bool on);
  /// Returns the recorded steps from `first` on, and discards earlier ones. Only the newest 128 are
  /// kept. The call does not block, and returns the same steps on all ranks that call it between
  /// the same two steps. On a CUDA device, where reading a report blocks, a step becomes available
  /// with the next one. With `all` the call also waits for the newest. After a capture, steps
  /// become available when they finish, and those of replays name no parameter.
  std::vector<std::shared_ptr<StepReport>> steps(std::int64_t first, bool all);
  /// Measures the distances between the ranks' gradients for the report once in `every` steps,
  /// starting with the next one; 0 means never. The measurement applies `rule` to copies of the
  /// gradients in a second exchange. All ranks must call this at the same step.
  void measure(std::int64_t every, Rule rule);

  /// The last output for each parameter's gradient; empty if the rule needs none.
  NamedTensors previous_outputs() const;
  /// This rank's momentum for each parameter's gradient; empty if momentum is off.
  NamedTensors momentum() const;
  /// The budget of this hook's steps, for a checkpoint. Call counts() before you read its history.
  StepBudget& budget();
  /// The history filter, for a checkpoint; null if there is none.
  std::shared_ptr<HistoryFilter> history() const;
  /// Restores saved state. Its tensors are in the order in which the parameters lie in memory.
  /// @throws InvalidArgument if a name or shape does not match the model
  void load(StepCounts counts, const NamedTensors& previous_outputs,
            const NamedTensors& momentum = {});

  /// For byzccl's own wrappers, which warn of the gradients that stay non-finite.
  NonFiniteGradients& non_finite_gradients();
  /// For RobustDataParallel: they are like watch(true) and steps(), which stay free for the
  /// program. Each step is returned once. The number counts all steps with a report, read or not.
  void keep_steps_for_monitor();
  std::pair<std::vector<std::shared_ptr<StepReport>>, std::int64_t> take_steps_for_monitor(
      bool all);

 private:
  friend void attach(std::shared_ptr<ReducerHook> hook, c10d::Reducer& reducer);
  friend struct ReducerHookForTests;
  /// Defers reading reports until they are requested or the next step ends, as on a CUDA device,
  /// where reading one blocks.
  void read_reports_late(bool late);
  /// The number of reports that have not been read yet.
  std::size_t unread() const;

  class Impl;
  const std::unique_ptr<Impl> impl_;
};

/// Registers `hook` with the Reducer that was passed to its constructor. Call this before the first
/// backward pass. Between steps, the hook may move to a new Reducer with the same options.
void attach(std::shared_ptr<ReducerHook> hook, c10d::Reducer& reducer);

/// Creates the process group of `size` ranks that a Reducer on the CPU needs in addition to the
/// hook. The Reducer uses it, without any rule, to agree on the bucket order and on which
/// parameters were used. The group has its own Gloo backend, which a program cannot create itself
/// because torch ships without Gloo's headers. `store` has the same requirements as in
/// make_communicator(), but must not be the same store.
///
/// @throws TransportError
c10::intrusive_ptr<c10d::ProcessGroup> make_process_group(
    const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
    std::chrono::milliseconds timeout);

/// Creates a communicator for the ranks of a group, with a rendezvous in the group's store. The
/// group's backend is not used and may be of any type. All ranks must create the communicators of
/// one group in the same order.
/// @throws InvalidArgument if the group has no store; otherwise as the overload that takes a store
std::unique_ptr<Communicator> make_communicator(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                                CommunicatorOptions options = {},
                                                at::Device device = at::kCPU);

/// survive() for a communicator of a group's ranks, which reconnect through the group's store. If
/// the group comes from a Rendezvous, they also detect processes that want to rejoin. All ranks
/// must make these calls in the same order.
///
///     const std::shared_ptr communicator = make_communicator(group);
///     survive(communicator, group);
///
/// @throws InvalidArgument if the group has no store
void survive(const std::shared_ptr<Communicator>& communicator,
             const c10::intrusive_ptr<c10d::ProcessGroup>& group);

/// Closes the communicators that the operator byzccl::all_reduce keeps for `group`. After a
/// TransportError whose cause is gone, all ranks call it, and the next call connects them again.
void forget(const c10::intrusive_ptr<c10d::ProcessGroup>& group);

}  // namespace byzccl::torch
