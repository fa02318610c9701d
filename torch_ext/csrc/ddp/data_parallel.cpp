// SPDX-License-Identifier: MIT
#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <charconv>
#include <cstddef>
#include <cstdlib>
#include <cstring>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>

#include "torch_ext/csrc/byzccl_data_parallel.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/rendezvous/job_group.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

/// The first bucket is small, so that its exchange starts early.
constexpr std::int64_t kFirstBucketBytes = c10d::kDefaultFirstBucketBytes;
/// The size up to which the initial broadcast coalesces tensors.
constexpr std::size_t kBroadcastBytes = std::size_t{250} << 20;

/// A program that replaces the rule of against() gets that rule as it is defined.
bool widens(const DataParallelOptions& options, const Communicator& communicator) {
  const int voters = communicator.size() / communicator.options().ranks_per_voter;
  return options.widens && options.rule == rule_against(Threat::kFaults, voters);
}

NamedTensors trained(const NamedTensors& parameters) {
  NamedTensors those;
  for (const auto& parameter : parameters) {
    if (parameter.second.requires_grad()) those.push_back(parameter);
  }
  BYZCCL_CHECK(!those.empty(), "the module has no parameter that requires a gradient");
  return those;
}

std::vector<at::Tensor> tensors_of(const NamedTensors& named) {
  std::vector<at::Tensor> tensors;
  for (const auto& [name, tensor] : named) tensors.push_back(tensor);
  return tensors;
}

/// Runs collectives of the process group. Their errors come from torch and blame no rank.
template <class Collectives>
void over_the_group(const Collectives& collectives) {
  try {
    collectives();
  } catch (const std::exception& error) {
    throw TransportError(concat("the replicas could not begin alike: ", message_of(error)));
  }
}

void take_over_rank_0(const NamedTensors& parameters, std::vector<at::Tensor> buffers,
                      const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  c10d::verify_params_across_processes(group, tensors_of(parameters), std::nullopt);
  std::vector<at::Tensor> all = std::move(buffers);
  for (const auto& [name, parameter] : parameters) all.push_back(parameter.detach());
  over_the_group([&] { c10d::broadcast_coalesced(group, all, kBroadcastBytes); });
}

std::shared_ptr<Communicator> communicator_for(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                               const DataParallelOptions& options,
                                               at::Device device) {
  if (options.survive) {
    check_surviving_call(options.rule);
    if (options.find_unused_parameters) check({}, {.survives = true, .declared = {"finds_unused"}});
  }
  const std::shared_ptr communicator = make_communicator(group, options.communicator, device);
  if (options.survive) survive(communicator, group);
  return communicator;
}

std::unique_ptr<c10d::Reducer> make_reducer(const std::vector<at::Tensor>& parameters,
                                            const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                            const DataParallelOptions& options) {
  const std::vector<bool> sparse(parameters.size(), false);
  const std::int64_t first = std::min(kFirstBucketBytes, options.bucket_bytes);
  auto [buckets, limits] = c10d::compute_bucket_assignment_by_size(
      parameters, {static_cast<std::size_t>(first), static_cast<std::size_t>(options.bucket_bytes)},
      sparse);
  // Gradients become ready from the last layer to the first.
  std::reverse(buckets.begin(), buckets.end());
  return std::make_unique<c10d::Reducer>(parameters, std::move(buckets), group, sparse,
                                         options.bucket_bytes, options.find_unused_parameters,
                                         /*gradient_as_bucket_view=*/false,
                                         std::unordered_map<std::size_t, std::string>{}, first,
                                         /*skip_all_reduce_unused_params=*/false,
                                         /*use_python_reducer=*/false, std::vector<std::int64_t>{});
}

/// A Reducer normally agrees on its bucket order with all ranks after the first step, where it
/// would wait for lost ranks. This one agrees immediately, assuming that gradients become ready
/// from the last layer to the first.
std::unique_ptr<c10d::Reducer> make_surviving_reducer(
    std::vector<at::Tensor> parameters, const c10::intrusive_ptr<c10d::ProcessGroup>& group,
    const DataParallelOptions& options) {
  std::reverse(parameters.begin(), parameters.end());
  auto reducer = make_reducer(parameters, group, options);
  reducer->push_rebuilt_params_for_all_indices();
  over_the_group([&] { reducer->rebuild_buckets(); });
  return reducer;
}

std::unique_ptr<c10d::Reducer> begin_replica(const NamedTensors& parameters,
                                             std::vector<at::Tensor> buffers,
                                             const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                             const DataParallelOptions& options) {
  if (options.init_sync) take_over_rank_0(parameters, std::move(buffers), group);
  const std::vector<at::Tensor> tensors = tensors_of(trained(parameters));
  return options.survive ? make_surviving_reducer(tensors, group, options)
                         : make_reducer(tensors, group, options);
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
  if (const char* const size = std::getenv("LOCAL_WORLD_SIZE")) {
    std::from_chars(size, size + std::strlen(size), cluster.ranks_per_node);
  }
  return cluster;
}

