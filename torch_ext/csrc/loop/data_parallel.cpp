// SPDX-License-Identifier: MIT
#include <ATen/ATen.h>
#include <torch/nn/module.h>
#include <unistd.h>

#include <c10/util/ScopeExit.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/launcher.hpp>
#include <cstddef>
#include <new>
#include <optional>
#include <string>
#include <tuple>
#include <utility>

#include "csrc/health/new_checkpoint.hpp"
#include "csrc/rule/job_setting.hpp"
#include "torch_ext/csrc/byzccl_data_parallel.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/ddp/non_finite_gradients.hpp"
#include "torch_ext/csrc/loop/backward_passes.hpp"
#include "torch_ext/csrc/loop/equal_checksums.hpp"
#include "torch_ext/csrc/loop/loop_job.hpp"
#include "torch_ext/csrc/loop/loop_monitor.hpp"
#include "torch_ext/csrc/loop/loop_precision.hpp"
#include "torch_ext/csrc/loop/module_buffers.hpp"
#include "torch_ext/csrc/loop/module_reducer.hpp"
#include "torch_ext/csrc/loop/saved_state.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

constexpr const char* kBypassed =
    "the parameters were updated after a loss.backward() whose gradients were never reduced. Call "
    "replica.backward(loss) for the last pass before each optimizer.step(), or set may_differ if "
    "the replicas differ by design";

/// CommunicatorOptions cannot tell an omitted option from its default value.
template <class Value>
std::optional<Value> unless(Value value, Value omitted) {
  return value == omitted ? std::nullopt : std::optional(value);
}

/// Gives options without a rule the defaults of their recipe, apart from that rule.
DataParallelOptions with_recipe(DataParallelOptions options, const NamedTensors& parameters,
                                const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  if (options.rule) return options;
  BYZCCL_CHECK(group, "the group is null");
  const CommunicatorOptions omitted;
  CommunicatorOptions& own = options.communicator;
  Cluster cluster = cluster_of(parameters, group);
  // The size of a node is known only once the ranks have met.
  if (own.ranks_per_voter != 1) cluster.ranks_per_voter = std::max(own.ranks_per_voter, 1);
  const Setting setting = resolve_job({.algorithm = unless(own.algorithm, omitted.algorithm),
                                       .integrity = unless(own.integrity, omitted.integrity),
                                       .fused = unless(own.fused, omitted.fused),
                                       .planned = unless(own.planned, omitted.planned),
                                       .sketch_seed = own.sketch_seed,
                                       .history = options.history,
                                       .history_seed = options.history_seed,
                                       .momentum = options.momentum,
                                       .survive = options.survive},
                                      cluster)
                              .setting;
  own.algorithm = setting.options.algorithm;
  own.planned = setting.options.planned;
  own.sketch_seed = setting.options.sketch_seed;
  if (own.ranks_per_voter == 1) own.ranks_per_voter = setting.options.ranks_per_voter;
  options.history = setting.history;
  options.lowers_f = setting.lowers_f;
  options.widens = setting.widens;
  options.isolates_non_finite = true;
  return options;
}

Rule rule_against_faults(const Communicator& communicator) {
  return rule_against(Threat::kFaults,
                      communicator.size() / communicator.options().ranks_per_voter);
}

Rule rule_of(const DataParallelOptions& options, const Communicator& communicator) {
  return options.rule ? *options.rule : rule_against_faults(communicator);
}

/// A program that replaces the rule of against() gets that rule as it is defined.
bool widens(const DataParallelOptions& options, const Communicator& communicator) {
  return options.widens && rule_of(options, communicator) == rule_against_faults(communicator);
}

bool isolates(const DataParallelOptions& options, const Communicator& communicator) {
  return options.isolates_non_finite && (widens(options, communicator) ||
                                         is_rule_against_attackers(rule_of(options, communicator)));
}

std::shared_ptr<Communicator> communicator_for(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                               const DataParallelOptions& options,
                                               const LoopJob& job, at::Device device) {
  if (options.watch.policy == health::WatchOptions::Policy::kIgnore)
    check({}, {.enforces = options.enforce, .declared = {"ignores_suspects"}});
  if (options.survive && options.find_unused_parameters)
    check({}, {.survives = true, .declared = {"finds_unused"}});
  CommunicatorOptions seeded = options.communicator;
  seeded.tests_results = false;  // DataParallelOptions::checks_result decides.
  seeded.prefers_plans = false;
  seeded.on_warning = [sink = job.warnings()](const Warning& warning) { sink->relay(warning); };
  if (options.history.value_or(false) && seeded.algorithm == Algorithm::kSketched &&
      !seeded.sketch_seed) {
    seeded.sketch_seed = options.history_seed;
  }
  const std::shared_ptr communicator = make_communicator(group, seeded, device);
  resolve(communicator->options(), {communicator->size()}, {.declared = {"is_cpp_wrapper"}});
  if (options.survive) {
    check_surviving_call(rule_of(options, *communicator));
    survive(communicator, group);
  }
  return communicator;
}

