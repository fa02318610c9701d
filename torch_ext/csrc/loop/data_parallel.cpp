// SPDX-License-Identifier: MIT
#include <ATen/ATen.h>

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <charconv>
#include <cstddef>
#include <optional>
#include <string>
#include <utility>

#include "csrc/environment.hpp"
#include "torch_ext/csrc/byzccl_data_parallel.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/ddp/non_finite_gradients.hpp"
#include "torch_ext/csrc/loop/backward_passes.hpp"
#include "torch_ext/csrc/loop/equal_checksums.hpp"
#include "torch_ext/csrc/loop/module_buffers.hpp"
#include "torch_ext/csrc/loop/module_reducer.hpp"
#include "torch_ext/csrc/loop/saved_state.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"
#include "torch_ext/csrc/replicas/model_check.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch {
namespace {

JobRanks job_ranks_of(const Communicator& communicator) {
  return JobRanks(communicator.options().job_ranks);
}

constexpr const char* kBypassed =
    "the parameters were updated after a loss.backward() whose gradients were never reduced. Call "
    "replica.backward(loss) for the last pass before each optimizer.step(), or set may_differ if "
    "the replicas differ by design";

const char* code_of(const CheckedResult& check) {
  if (!check.discarded) return "[wrong-sum-kept] ";
  return check.is_wrong() ? "[sum-discarded] " : "[non-finite-discarded] ";
}

const char* code_of(const OperatorVerdict& verdict) {
  if (verdict.outcome == "device") return "[faulty-device] ";
  if (verdict.outcome == "transient") return "[transient-error] ";
  return verdict.outcome == "software" ? "[software-error] " : "[inconclusive-check] ";
}

/// A program that replaces the rule of against() gets that rule as it is defined.
bool widens(const DataParallelOptions& options, const Communicator& communicator) {
  const int voters = communicator.size() / communicator.options().ranks_per_voter;
  return options.widens && options.rule == rule_against(Threat::kFaults, voters);
}

bool isolates(const DataParallelOptions& options, const Communicator& communicator) {
  return options.isolates_non_finite &&
         (widens(options, communicator) || is_rule_against_attackers(options.rule));
}

std::shared_ptr<Communicator> communicator_for(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                               const DataParallelOptions& options,
                                               at::Device device) {
  if (options.survive) {
    check_surviving_call(options.rule);
    if (options.find_unused_parameters) check({}, {.survives = true, .declared = {"finds_unused"}});
  }
  CommunicatorOptions seeded = options.communicator;
  if (options.history.value_or(false) && seeded.algorithm == Algorithm::kSketched &&
      !seeded.sketch_seed) {
    seeded.sketch_seed = options.history_seed;
  }
  const std::shared_ptr communicator = make_communicator(group, seeded, device);
  resolve(communicator->options(), {communicator->size()}, {.declared = {"is_cpp_wrapper"}});
  if (options.survive) survive(communicator, group);
  return communicator;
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

}  // namespace

Cluster cluster_of(const NamedTensors& parameters,
                   const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  Cluster cluster{.ranks = group->getSize(),
                  .has_gpus = trained(parameters).front().second.is_cuda()};
  const std::string size = environment_variable("LOCAL_WORLD_SIZE");
  std::from_chars(size.data(), size.data() + size.size(), cluster.ranks_per_node);
  return cluster;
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
    : find_unused_parameters_(options.find_unused_parameters),
      warns_(options.enforce && group->getRank() == 0),
      // The communicator is created first, because it identifies a rank that does not arrive.
      communicator_(
          communicator_for(group, options, trained(tensors.parameters).front().second.device())),
      tensors_(std::move(tensors)),
      refresh_(std::move(refresh)),
      reducer_(std::make_unique<ModuleReducer>(tensors_.parameters, tensors_.buffers, group,
                                               *communicator_, options)),
      buffers_(std::make_unique<ModuleBuffers>(tensors_.buffers, group, communicator_, options)),
      hook_(std::make_shared<ReducerHook>(
          reducer_->get(), communicator_,
          ReducerHookOptions{.rule = options.rule,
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
      needs_previous_(row_of(options.rule.kind).needs_previous),
      has_momentum_(options.momentum > 0),
      device_(communicator_->device()),
      compress_(options.compress),
      passes_(std::make_unique<BackwardPasses>([this] { warn_of_bypass(); })),
      update_guard_(std::make_unique<UpdateGuard>()),
      enforce_(options.enforce),
      needs_guard_(!options.discards_non_finite) {
  BYZCCL_CHECK(!options.ceiling || hook_->history() || widens(options, *communicator_),
               "ceiling needs the history filter, or the recipe against faults with its own rule");
  const int voters = communicator_->size() / communicator_->options().ranks_per_voter;
  most_above_ceiling_ = std::max(1, static_cast<int>(options.rule.f.value_or((voters - 1) / 2)));
  attach_hooks();
  if (!options.verify) return;
  if (options.enforce && widens(options, *communicator_))
    most_left_out_ = options.rule.f.value_or(0);
  verifier_ = std::make_unique<Verifier>(*options.verify);
  verifier_->connect(next_store(group, group->getStore(), "byzccl/verify"), group->getRank(),
                     group->getSize(), communicator_->options().job_ranks);
  model_check_ = std::make_unique<replicas::ModelCheck>(options.communicator.parts,
                                                        job_ranks_of(*communicator_));
  is_verified_ = verifier_->begin_step(0);
}

/// No later pass can report a local update in the last step. If the step before had one too, that
/// has been judged.
RobustDataParallel::~RobustDataParallel() {
  try {
    if (!has_local_update_ && passes_->has_changed()) warn_of_bypass();
  } catch (...) {  // The device may have failed, and `warn` may throw.
  }
}

NamedTensors RobustDataParallel::numbered(std::vector<at::Tensor> buffers) {
  NamedTensors named;
  named.reserve(buffers.size());
  for (at::Tensor& each : buffers)
    named.emplace_back(concat("buffer ", named.size()), std::move(each));
  return named;
}

void RobustDataParallel::attach_hooks() {
  attach(hook_, reducer_->get());
  const NamedTensors managed = reducer_->managed();
  passes_->observe(managed);
  elements_ = 0;
  for (const auto& [name, tensor] : managed) elements_ += tensor.numel();
  dtype_ = c10::getDtypeNames(compress_.value_or(managed.front().second.scalar_type())).first;
}

void RobustDataParallel::backward(const at::Tensor& loss) {
  reducer_
      ->agree_on_order();  // Only a first step that failed or was captured has left that undone.
  check_local_update();
  follow_module();
  const bool captures = is_capturing(device_);
  if (captures) buffers_->check_capture();
  if (!captures) warn_of_lasting_non_finite();
  reduce(loss);
  if (const auto obstacle = buffers_->take_obstacle(); obstacle && is_lowest_rank()) {
    warn(concat("[buffers-not-shared] each rank keeps its own buffers, because ", *obstacle,
                ". Set robust_buffers to false to accept that"));
  }
  if (is_verified_ && !captures) inspect_model();
  warn_if_not_guarded();
  is_captured_ |= captures;
  if (warns_) warn_if_altered();
  if (most_above_ceiling_) warn_if_above_ceiling();
  report_failed_check();
  if (verifier_ && !captures) next_verified_step();
}

std::int64_t RobustDataParallel::guard_update() {
  was_guarded_ = true;
  needs_guard_ = false;
  std::vector<at::Tensor> gradients;
  gradients.reserve(tensors_.parameters.size());
  for (const auto& [name, parameter] : tensors_.parameters) gradients.push_back(parameter.grad());
  const std::int64_t unreadable = update_guard_->apply(gradients, {.enforce = enforce_});
  if (unreadable > 0 && !std::exchange(has_warned_of_unguarded_, true))
    warn(concat("[update-not-guarded] byzccl cannot read ", unreadable, " of the gradients"));
  const std::int64_t count = update_guard_->counts().non_finite;
  if (count >= next_update_warning_) {
    next_update_warning_ = 10 * count;
    warn(concat("[non-finite-update] a gradient on rank ",
                job_ranks_of(*communicator_).of(communicator_->rank()),
                " was not finite just before the optimizer's step (such updates so far: ", count,
                enforce_ ? "). It was replaced by zeros" : "). It was kept, as enforce is false"));
  }
  return count;
}

void RobustDataParallel::follow_module() {
  if (refresh_) refresh_(tensors_);
  try {
    if (!reducer_->is_outdated(tensors_.parameters)) return;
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
  if (!std::exchange(has_warned_of_bypass_, true)) warn(concat("[reduction-bypassed] ", kBypassed));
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
  return {*hook_, *reducer_, *communicator_, tensors_.parameters, needs_previous_, has_momentum_};
}

void RobustDataParallel::save(::torch::serialize::OutputArchive& archive) {
  write_state(archive, state(), steps(), /*health=*/"");
}

void RobustDataParallel::load(::torch::serialize::InputArchive& archive) {
  const SavedState saved = read_state(archive, state());
  load_state(saved, state());
  first_step_ = saved.steps - hook_->begun();
  buffers_->assume_agreed(tensors_.buffers);
  for (const health::Notice& notice : saved.notices) {
    if (notice.is_local || is_lowest_rank())
      warn(health::make_warning(notice.code, notice.values).text());
  }
}

void RobustDataParallel::inspect_model() {
  NamedTensors saved = tensors_.parameters;
  saved.insert(saved.end(), tensors_.buffers.begin(), tensors_.buffers.end());
  const bool has_seen_backward = verifier_->current().in_backward > 0;
  verifier_->pause(true);
  auto [text, details] = model_check_->report(reducer_->replicated(), saved, has_seen_backward);
  verifier_->attach_with_details(std::move(text), std::move(details));
  verifier_->pause(false);
}

std::optional<std::int64_t> RobustDataParallel::last_clean_step() const {
  return model_check_ ? model_check_->last_clean_step() : std::nullopt;
}

bool RobustDataParallel::is_lowest_rank() const {
  const std::vector<int> gone = lost();
  const int rank = communicator_->rank();
  return std::ranges::lower_bound(gone, rank) - gone.begin() == rank;
}

/// It warns when the count reaches a power of two, and regularly while the job is not learning.
void RobustDataParallel::report_failed_check() {
  constexpr int kWindow = 32;
  const StepCounts counts = hook_->counts_so_far();
  const CheckedResult& check = counts.last_failed_check;
  const std::int64_t step = counts.last_failed_step;
  const bool is_new = std::exchange(last_failed_step_, step) != step && step >= 0;
  recently_discarded_ = recently_discarded_ << 1 | (is_new && check.discarded ? 1 : 0);
  if (!is_new) return;
  // The counts also show a kept sum among several replays of a CUDA graph.
  if (model_check_ && (!check.discarded || counts.wrong_sums > counts.discarded_sums))
    model_check_->note_wrong_data(step);
  CheckedResult in_job = check;
  in_job.differing_ranks = job_ranks_of(*communicator_).of_each(check.differing_ranks);
  const std::string reason =
      "the all-reduce of the gradients has failed its check: " + in_job.reason();
  if (check.is_wrong()) {
    wrong_collectives_.push_back({step, "byzccl.all_reduce",
                                  concat("ranks 0-", communicator_->size() - 1), dtype_, elements_,
                                  check.differing_ranks, reason, !wrong_collectives_.empty()});
  }
  const bool is_stuck = 2 * std::popcount(recently_discarded_) > kWindow;
  const auto failed = static_cast<std::uint64_t>(++failed_steps_);
  const bool is_first_kept = !check.discarded && !std::exchange(has_kept_wrong_sum_, true);
  const bool is_due = std::has_single_bit(failed) || (is_stuck && failed % kWindow == 0);
  if (!(is_due || is_first_kept) || !is_lowest_rank()) return;
  warn(concat(
      code_of(check), "step ", step, ": ", reason,
      check.discarded ? ". All ranks use a gradient of zeros in this step"
                      : ". The optimizer gets this gradient, so do not trust later checkpoints",
      is_stuck ? ". Most steps are discarded, so the job is not learning" : "", ". So far, ",
      counts.wrong_sums, " sums were wrong and ", counts.discarded_sums, " were discarded",
      check.is_wrong() ? ". Run `byzccl doctor --selftest` on these hosts" : ""));
}

void RobustDataParallel::next_verified_step() {
  const std::vector<int> gone = lost();
  const bool speaks = is_lowest_rank();
  const std::int64_t step = hook_->begun() - 1;
  const VerifierResults results = verifier_->collect_with_details(
      step, gone, [this](std::int64_t, const auto& by_rank, const FetchDetails& fetch) {
        return model_check_->merge(by_rank, fetch);
      });
  for (const std::string& text : model_check_->judge(results)) {
    if (speaks) warn(text);
  }
  if (speaks && !results.problem.empty())
    warn("[check-missed] a check was missed, because " + results.problem);
  for (const OperatorVerdict& verdict : results.verdicts) {
    verdicts_.push_back(verdict);
    const bool is_left_out = verdict.outcome == "device" && leave_out(verdict.rank);
    if (!speaks) continue;
    warn(concat(code_of(verdict), "step ", step, ": the verdict on rank ",
                job_ranks_of(*communicator_).of(verdict.rank), " is \"", verdict.outcome,
                "\": ", verdict.reason, is_left_out ? "; its gradient no longer counts" : ""));
  }
  for (const WrongCollective& wrong : results.collectives) {
    wrong_collectives_.push_back(wrong);
    if (!speaks || ++verifier_findings_ > 2) continue;
    warn(concat("[wrong-collective] step ", wrong.step, ": ", wrong.reason,
                ". Run `byzccl doctor --selftest` on these hosts, and restart from a checkpoint "
                "that is older than the last check without an error"));
  }
  is_verified_ = verifier_->begin_step(step + 1);
}

bool RobustDataParallel::leave_out(int rank) {
  const int voter = rank / communicator_->options().ranks_per_voter;
  return hook_->exclude_faulty(voter, most_left_out_);
}

void RobustDataParallel::warn_if_altered() {
  const std::vector<std::int64_t> altered = hook_->counts_so_far().altered;
  const auto first = std::ranges::find_if(altered, [](std::int64_t steps) { return steps > 0; });
  if (first == altered.end()) return;
  warns_ = false;
  const auto voter = static_cast<int>(first - altered.begin());
  warn(concat("[outlier-gradient] the gradient of ",
              communicator_->options().ranks_per_voter > 1
                  ? concat("voter ", voter)
                  : concat("rank ", job_ranks_of(*communicator_).of(voter)),
              " was altered as an outlier; hook().counts() has further cases"));
}

void RobustDataParallel::warn_if_above_ceiling() {
  const auto count = std::ssize(hook_->counts_so_far().above_ceiling);
  if (count <= *most_above_ceiling_) return;
  most_above_ceiling_.reset();
  if (!is_lowest_rank()) return;
  warn(concat("[above-ceiling] ", count,
              communicator_->options().ranks_per_voter > 1 ? " voters" : " ranks",
              " have each sent a gradient above the ceiling for rare samples, which the rule does "
              "not accept. If your data have very rare samples with a large weight, restart with a "
              "higher one, as in options.ceiling = 1e6. Otherwise, look for corrupt batches"));
}

/// Each call of backward() ends an update, of which only guard_update() shows that it was applied.
void RobustDataParallel::warn_of_lasting_non_finite() {
  NonFiniteGradients& gradients = hook_->non_finite_gradients();
  const std::vector<at::Tensor> found = gradients.end_update(std::exchange(was_guarded_, false));
  if (found.empty() || !is_lowest_rank()) return;
  std::string names;
  for (const auto& [name, parameter] : tensors_.parameters) {
    if (parameter.is_same(found.front())) names = name;
  }
  if (found.size() > 1) names += concat(" and ", found.size() - 1, " more parameters");
  const char* action = "The rule fails closed, so the other gradients of its reduction are NaN too";
  if (gradients.mode() == NonFiniteGradients::Mode::kIsolate)
    action = "The other gradients are reduced without it";
  if (!enforce_) action = "The other gradients get their plain mean, as enforce is false";
  warn(concat("[lasting-non-finite] the gradient of ", names,
              " has not been finite in several updates in a row. ", action,
              ". If you do not train the parameter, freeze it, because nothing else clears its "
              "gradient. Otherwise, find the operation that gives NaN"));
}

/// The hook leaves its ordinary mode once all ranks know that a reduction has failed closed.
void RobustDataParallel::warn_if_not_guarded() {
  if (hook_->non_finite_gradients().mode() == NonFiniteGradients::Mode::kOff) return;
  if (!std::exchange(needs_guard_, false) || !is_lowest_rank()) return;
  warn(
      "[update-not-guarded] the gradient of an earlier step was not finite, and the loop has not "
      "called guard_update(). Unless it has skipped that update, the model is now not finite. Call "
      "replica.guard_update() just before optimizer.step()");
}

void RobustDataParallel::warn(const std::string& text) const {
  const CommunicatorOptions& options = communicator_->options();
  if (options.warn) return options.warn(text);
  TORCH_WARN("byzccl: ", text);
}

}  // namespace byzccl::torch
