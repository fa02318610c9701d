// SPDX-License-Identifier: MIT
// Data-parallel training in C++: the counterpart of DistributedDataParallel with robustify.

#pragma once

#include <byzccl/health.hpp>
#include <byzccl/threat.hpp>
#include <byzccl_reducer.hpp>
#include <byzccl_verifier.hpp>
#include <byzccl_world.hpp>
#include <chrono>
#include <concepts>
#include <cstdint>
#include <exception>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

namespace torch::nn {
class Module;
}
namespace torch::optim {
class Optimizer;
}
namespace torch::serialize {
class InputArchive;
class OutputArchive;
}  // namespace torch::serialize

namespace byzccl::torch {

class BackwardPasses;
class LoopJob;
class LoopMonitor;
class LoopPrecision;
class ModuleBuffers;
class ModuleReducer;
struct ReplicaState;

using health::OnFault;

/// Describes the ranks of `group`, which train these parameters. The size of a node is
/// launched_ranks_per_node().
/// @throws InvalidArgument if no parameter requires a gradient
Cluster cluster_of(const NamedTensors& parameters,
                   const c10::intrusive_ptr<c10d::ProcessGroup>& group);

namespace detail {

/// Returns the module of a holder such as torch::nn::Linear or of a pointer, or else the argument.
template <class Module>
const auto& module_in(const Module& module) {
  if constexpr (requires { module->named_parameters(); }) {
    return *module;
  } else {
    return module;
  }
}

/// Enables autocast on this thread while it lives, if `type` has 16 bits.
class Autocast {
 public:
  Autocast(at::DeviceType device, at::ScalarType type);
  ~Autocast();
  Autocast(const Autocast&) = delete;
  Autocast& operator=(const Autocast&) = delete;