at::Device device_of(const NamedTensors& parameters) {
  return trained(parameters).front().second.device();
}

/// All ranks get the same answer.
/// @throws InvalidArgument if the other ranks do not make this call now
bool are_equal_on_all_ranks(const NamedTensors& parameters, Communicator& communicator) {
  std::vector<at::Tensor> tensors;
  tensors.reserve(parameters.size());
  for (const auto& [name, parameter] : parameters) tensors.push_back(parameter.detach());
  try {
    return have_equal_checksums(tensors, communicator);
  } catch (const MismatchError&) {  // The others are reducing their gradients.
    throw InvalidArgument(kBypassed);
  }
}

/// Returns a `tamper` that also sets `has_thrown` if it throws.
auto noting_errors(std::function<void(const at::Tensor&)> tamper,
                   bool& has_thrown) -> decltype(tamper) {
  if (!tamper) return nullptr;
  return [tamper = std::move(tamper), &has_thrown](const at::Tensor& buffer) {
    const bool had_thrown = std::exchange(has_thrown, true);
    tamper(buffer);
    has_thrown = had_thrown;
  };
}

/// Whether the Reducer has written the results of all buckets that it has begun.
bool is_finalized(c10d::Reducer& reducer) {
  try {
    reducer.check_finalized();
    return true;
  } catch (const c10::Error&) {
    return false;
  }
}

std::shared_ptr<HistoryFilter> history_for(const DataParallelOptions& options) {
  const bool is_on =
      options.history.value_or(keeps_history(options.communicator, options.momentum));
  return is_on ? std::make_shared<HistoryFilter>(options.history_seed) : nullptr;
}

/// Lists the parameters and buffers without their full names, which take most of the time.
std::vector<const void*> addresses_in(const ::torch::nn::Module& root) {
  std::vector<const void*> addresses;
  std::vector<const ::torch::nn::Module*> open{&root};
  while (!open.empty()) {
    const ::torch::nn::Module& module = *open.back();
    open.pop_back();
    for (const auto& each : module.named_parameters(/*recurse=*/false))
      addresses.push_back(each->unsafeGetTensorImpl());
    for (const auto& each : module.named_buffers(/*recurse=*/false))
      addresses.push_back(each->unsafeGetTensorImpl());
    for (const auto& child : module.children()) open.push_back(child.get());
  }
  return addresses;
}

}  // namespace

Cluster cluster_of(const NamedTensors& parameters,
                   const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  return {.ranks = group->getSize(),
          .has_gpus = device_of(parameters).is_cuda(),
          .ranks_per_node = launched_ranks_per_node()};
}

RobustDataParallel::RobustDataParallel(const NamedTensors& parameters,
                                       std::vector<at::Tensor> buffers,
                                       const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                       DataParallelOptions options)
    : RobustDataParallel(group, Tensors{parameters, numbered(std::move(buffers))}, nullptr,
                         std::move(options)) {}

RobustDataParallel::RobustDataParallel(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                       Tensors tensors, Refresh refresh,
                                       DataParallelOptions options)
    : RobustDataParallel(with_recipe(std::move(options), tensors.parameters, group), group, tensors,
                         std::move(refresh)) {}

