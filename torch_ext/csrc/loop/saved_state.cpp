// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/saved_state.hpp"

#include <ATen/ATen.h>
#include <torch/serialize/input-archive.h>
#include <torch/serialize/output-archive.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/subgroups.hpp>
#include <cmath>
#include <cstddef>
#include <limits>
#include <map>
#include <set>
#include <utility>

#include "csrc/base/job_ranks.hpp"
#include "csrc/health/state_limits.hpp"
#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/loop/module_reducer.hpp"

namespace byzccl::torch {
namespace {

using health::Json;

constexpr std::int64_t kStateVersion = 1;
constexpr std::int64_t kMostCalls = std::int64_t{1} << 53;  ///< as CommunicatorOptions::first_step
constexpr const char* kStateKey = "byzccl_state";           ///< a JSON object
constexpr const char* kLossScaleKey = "loss_scale";         ///< in that object, under float16
constexpr const char* kHealthKey = "byzccl_health";
/// These are lists of tensors, whose parameters the JSON object names under the same keys.
constexpr const char* kOutputsKey = "byzccl_previous_outputs";
constexpr const char* kMomentumKey = "byzccl_momentum";

/// Whose counts and momentum a replica has.
struct StateOwner {
  explicit StateOwner(const Communicator& communicator)
      : layout(subgroups_of(communicator.options(), communicator.size())),
        subgroup(layout.subgroup_of(communicator.rank() / communicator.options().ranks_per_voter)),
        job_rank(JobRanks(communicator.options().job_ranks).of(communicator.rank())) {}