 private:
  const at::DeviceType device_;
  const bool was_enabled_;
  const at::ScalarType last_type_;
};

}  // namespace detail

/// The counterpart of Python's autocast, GradScaler and clip_grad_norm_(). As there, the module
/// stays in float32, so its parameters are the master weights.
struct MixedPrecision {
  /// The dtype in which RobustDataParallel::autocast() computes: float32, bfloat16 or float16.
  /// Only float16 has a loss scale.
  at::ScalarType compute = at::kFloat;
  /// step() scales the optimizer's gradients down to this norm.
  std::optional<double> clip_norm = std::nullopt;
  /// A power of two. An update whose gradient overflows is skipped, and halves the scale.
  double initial_loss_scale = 65536;
  /// The scale doubles after so many updates in a row without an overflow.
  std::int64_t growth_interval = 2000;
};

struct DataParallelOptions {
  /// A rule only combines the gradients: the checks, the repairs and `on_fault` apply under each.
  /// Without one, the recipe against faults chooses it. The recipe then also chooses those of the
  /// algorithm, the plans, the seed and the voters of `communicator` that have their default
  /// values, as far as the other options allow.
  std::optional<Rule> rule = std::nullopt;
  /// Options of the gradient exchange, including its timeout.
  CommunicatorOptions communicator = {};
  /// The bucket size. Buckets are sent while the backward pass continues.
  std::int64_t bucket_bytes = std::int64_t{25} << 20;
  /// Whether a step may leave parameters without a gradient.
  bool find_unused_parameters = false;
  /// As in ReducerHookOptions.
  std::function<void(const at::Tensor&)> tamper = nullptr;
  /// If ranks are lost, the others reconnect and repeat the step with the same gradients:
  /// backward() takes longer but does not throw. This requires a rule with f and a store that
  /// outlives the lost ranks, and cannot be combined with `find_unused_parameters`.
  bool survive = false;
  /// Whether the constructor gives every replica the parameters and buffers of rank 0. Turn it off
  /// after Rendezvous::join(): the replicas are already equal, and rank 0 may be malicious.
  bool init_sync = true;
  /// These four are as in ReducerHookOptions. Weights and participation change from step to step:
  /// give them to hook().use_vote().
  double weight_cap = kWeightCap;
  double momentum = 0;
  std::optional<at::ScalarType> compress = std::nullopt;
  bool enforce = true;
  bool lowers_f = false;  ///< as Ballot::lowers_f
  bool widens = false;    ///< as Ballot::widens, if `rule` is the one against faults
  /// Whether a HistoryFilter precedes the rule. With nullopt, keeps_history() decides.
  std::optional<bool> history = false;
  std::optional<std::uint64_t> history_seed = std::nullopt;  ///< that filter's seed
  /// A Verifier observes the constructing thread. Its steps end with backward(). Each verified step
  /// also inspects the model, and waits for the device. The gradient of a confirmed device no
  /// longer counts, and a replica that differs from the majority is repaired. With nullopt, the
  /// period is BYZCCL_VERIFY_EVERY, or else 100. `{.every = 0}` turns the checks off.
  std::optional<VerifierOptions> verify = std::nullopt;
  /// Whether the result of every step is checked, and a harmful one is replaced by a gradient of
  /// zeros (Ballot::checks_result). hook().counts() has the numbers, and the lowest rank warns.
  bool checks_result = true;
  bool discards_non_finite = false;  ///< as Ballot::discards_non_finite
  /// The parameters that differ between the ranks by design, as under local SGD: their names, those
  /// of their modules, or patterns such as "*". They are reduced, but never compared.
  std::vector<std::string> may_differ = {};
  /// As Ballot::ceiling. It needs `history`, or `widens` with the rule against faults.
  std::optional<double> ceiling = std::nullopt;
  /// As in ReducerHookOptions, if `rule` is that of a threat. Under any rule that fails closed,
  /// the lowest rank warns of a gradient that stays non-finite.
  bool isolates_non_finite = false;
  /// Whether backward() ends by replacing the buffers with their medians over all ranks. Elements
  /// that are not finite are first reset to their last medians. If false, each rank keeps its own.
  /// With nullopt, as against attackers, nothing is reset, and each rank keeps its own without
  /// `enforce`, or after a warning where no median can be taken.
  std::optional<bool> robust_buffers = false;
  /// The run log, which the lowest rank writes and `byzccl report` shows. If the path is empty,
  /// BYZCCL_LOG gives it.
  std::filesystem::path log = {};
  /// The file to which the hosts of confirmed faulty devices are added, if the path is not empty.
  std::filesystem::path exclude_file = {};
  /// Whether a confirmed fault stops the job. With nullopt, it is BYZCCL_ON_FAULT, or else
  /// kThrowIfDamaged, and kWarn without `enforce`.
  std::optional<OnFault> on_fault = std::nullopt;
  /// All ranks call it once for each confirmed faulty device, before `on_fault` applies.
  std::function<void(const health::Verdict&)> on_faulty_device = nullptr;
  /// When a rank becomes a suspect, and what follows.
  health::WatchOptions watch = {};
  /// For a rule that measures no distances, such as the median: they are measured once in so many
  /// steps, in a second exchange. 0 means never.
  std::int64_t measure_every = 0;
  /// All ranks call it once for each new suspect.
  std::function<void(const health::RankRecord&)> on_suspect = nullptr;
  /// All ranks must have the same.
  MixedPrecision mixed_precision = {};