RobustDataParallel::RobustDataParallel(DataParallelOptions options,
                                       const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                       Tensors& tensors, Refresh refresh)
    : find_unused_parameters_(options.find_unused_parameters),
      process_(getpid()),
      compute_(options.mixed_precision.compute),
      precision_(std::make_unique<LoopPrecision>(options.mixed_precision, tensors.parameters)),
      job_(std::make_unique<LoopJob>(group, options, device_of(tensors.parameters))),
      // The communicator meets the others first, because it identifies a rank that does not arrive.
      communicator_(communicator_for(group, options, *job_, device_of(tensors.parameters))),
      tensors_(std::move(tensors)),
      refresh_(std::move(refresh)),
      reducer_(std::make_unique<ModuleReducer>(tensors_.parameters, tensors_.buffers, group,
                                               *communicator_, options)),
      buffers_(std::make_unique<ModuleBuffers>(tensors_.buffers, group, communicator_,
                                               job_->timed_store("statistics"), options)),
      hook_(std::make_shared<ReducerHook>(
          reducer_->get(), communicator_,
          ReducerHookOptions{.rule = rule_of(options, *communicator_),
                             .weight_cap = options.weight_cap,
                             .momentum = options.momentum,
                             .parameters = tensors_.parameters,
                             .tamper = noting_errors(std::move(options.tamper), has_tamper_thrown_),
                             .compress = options.compress,
                             .enforce = options.enforce,
                             .lowers_f = options.lowers_f,
                             .widens = widens(options, *communicator_),
                             .history = history_for(options),
                             .checks_result = options.checks_result,
                             .discards_non_finite = options.discards_non_finite,
                             .ceiling = options.ceiling,
                             .isolates_non_finite = isolates(options, *communicator_)})),
      needs_previous_(row_of(hook_->rule().kind).needs_previous),
      has_momentum_(options.momentum > 0),
      device_(communicator_->device()),
      passes_(std::make_unique<BackwardPasses>([this] { warn_of_bypass(); })) {
  BYZCCL_CHECK(!options.ceiling || hook_->history() || widens(options, *communicator_),
               "ceiling needs the history filter, or the recipe against faults with its own rule");
  attach_hooks();
  if (precision_->scales()) hook_->non_finite_gradients().note_loss_scaler();
  monitor_ = std::make_unique<LoopMonitor>(
      LoopMonitor::Replica{*job_, *communicator_, *hook_, *reducer_, tensors_.parameters,
                           tensors_.buffers, *precision_, isolates(options, *communicator_)},
      options);
}

RobustDataParallel::~RobustDataParallel() {
  if (getpid() != process_) {
    // A forked child lacks the threads that these would join, and shares the log and the sockets.
    new (std::nothrow)
        std::tuple(std::move(job_), communicator_, std::move(reducer_), std::move(buffers_), hook_,
                   std::move(passes_), std::move(monitor_));
    return;
  }
  // The device may have failed, and `warn` may throw.
  try {
    check_last_update();
  } catch (...) {
  }
  try {
    monitor_->close(/*may_stop=*/false, std::uncaught_exceptions() > exceptions_);
  } catch (...) {
  }
}

void RobustDataParallel::close() {
  if (getpid() != process_) return;
  check_last_update();
  monitor_->close(/*may_stop=*/true, /*has_failed=*/false);
  job_->warnings()->rethrow();
}

/// No later pass can report a local update in the last step. If the step before had one too, that
/// has been judged.
void RobustDataParallel::check_last_update() {
  if (!has_local_update_ && passes_->has_changed()) warn_of_bypass();
}

NamedTensors RobustDataParallel::numbered(std::vector<at::Tensor> buffers) {
  NamedTensors named;
  named.reserve(buffers.size());
  for (at::Tensor& each : buffers)
    named.emplace_back(concat("buffer ", named.size()), std::move(each));
  return named;
}

/// The listed tensors stay alive, so no other one can get their addresses.
RobustDataParallel::Refresh RobustDataParallel::follow_owned(
    std::weak_ptr<const ::torch::nn::Module> module) {
  return [weak = std::move(module), listed = std::vector<const void*>()](Tensors& tensors) mutable {
    const auto alive = weak.lock();
    if (!alive) return;
    std::vector<const void*> present = addresses_in(*alive);
    if (present == listed) return;
    tensors = tensors_of(*alive);
    listed = std::move(present);
  };
}

void RobustDataParallel::attach_hooks() {
  attach(hook_, reducer_->get());
  passes_->observe(reducer_->managed());
}

void RobustDataParallel::backward(const at::Tensor& loss) {
  const bool captures = is_capturing(device_);
  try {
    // Only a first step that failed or was captured has left that undone.
    reducer_->agree_on_order();
    check_local_update();
    follow_module();
    if (captures) buffers_->check_capture();
    BYZCCL_CHECK(!captures || !precision_->scales(),
                 describe_host_work("the loss scale of float16"));
    buffers_->undo_damage(tensors_.buffers);
    if (const auto count = buffers_->take_news())
      monitor_->monitor().reporter().say("statistics-restored", {{"count", *count}});
    monitor_->before_backward(captures);
    warn_of_unscaled_pass();
    precision_->run(loss, reducer_->tensors(), /*is_local=*/false, [&](const at::Tensor& scaled) {
      reduce(scaled);
      precision_->note_reduction();
      is_captured_ |= captures;
      if (const auto obstacle = buffers_->take_obstacle())
        monitor_->monitor().reporter().tell(
            {"buffers-not-shared", std::nullopt, {{"obstacle", *obstacle}}});
      monitor_->after_backward(captures);
    });
    job_->warnings()->rethrow();
  } catch (const std::exception& error) {
    monitor_->note_failure(error);
    throw;
  }
}