  SubgroupLayout layout;
  int subgroup;
  int job_rank;
};

std::map<std::string, at::Tensor> real_parameters(const NamedTensors& parameters) {
  std::map<std::string, at::Tensor> all;
  for (const auto& [name, parameter] : parameters) {
    if (parameter.defined()) all.emplace(name, as_real(parameter.detach()));
  }
  return all;
}

/// The hook's tensors have their elements in the order of the parameter's memory, which differs for
/// channels_last. Returns the view of one that is indexed like the parameter.
at::Tensor indexed_like(const at::Tensor& of_hook, const at::Tensor& parameter) {
  if (!parameter.is_non_overlapping_and_dense()) return of_hook;
  return of_hook.as_strided(parameter.sizes(), parameter.strides());
}

/// Returns the names.
Json write_tensors(::torch::serialize::OutputArchive& archive, const char* key,
                   const NamedTensors& tensors, const NamedTensors& parameters) {
  const std::map<std::string, at::Tensor> real = real_parameters(parameters);
  Json names = Json::array();
  c10::List<at::Tensor> values;
  for (const auto& [name, tensor] : tensors) {
    names.push_back(name);
    values.push_back(indexed_like(tensor.contiguous(), real.at(name)).cpu().contiguous());
  }
  archive.write(key, c10::IValue(std::move(values)));
  return names;
}

Json budget_as_json(StepBudget::History budget, bool has_lost_ranks) {
  // After a loss, the budget numbers the ranks that are left, unlike the job that loads it.
  if (has_lost_ranks) {
    budget.exceeded.clear();
    budget.outliers.peaks.clear();
    budget.outliers.leads.clear();
    budget.outliers.tails.clear();
  }
  return {{"typical_reach", budget.typical_reach},
          {"exceeded", budget.exceeded},
          {"squared_norm", budget.squared_norm},
          {"peaks", budget.outliers.peaks},
          {"leads", budget.outliers.leads},
          {"steps", budget.outliers.steps},
          {"pull", budget.outliers.pull},
          {"tails", budget.outliers.tails},
          {"version", budget.version}};
}

template <class Integer = std::int64_t>
Integer count_in(const Json& value, const char* name) {
  constexpr Integer kMost = std::numeric_limits<Integer>::max() / 2;  // It must be able to grow.
  BYZCCL_CHECK(value.is_number_unsigned() && std::cmp_less_equal(value.get<std::uint64_t>(), kMost),
               "byzccl's state in the archive is malformed: \"", name, "\" must be from 0 to ",
               kMost);
  return value.get<Integer>();
}

template <class Integer = std::int64_t>
Integer count_at(const Json& object, const char* key) {
  return count_in<Integer>(object.at(key), key);
}

template <class Integer = std::int64_t>
std::vector<Integer> counts_at(const Json& object, const char* key) {
  std::vector<Integer> counts;
  for (const Json& each : object.at(key).get_ref<const Json::array_t&>())
    counts.push_back(count_in<Integer>(each, key));
  return counts;
}

StepCounts no_counts(const StateOwner& owner) {
  const std::vector<std::int64_t> zeros(owner.layout.size_of(owner.subgroup));
  return {.excluded = zeros, .broken = zeros, .altered = zeros};
}

StepCounts read_counts(const Json& counts) {
  return {.steps = count_at(counts, "steps"),
          .excluded = counts_at(counts, "excluded"),
          .broken = counts_at(counts, "broken"),
          .altered = counts_at(counts, "altered"),
          .unguarded = count_at(counts, "unguarded"),
          .wrong_sums = count_at(counts, "wrong_sums"),
          .discarded_sums = count_at(counts, "discarded_sums")};
}

StepBudget::History read_budget(const Json& saved) {
  StepBudget::History budget{saved.at("typical_reach").get<std::vector<double>>(),
                             counts_at<int>(saved, "exceeded"),
                             saved.at("squared_norm").get<double>(),
                             {.peaks = counts_at<int>(saved, "peaks")},
                             saved.contains("version") ? count_at<int>(saved, "version") : 1};
  if (budget.version > 1) {
    budget.outliers.leads = counts_at<int>(saved, "leads");
    budget.outliers.steps = count_at<int>(saved, "steps");
    budget.outliers.pull = saved.at("pull").get<double>();
    budget.outliers.tails = counts_at<int>(saved, "tails");
  }
  StepBudget().load(budget);
  return budget;
}

std::optional<LoopPrecision::LossScale> read_loss_scale(const Json& state) {
  if (!state.contains(kLossScaleKey)) return std::nullopt;
  constexpr std::int64_t kMost = LoopPrecision::LossScale::kMostExponent;
  const Json& saved = state.at(kLossScaleKey);
  const Json& exponent = saved.at("exponent");
  BYZCCL_CHECK(exponent.is_number_integer() && std::abs(exponent.get<double>()) <= kMost,
               "byzccl's state in the archive is malformed: \"exponent\" must be from ", -kMost,
               " to ", kMost);
  return LoopPrecision::LossScale{exponent.get<std::int64_t>(), count_at(saved, "updates")};
}

NamedTensors read_tensors(::torch::serialize::InputArchive& archive, const Json& state,
                          const char* key) {
  const auto names = state.at(key).get<std::vector<std::string>>();
  c10::IValue list;
  BYZCCL_CHECK(archive.try_read(key, list) && list.isTensorList() &&
                   list.toTensorList().size() == names.size(),
               "byzccl's state in the archive is malformed: ", key, " must be a list of ",
               names.size(), " tensors");
  // An archive stores a repeated tensor once, but each would be copied.
  BYZCCL_CHECK(std::set(names.begin(), names.end()).size() == names.size(),
               "byzccl's state in the archive is malformed: ", key, " repeats a name");
  NamedTensors tensors;
  for (const at::Tensor& tensor : list.toTensorVector()) {
    BYZCCL_CHECK(tensor.defined() && tensor.layout() == at::kStrided && !tensor.is_meta() &&
                     tensor.is_floating_point(),
                 "byzccl's state in the archive is malformed: ", key,
                 " must have dense floating-point tensors");
    tensors.emplace_back(names[tensors.size()], tensor.detach());
  }
  return tensors;
}

/// Returns the tensors as the hook takes them.
/// @throws InvalidArgument for one without a parameter of its name and shape
NamedTensors fitted_to(const NamedTensors& parameters, NamedTensors tensors) {
  const std::map<std::string, at::Tensor> real = real_parameters(parameters);
  for (auto& [name, tensor] : tensors) {
    BYZCCL_CHECK(real.contains(name) && real.at(name).sizes() == tensor.sizes(),
                 "state of a parameter ", name, " ", tensor.sizes(), ": the model has none");
    at::Tensor of_hook = at::empty(tensor.sizes(), tensor.options());
    indexed_like(of_hook, real.at(name)).copy_(tensor);
    tensor = std::move(of_hook);
  }
  return tensors;
}

std::string text_in(::torch::serialize::InputArchive& archive, const char* key, std::size_t most) {
  c10::IValue text;
  BYZCCL_CHECK(archive.try_read(key, text) && text.isString(),
               "byzccl's state in the archive is malformed: ", key, " must be a text");
  BYZCCL_CHECK(text.toStringRef().size() <= most,
               "byzccl's state in the archive is malformed: ", key, " has more than ", most,
               " bytes");
  return text.toStringRef();
}

/// Checks all that does not depend on the replica.
SavedState read_whole(::torch::serialize::InputArchive& archive, const Json& state) {
  const std::int64_t version = count_at(state, "version");
  BYZCCL_CHECK(version == kStateVersion, "state of version ", version, ", expected ",
               kStateVersion);
  SavedState saved{.steps = count_at(state, "steps"),
                   .health = text_in(archive, kHealthKey, health::kMostRecordSize),
                   .counts = read_counts(state.at("counts")),
                   .previous_outputs = read_tensors(archive, state, kOutputsKey),
                   .momentum = read_tensors(archive, state, kMomentumKey),
                   .budget = read_budget(state.at("budget")),
                   .history = state.at("history").get<std::vector<double>>(),
                   .buckets = state.at("buckets").get<ModuleReducer::Order>(),
                   .next_call = count_at(state, "next_call"),
                   .loss_scale = read_loss_scale(state)};
  BYZCCL_CHECK(saved.next_call < kMostCalls,
               "byzccl's state in the archive is malformed: \"next_call\" is too large");
  HistoryFilter(0).load(saved.history);
  return saved;
}

/// Keeps what applies to the replica.
SavedState for_replica(SavedState saved, const Json& state, const ReplicaState& replica) {
  const StateOwner owner(replica.communicator);
  StepCounts fresh = no_counts(owner);
  fresh.steps = saved.counts.steps;
  // A job resumes on fewer ranks once a bad host has been removed. The numbers of the ranks then
  // mean other devices, so only what belongs to the whole job is kept.
  if (const std::int64_t voters = count_at(state, "voters"); voters != owner.layout.voters) {
    const Json sizes{{"saved", voters}, {"size", owner.layout.voters}};
    return {.steps = saved.steps,
            .health = saved.health,
            .notices = {{.code = "state-resized", .values = sizes}},
            .counts = fresh,
            .loss_scale = saved.loss_scale};
  }
  if (count_at(state, "subgroup") != owner.subgroup) saved.counts = fresh;
  for (const auto* counts : {&saved.counts.excluded, &saved.counts.broken, &saved.counts.altered}) {
    BYZCCL_CHECK(counts->size() == fresh.excluded.size(), "state of ", counts->size(),
                 " ranks, the group has ", fresh.excluded.size());
  }
  if (count_at(state, "bucket_bytes") != replica.reducer.bucket_bytes()) saved.buckets.clear();
  try {
    saved.previous_outputs = fitted_to(replica.parameters, std::move(saved.previous_outputs));
  } catch (const InvalidArgument&) {
    if (replica.needs_previous) throw;
    saved.previous_outputs = {};
  }
  saved.momentum = replica.has_momentum ? fitted_to(replica.parameters, std::move(saved.momentum))
                                        : NamedTensors();
  const Json& momentum_of = state.at("momentum_of");
  if (replica.has_momentum && momentum_of != owner.job_rank) {
    saved.momentum.clear();
    saved.notices.push_back(
        {.code = "momentum-absent", .values = {{"rank", owner.job_rank}}, .is_local = true});
  }
  return saved;
}

}  // namespace

void write_state(::torch::serialize::OutputArchive& archive, const ReplicaState& replica,
                 std::int64_t steps, const std::string& health) {
  ReducerHook& hook = replica.hook;
  const StateOwner owner(replica.communicator);
  const StepCounts counts = hook.counts();  // It waits for replays, which write the other parts.
  const std::shared_ptr<HistoryFilter> history = hook.history();
  Json state{
      {"version", kStateVersion},
      {"steps", steps},
      {"voters", owner.layout.voters},
      {"subgroup", owner.subgroup},
      {"counts",
       {{"steps", counts.steps},
        {"excluded", counts.excluded},
        {"broken", counts.broken},
        {"altered", counts.altered},
        {"unguarded", counts.unguarded},
        {"wrong_sums", counts.wrong_sums},
        {"discarded_sums", counts.discarded_sums}}},
      {"budget", budget_as_json(hook.budget().history(), !replica.communicator.lost().empty())},
      {"history", history ? history->state() : std::vector<double>()},
      {"bucket_bytes", replica.reducer.bucket_bytes()},
      {"buckets", replica.reducer.bucket_order()},
      {"next_call", replica.reducer.next_call()},
      {"momentum_of", replica.has_momentum ? Json(owner.job_rank) : Json()},
      {kOutputsKey,
       write_tensors(archive, kOutputsKey, hook.previous_outputs(), replica.parameters)},
      {kMomentumKey, write_tensors(archive, kMomentumKey, hook.momentum(), replica.parameters)}};
  if (const auto scale = replica.precision.saved())
    state[kLossScaleKey] = {{"exponent", scale->exponent}, {"updates", scale->updates}};
  archive.write(kStateKey, c10::IValue(health::json_text(state)));
  archive.write(kHealthKey, c10::IValue(health));
}

SavedState read_state(::torch::serialize::InputArchive& archive, const ReplicaState& replica) {
  if (c10::IValue unused; !archive.try_read(kStateKey, unused)) {
    const Json values{{"checkpoint", "the archive"}, {"place", ""}};
    return {.notices = {{.code = "state-absent", .values = values}},
            .counts = no_counts(StateOwner(replica.communicator))};
  }
  const at::NoGradGuard no_grad;
  const Json state = health::parse_json(text_in(archive, kStateKey, health::kMostStateSize));
  try {
    return for_replica(read_whole(archive, state), state, replica);
  } catch (const Json::exception& error) {
    throw InvalidArgument(concat("byzccl's state in the archive is malformed: ", error.what()));
  }
}

void load_state(const SavedState& saved, const ReplicaState& replica) {
  replica.hook.load(saved.counts, saved.previous_outputs, saved.momentum);
  replica.hook.budget().load(saved.budget);
  if (const auto history = replica.hook.history()) history->load(saved.history);
  replica.reducer.resume(saved.buckets, saved.next_call);
  replica.precision.load(saved.loss_scale);
}

}  // namespace byzccl::torch