  /// Returns the options for a threat, as Python's `against=` chooses them. Any of them may be
  /// changed afterwards.
  ///
  ///     DataParallelOptions::against(Threat::kFaults, *model, group)
  ///
  /// Against faults, a module on a GPU gets `communicator.planned`, which you must turn off for
  /// `survive` or `integrity`.
  /// @throws InvalidArgument as cluster_of() and setting_against()
  template <class Module>
  static DataParallelOptions against(Threat threat, const Module& module,
                                     const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
    return against(threat,
                   cluster_of(named_tensors(detail::module_in(module).named_parameters()), group));
  }
  /// The same for a cluster that you describe, for example with `ranks_per_voter`.
  static DataParallelOptions against(Threat threat, const Cluster& cluster) {
    Setting setting = setting_against(threat, cluster);
    return {.rule = setting.rule,
            .communicator = std::move(setting.options),
            .momentum = setting.momentum,
            .lowers_f = setting.lowers_f,
            .widens = setting.widens,
            .history = setting.history ? std::nullopt : std::optional(false),
            .isolates_non_finite = true,
            .robust_buffers = threat == Threat::kAttackers ? std::nullopt : std::optional(false)};
  }
};

/// One rank's replica of a module whose gradients are reduced by a robust rule.
///
///     RobustDataParallel replica(model, group);
///     replica.backward(loss);   // instead of loss.backward()
///     replica.step(optimizer);  // instead of optimizer.step()
///
/// The constructor gives every replica the parameters and buffers of rank 0. After that each rank
/// keeps its own buffers, except with `robust_buffers`. All ranks of the group must create their
/// replicas and run their steps in the same order.
///
/// Between steps, the module may be loaded or cast, and its parameters frozen or unfrozen.
///
/// Warnings go to CommunicatorOptions::on_warning or `warn`, or else become warnings of torch. The
/// lowest rank gives those that all ranks know of. One thread at a time may use an object.
class RobustDataParallel {
 public:
  /// `module` is a torch::nn::Module, its holder or a torch::jit::Module, whose parameters are on
  /// one device. To reduce several modules together, put them into a torch::nn::ModuleList.
  /// @throws InvalidArgument, TransportError
  template <class Module>
  RobustDataParallel(const Module& module, const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                     DataParallelOptions options = {})
      : RobustDataParallel(group, tensors_of(detail::module_in(module)),
                           follow(detail::module_in(module)), std::move(options)) {}
  /// Uses DataParallelOptions::against(). The threat's type is deduced so that an argument of `{}`
  /// means the default options.
  template <class Module>
  RobustDataParallel(const Module& module, const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                     std::same_as<Threat> auto threat)
      : RobustDataParallel(module, group, DataParallelOptions::against(threat, module, group)) {}
  RobustDataParallel(const NamedTensors& parameters, std::vector<at::Tensor> buffers,
                     const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                     DataParallelOptions options = {});
  ~RobustDataParallel();
  RobustDataParallel(const RobustDataParallel&) = delete;
  RobustDataParallel& operator=(const RobustDataParallel&) = delete;

  /// Returns forward(), which runs under autocast as MixedPrecision::compute says.
  ///
  ///     const auto loss = replica.autocast([&] { return loss_of(model->forward(x), y); });
  template <class Forward>
  decltype(auto) autocast(Forward&& forward) const {
    const detail::Autocast scope(device_.type(), compute_);
    return std::forward<Forward>(forward)();
  }

  /// Computes the gradients of `loss` and replaces them with the aggregate of all ranks. A loss
  /// scale applies only within this call, so the program sees the true gradients.
  /// @throws FaultyDeviceError, SuspectError  as `on_fault` and `watch` say, before the pass
  /// @throws InvalidArgument  if a parameter was added, replaced, resized or moved to another
  ///                          device; if `loss` does not depend on one, without
  ///                          `find_unused_parameters`; or if an update from unreduced gradients
  ///                          has left the replicas different in an earlier step
  /// @throws TransportError   if ranks are lost; with `survive`, only if the others cannot continue
  ///                          with this rank
  /// @throws QuorumLostError  with `survive`, if too few ranks remain
  /// @throws any other exception that hook().error() returns
  void backward(const at::Tensor& loss);

  /// Adds the gradients of `loss` on this rank alone, for each pass of a step but the last. It is
  /// loss.backward() with the loss scale.
  void accumulate(const at::Tensor& loss);

  /// Calls optimizer.step() after a guard_update() of the optimizer's gradients. From then on, the
  /// checks also inspect and repair that optimizer's state. It warns of trained parameters that no
  /// replica reduces. Call it after any clipping of your own, and for each optimizer of the module.
  ///
  /// Before the guard, it clips as MixedPrecision says. Under float16 it first waits for the device
  /// once, and returns false without an update if a gradient has overflowed.
  bool step(::torch::optim::Optimizer& optimizer);
  /// Returns optimizer.step(closure), and clips and guards the gradients of each evaluation. The
  /// closure must call backward(), and return the same loss on all ranks.
  /// @throws InvalidArgument under float16
  at::Tensor step(::torch::optim::Optimizer& optimizer, const std::function<at::Tensor()>& closure);
  /// The factor by which the next backward pass multiplies the loss.
  double loss_scale() const;

  /// Is for a loop that cannot use step(), and does nothing of MixedPrecision.
  /// Replaces each gradient that contains NaN or infinity by zeros, and warns of it. Without
  /// `enforce` it only warns. Call it just before optimizer.step(), after any clipping and after a
  /// loss scaler has had its chance to skip the step. It waits for no device, and a CUDA graph can
  /// capture it. Returns the number of such updates that the device has reported so far.
  std::int64_t guard_update();