void RobustDataParallel::accumulate(const at::Tensor& loss) {
  warn_of_unscaled_pass();
  precision_->run(loss, reducer_->tensors(), /*is_local=*/true,
                  [](const at::Tensor& scaled) { scaled.backward(); });
  scaled_passes_ = passes_->local_passes();
}

/// Gradients that have been cleared since do not count, such as those that a generator's pass
/// leaves in its discriminator.
void RobustDataParallel::warn_of_unscaled_pass() {
  const std::int64_t passes = passes_->local_passes();
  if (precision_->scales() && std::exchange(scaled_passes_, passes) != passes &&
      passes_->has_local_gradients())
    monitor_->monitor().reporter().tell({"pass-not-scaled"});
}

bool RobustDataParallel::step(::torch::optim::Optimizer& optimizer) {
  const bool has_updated = monitor_->step(optimizer);
  job_->warnings()->rethrow();
  return has_updated;
}

at::Tensor RobustDataParallel::step(::torch::optim::Optimizer& optimizer,
                                    const std::function<at::Tensor()>& closure) {
  at::Tensor loss = monitor_->step(optimizer, closure);
  job_->warnings()->rethrow();
  return loss;
}

double RobustDataParallel::loss_scale() const { return precision_->factor(); }

std::int64_t RobustDataParallel::guard_update() {
  const std::int64_t count = monitor_->guard_update();
  job_->warnings()->rethrow();
  return count;
}

void RobustDataParallel::follow_module() {
  if (refresh_) refresh_(tensors_);
  try {
    if (!reducer_->is_outdated(tensors_.parameters)) return;
    precision_->check_master_weights(tensors_.parameters);
    BYZCCL_CHECK(!is_captured_,
                 "the module was loaded, cast, frozen or unfrozen after a CUDA graph had captured "
                 "a step: make a new RobustDataParallel on all ranks, and capture again");
  } catch (const InvalidArgument& error) {
    communicator_->refuse(error.what());
    throw;
  }
  reducer_->renew();
  attach_hooks();
}

/// A local update is harmless if all ranks make the same one, for example from a penalty on the
/// weights. The loop may also undo it after this pass, as sharpness-aware minimization does. So
/// only a difference that lasts into a step without a local update is an error.
void RobustDataParallel::check_local_update() {
  if (is_capturing(device_)) return;  // The host cannot read the parameters then.
  has_local_update_ = passes_->has_local_update();
  if (has_local_update_ == replicas_differ_) return;  // A comparison would show nothing new.
  const NamedTensors replicated = reducer_->replicated();
  replicas_differ_ = !replicated.empty() && !are_equal_on_all_ranks(replicated, *communicator_);
  if (!replicas_differ_) return;
  BYZCCL_CHECK(has_local_update_, kBypassed);
  warn_of_bypass();
}

/// A local pass must neither throw nor wait for other ranks, because they may have finished
/// training, or may average their replicas later.
void RobustDataParallel::warn_of_bypass() {
  if (communicator_->size() == 1 || reducer_->replicated().empty()) return;
  if (std::exchange(has_warned_of_bypass_, true)) return;
  monitor_->monitor().reporter().say("reduction-bypassed",
                                     {{"optimizer", "the loop"}, {"case", "c++"}});
}