RobustDataParallel::RobustDataParallel(const NamedTensors& parameters,
                                       std::vector<at::Tensor> buffers,
                                       const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                       DataParallelOptions options)
    : find_unused_parameters_(options.find_unused_parameters),
      warns_(options.enforce && group->getRank() == 0),
      // The communicator is created first, because it identifies a rank that does not arrive.
      communicator_(communicator_for(group, options, trained(parameters).front().second.device())),
      reducer_(begin_replica(parameters, std::move(buffers), group, options)),
      hook_(std::make_shared<ReducerHook>(
          *reducer_, communicator_,
          ReducerHookOptions{.rule = options.rule,
                             .weight_cap = options.weight_cap,
                             .momentum = options.momentum,
                             .parameters = trained(parameters),
                             .tamper = std::move(options.tamper),
                             .compress = options.compress,
                             .enforce = options.enforce,
                             .lowers_f = options.lowers_f,
                             .widens = widens(options, *communicator_),
                             .history = history_for(options),
                             .checks_result = options.checks_result,
                             .discards_non_finite = options.discards_non_finite})),
      device_(trained(parameters).front().second.device()) {
  attach(hook_, *reducer_);
  const std::vector<at::Tensor> tensors = tensors_of(trained(parameters));
  for (const at::Tensor& tensor : tensors) elements_ += tensor.numel();
  dtype_ = c10::getDtypeNames(options.compress.value_or(tensors.front().scalar_type())).first;
  if (!options.verify) return;
  if (options.enforce && widens(options, *communicator_))
    most_left_out_ = options.rule.f.value_or(0);
  verifier_ = std::make_unique<Verifier>(*options.verify);
  verifier_->connect(next_store(group, group->getStore(), "byzccl/verify"), group->getRank(),
                     group->getSize());
  verifier_->begin_step(0);
}

void RobustDataParallel::backward(const at::Tensor& loss) {
  reducer_->rebuild_buckets();  // happens once, in the gradient order of the first backward pass
  reducer_->prepare_for_backward(find_unused_parameters_ ? std::vector<at::Tensor>{loss}
                                                         : std::vector<at::Tensor>{});
  const std::int64_t before = hook_->begun();
  try {
    loss.backward();
  } catch (const std::exception&) {  // torch keeps the error's message, but not its type
    const std::exception_ptr error = hook_->error();
    if (error && hook_->begun() > before) std::rethrow_exception(error);
    throw;
  }
  if (warns_) warn_if_altered();
  report_failed_check();
  if (verifier_ && !is_capturing(device_)) next_verified_step();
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
  const std::string reason =
      "the all-reduce of the gradients has failed its check: " + check.reason();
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
      "step ", step, ": ", reason,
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
  const VerifierResults results = verifier_->collect(step, gone);
  if (speaks && !results.problem.empty()) warn("a check was missed, because " + results.problem);
  for (const OperatorVerdict& verdict : results.verdicts) {
    verdicts_.push_back(verdict);
    const bool is_left_out = verdict.outcome == "device" && leave_out(verdict.rank);
    if (!speaks) continue;
    warn(concat("step ", step, ": the verdict on rank ", verdict.rank, " is \"", verdict.outcome,
                "\": ", verdict.reason, is_left_out ? "; its gradient no longer counts" : ""));
  }
  for (const WrongCollective& wrong : results.collectives) {
    wrong_collectives_.push_back(wrong);
    if (!speaks || ++verifier_findings_ > 2) continue;
    warn(concat("step ", wrong.step, ": ", wrong.reason,
                ". Run `byzccl doctor --selftest` on these hosts, and restart from a checkpoint "
                "that is older than the last check without an error"));
  }
  verifier_->begin_step(step + 1);
}

bool RobustDataParallel::leave_out(int rank) {
  const int voter = rank / communicator_->options().ranks_per_voter;
  if (std::ranges::binary_search(left_out_, voter)) return true;
  if (std::ssize(left_out_) >= most_left_out_) return false;
  left_out_.insert(std::ranges::lower_bound(left_out_, voter), voter);
  hook_->ignore(left_out_);
  return true;
}

void RobustDataParallel::warn_if_altered() {
  const std::vector<std::int64_t> altered = hook_->counts_so_far().altered;
  const auto first = std::ranges::find_if(altered, [](std::int64_t steps) { return steps > 0; });
  if (first == altered.end()) return;
  warns_ = false;
  const CommunicatorOptions& options = communicator_->options();
  warn(concat("the gradient of ", options.ranks_per_voter > 1 ? "voter " : "rank ",
              first - altered.begin(),
              " was altered as an outlier; hook().counts() has further cases"));
}

void RobustDataParallel::warn(const std::string& text) const {
  const CommunicatorOptions& options = communicator_->options();
  if (options.warn) return options.warn(text);
  TORCH_WARN("byzccl: ", text);
}

}  // namespace byzccl::torch