  /// The calls of backward() that have begun a reduction, including those before a loaded state.
  std::int64_t steps() const;

  /// Takes in the results of all steps so far, inspects the model, and compares and repairs the
  /// replicas as a verified step would. Call it on all ranks between two steps, before a save.
  /// Returns whether nothing speaks against the model. It waits for the device.
  /// @throws FaultyDeviceError as `on_fault` says
  /// @throws Error             if another rank does not make the call within `timeout`. With
  ///                           `survive` it warns and returns false after the communicator's
  ///                           timeout.
  bool check_model(std::chrono::milliseconds timeout = std::chrono::minutes(10));
  /// Inspects the model for the last time, and ends the run in the log. With checks or an
  /// `on_fault` that throws, it waits for up to 2 s for the other ranks, so that all take in the
  /// last check and stop alike. No step may follow. The destructor does the same, but neither waits
  /// nor throws. Call it before you make another replica with the same log. In a forked child, both
  /// do nothing.
  /// @throws FaultyDeviceError as `on_fault` says
  void close();
  /// Takes in the steps that a CUDA graph has replayed. Call it on all ranks between the same two
  /// replays, of which it keeps 128. It waits for the device. Replays do not count in steps().
  /// @throws FaultyDeviceError, SuspectError  as `on_fault` and `watch` say
  void poll();

  /// The ranks whose gradients are outliers again and again. All ranks get the same ones between
  /// the same two steps. On a CUDA device the newest step is still missing.
  std::vector<health::RankRecord> suspects();
  /// The record of every rank, or of every voter if one has several ranks.
  std::vector<health::RankRecord> ranks();
  /// Forgets the evidence against a rank or voter, whose gradient counts again. With
  /// health::kNoRank it lets the job go on after a wrong collective. Call it on all ranks.
  /// @throws InvalidArgument
  void release(int rank);
  /// Returns counts for a dashboard. The keys begin with "byzccl/", and stay the same in a job.
  std::map<std::string, double> metrics() const;

  /// Writes all of byzccl's state under keys that begin with "byzccl_", beside those of the
  /// program. Give each replica of a process an archive of its own, which may be a nested one. It
  /// waits for the device, and needs no other rank. Only the momentum differs between the ranks.
  ///
  /// It first searches this rank's model for damage, and the last reductions for a wrong sum. So
  /// call it before the archive is written.
  /// @throws FaultyDeviceError for such damage, as `on_fault` says, except in allow_damage()
  void save(::torch::serialize::OutputArchive& archive);
  /// Saves a checkpoint of any format, which is a file or a folder. It needs no other rank.
  ///
  ///     replica.save_checkpoint(path, [&](const auto& file) { archive.save_to(file.string()); });
  ///
  /// It searches the model as save() does, and gives `write` another path. That then replaces
  /// `path`, and the run log records its step and content. After an exception, `path` stays as it
  /// was.
  /// @throws FaultyDeviceError as save()
  /// @throws InvalidArgument   if nothing is written, or `path` holds the run log or the working
  ///                           directory
  /// @throws std::filesystem::filesystem_error
  void save_checkpoint(const std::filesystem::path& path,
                       const std::function<void(const std::filesystem::path&)>& write);
  /// Runs `work`, in which the program deals with a damaged model itself. No save is refused in it,
  /// and damage in its steps stops no job. A faulty device or a wrong collective still does. If it
  /// has steps or check_model(), call it on all ranks.
  void allow_damage(const std::function<void()>& work);
  /// Lets checks and saves also search a copy of the module, such as a moving average. No repair
  /// reaches a copy, so the job stops if it has taken over the damage of a replica.
  ///
  ///     replica.add_copy(named_tensors(average->named_parameters()));
  void add_copy(const NamedTensors& parameters);
  /// Continues from a save(). Call it on all ranks between two steps. It warns if the archive has
  /// no such state or none of this rank's momentum, or if another number of ranks has saved it.
  /// It resets whatever the archive lacks to its initial value.
  /// @throws InvalidArgument if the state is malformed, or has tensors that this replica needs but
  ///                         that fit another model; nothing has changed then
  void load(::torch::serialize::InputArchive& archive);