void RobustDataParallel::reduce(const at::Tensor& loss) {
  reducer_->begin_step();
  has_tamper_thrown_ = false;
  reducer_->get().prepare_for_backward(find_unused_parameters_ ? std::vector<at::Tensor>{loss}
                                                               : std::vector<at::Tensor>{});
  const std::int64_t before = hook_->begun();
  std::vector<std::string> missed;
  try {
    missed = passes_->run(loss);
  } catch (const std::exception&) {  // torch keeps the error's message, but not its type
    const std::exception_ptr error = hook_->error();
    try {
      if (has_tamper_thrown_) end_reduction();  // The step has succeeded on the other ranks.
    } catch (const std::exception&) {           // The first error takes precedence.
    }
    if (error && hook_->begun() > before) std::rethrow_exception(error);
    throw;
  }
  if (hook_->begun() > before && is_finalized(reducer_->get())) return end_reduction();
  std::string mistake = "the gradients were not reduced, because ";
  if (missed.empty()) {
    mistake += "the module was loaded or cast between the forward and the backward pass";
  } else if (missed.size() == trained(reducer_->managed()).size()) {
    mistake += "the loss depends on no parameter of the module that RobustDataParallel was given";
  } else {
    mistake += concat("the loss does not depend on ", missed.front(),
                      ": freeze it, or set find_unused_parameters");
  }
  communicator_->abort(mistake);  // The exchange may be open, and the other ranks wait for it.
  throw InvalidArgument(mistake);
}

/// Makes the calls that follow a reduction on all ranks, which have just been there.
void RobustDataParallel::end_reduction() {
  if (is_capturing(device_)) return;
  reducer_->agree_on_order();
  buffers_->exchange(tensors_.buffers);
}

ReplicaState RobustDataParallel::state() {
  return {*hook_,      *reducer_,       *communicator_, tensors_.parameters,
          *precision_, needs_previous_, has_momentum_};
}

void RobustDataParallel::save(::torch::serialize::OutputArchive& archive) {
  if (refresh_) refresh_(tensors_);
  const std::string health = monitor_->state();
  write_state(archive, state(), steps(), health);
}

void RobustDataParallel::save_checkpoint(
    const std::filesystem::path& path,
    const std::function<void(const std::filesystem::path&)>& write) {
  if (refresh_) refresh_(tensors_);
  monitor_->before_save(/*is_certain=*/true);
  health::NewCheckpoint checkpoint(monitor_->monitor().reporter(), path, steps());
  write(health::NewCheckpoint::unfinished(path));
  checkpoint.finish();
}

void RobustDataParallel::allow_damage(const std::function<void()>& work) {
  monitor_->monitor().allow_damage(steps());
  const auto at_end = c10::make_scope_exit([this] { monitor_->monitor().end_allowance(steps()); });
  work();
}

void RobustDataParallel::add_copy(const NamedTensors& parameters) {
  monitor_->add_copy(parameters);
}

void RobustDataParallel::load(::torch::serialize::InputArchive& archive) {
  const SavedState saved = read_state(archive, state());
  const health::Json health = LoopMonitor::parse_state(saved.health);
  load_state(saved, state());
  buffers_->assume_agreed(tensors_.buffers);
  monitor_->load(saved.steps, health);
  for (const health::Notice& notice : saved.notices) monitor_->monitor().reporter().tell(notice);
}

bool RobustDataParallel::check_model(std::chrono::milliseconds timeout) {
  if (refresh_) refresh_(tensors_);
  return monitor_->check_model(timeout);
}

void RobustDataParallel::poll() { monitor_->poll(); }
void RobustDataParallel::release(int rank) { monitor_->release(rank); }
std::int64_t RobustDataParallel::steps() const { return monitor_->steps(); }
std::vector<health::RankRecord> RobustDataParallel::suspects() { return monitor_->suspects(); }
std::vector<health::RankRecord> RobustDataParallel::ranks() { return monitor_->ranks(); }

std::map<std::string, double> RobustDataParallel::metrics() const {
  const health::Metrics all = monitor_->monitor().reporter().metrics();
  return {all.begin(), all.end()};
}

const std::vector<OperatorVerdict>& RobustDataParallel::verdicts() const {
  return monitor_->checks().verdicts();
}

const std::vector<WrongCollective>& RobustDataParallel::wrong_collectives() const {
  return monitor_->wrong_collectives();
}

VerifiedOperators RobustDataParallel::verified() const {
  const Verifier* const verifier = monitor_->checks().verifier();
  return verifier != nullptr ? verifier->operators() : VerifiedOperators();
}

VerifiedCollectives RobustDataParallel::verified_collectives() const {
  const Verifier* const verifier = monitor_->checks().verifier();
  return verifier != nullptr ? verifier->collectives() : VerifiedCollectives();
}

std::optional<std::int64_t> RobustDataParallel::last_clean_step() const {
  const std::optional<health::Moment> clean = monitor_->monitor().record().clean();
  return clean ? std::optional(clean->step) : std::nullopt;
}

}  // namespace byzccl::torch