  /// The lost ranks, in ascending order. The surviving ranks keep their numbers.
  std::vector<int> lost() const { return communicator_->lost(); }

  /// The hook, which provides the reports and statistics of the steps.
  ReducerHook& hook() { return *hook_; }
  /// The communicator that reduces the gradients. The program may also use it between steps.
  Communicator& communicator() { return *communicator_; }
  /// The verdicts of verification so far, oldest first. The lowest rank also warns of each.
  const std::vector<OperatorVerdict>& verdicts() const;
  /// What this rank has verified.
  VerifiedOperators verified() const;
  /// The wrong reductions of the gradients, and the first wrong collective of each verified step,
  /// oldest first. The lowest rank warns of the first ones.
  const std::vector<WrongCollective>& wrong_collectives() const;
  VerifiedCollectives verified_collectives() const;
  /// The last verified step in which the replicas were equal and finite and nothing had failed. A
  /// checkpoint is clean if steps() was at most this number when it was saved. There is
  /// none without checks, and the result of a check arrives one step later at the earliest.
  std::optional<std::int64_t> last_clean_step() const;

 private:
  struct Tensors {
    NamedTensors parameters;
    NamedTensors buffers;
  };
  /// Updates its argument to the module's present tensors, if the module is known to exist.
  using Refresh = std::function<void(Tensors&)>;

  static NamedTensors numbered(std::vector<at::Tensor> buffers);
  template <class Module>
  static Tensors tensors_of(const Module& module) {
    if constexpr (requires { module.named_buffers(); }) {
      return {named_tensors(module.named_parameters()), named_tensors(module.named_buffers())};
    } else {
      return {named_tensors(module.named_parameters()), numbered(module.buffers())};
    }
  }
  static Refresh follow_owned(std::weak_ptr<const ::torch::nn::Module> module);
  template <class Module>
  static Refresh follow(const Module& module) {
    if constexpr (std::is_base_of_v<::torch::nn::Module, Module>) {
      return follow_owned(module.weak_from_this());
    } else if constexpr (requires { module.get_methods(); }) {  // A TorchScript module is a handle.
      return [module](Tensors& tensors) { tensors = tensors_of(module); };
    } else {
      return nullptr;
    }
  }

  RobustDataParallel(const c10::intrusive_ptr<c10d::ProcessGroup>& group, Tensors tensors,
                     Refresh refresh, DataParallelOptions options);
  /// `options` have the defaults of a recipe. If `rule` has no value, it depends on the voters.
  RobustDataParallel(DataParallelOptions options,
                     const c10::intrusive_ptr<c10d::ProcessGroup>& group, Tensors& tensors,
                     Refresh refresh);
  void attach_hooks();
  void follow_module();
  void check_local_update();
  void check_last_update();
  void warn_of_bypass();
  void warn_of_unscaled_pass();
  void reduce(const at::Tensor& loss);
  void end_reduction();
  ReplicaState state();

  const bool find_unused_parameters_;
  const int exceptions_ = std::uncaught_exceptions();  // More mean that one ends the loop.
  const int process_;
  const at::ScalarType compute_;
  std::unique_ptr<LoopPrecision> precision_;
  std::unique_ptr<LoopJob> job_;
  const std::shared_ptr<Communicator> communicator_;
  Tensors tensors_;
  const Refresh refresh_;
  std::unique_ptr<ModuleReducer> reducer_;
  std::unique_ptr<ModuleBuffers> buffers_;
  bool has_tamper_thrown_ = false;  // in the current step
  const std::shared_ptr<ReducerHook> hook_;
  const bool needs_previous_;
  const bool has_momentum_;
  const at::Device device_;
  std::unique_ptr<BackwardPasses> passes_;
  std::int64_t scaled_passes_ = 0;  // those of accumulate(), as `passes_` counts them
  bool has_local_update_ = false;   // before the last call of backward()
  bool replicas_differ_ = false;    // after local updates
  bool has_warned_of_bypass_ = false;
  bool is_captured_ = false;  ///< whether a CUDA graph refers to the Reducer's buckets
  std::unique_ptr<LoopMonitor> monitor_;
};

}  // namespace byzccl::torch
