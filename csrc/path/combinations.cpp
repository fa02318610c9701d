// SPDX-License-Identifier: MIT
#include "csrc/path/combinations.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>

#include "csrc/rule/registry.hpp"

namespace byzccl {
namespace {

struct Query {
  const Path& path;
  const Use& use;
  std::optional<Plan> plan = std::nullopt;  ///< It is set if the rule and the voters are known.
};

struct Feature {
  std::string_view name;  ///< in the manual, as Markdown
  bool (*test)(const Query& query) = nullptr;
  std::string (*value)(const Query& query) = nullptr;  ///< for messages
  std::string_view keyword = {};                       ///< in Use::declared

  bool is_used(const Query& query) const {
    return (test != nullptr && test(query)) || std::ranges::contains(query.use.declared, keyword);
  }
};

constexpr Feature declared(std::string_view keyword, std::string_view name) {
  return {.name = name, .keyword = keyword};
}

std::string rule_of(const Query& query) { return to_text(*query.use.rule); }
std::string operation_of(const Query& query) {
  return to_text(query.use.operation, query.use.root);
}
std::string integrity_of(const Query& query) { return std::string(to_text(query.path.integrity)); }

// clang-format off
// These features are options.
constexpr Feature kAnyPath{"any options",
    [](const Query&) { return true; }};
constexpr Feature kSketched{R"(`algorithm="sketched"`)",
    [](const Query& q) { return q.use.algorithm.value_or(q.path.algorithm) == Algorithm::kSketched; }};
constexpr Feature kIntegrity{"`integrity`",
    [](const Query& q) { return q.path.is_checked(); }, integrity_of};
constexpr Feature kAudited{R"(`integrity="audited"`)",
    [](const Query& q) { return q.path.integrity == Integrity::kAudited; }};
constexpr Feature kPlanned{"`planned`",
    [](const Query& q) { return q.path.planned; }};
constexpr Feature kUnplanned{"`planned=False`",
    [](const Query& q) { return !q.path.planned; }};
constexpr Feature kPlannedOnDevice{"`planned` on GPUs",
    [](const Query& q) { return q.path.planned && q.path.executor == ExecutorKind::kPlanned; }};
constexpr Feature kVoters{"`ranks_per_voter`",
    [](const Query& q) { return q.path.has_voters(); }};
constexpr Feature kParts{"`parts`",
    [](const Query& q) { return q.path.parts > 1; }};
constexpr Feature kSubgroups{"subgroups (more than 256 voters)",
    [](const Query& q) { return q.path.has_subgroups(); }, nullptr, "has_subgroups"};
constexpr Feature kUnplannedOnDevice{"`planned=False` on GPUs",
    [](const Query& q) { return q.use.is_on_device && !q.path.planned; }};
constexpr Feature kSurvive{"`survive`",
    [](const Query& q) { return q.use.survives; }};
// Only why_not_fused() reads its rows, because Fused::kAuto sends messages instead of refusing.
constexpr Feature kFused{R"(`fused="require"`)",
    [](const Query&) { return false; }};

// These belong to the rule.
constexpr Feature kCoordinateWise{"coordinate-wise rules, `bulyan`, `multi_bulyan`, `aksel`",
    [](const Query& q) {
      return q.plan && (q.plan->combiner != Combiner::kWeightedSum || q.plan->needs_centre);
    }, rule_of};
constexpr Feature kNeedsOwn{"`monna`",
    [](const Query& q) { return q.plan && q.plan->needs_own; }, rule_of};
constexpr Feature kNeedsPrevious{"`centered_clipping`",
    [](const Query& q) { return q.plan && q.plan->needs_previous; }, rule_of};
constexpr Feature kOtherThanMeans{"rules other than `clipped_mean`, `guarded_mean` and `mean`",
    [](const Query& q) {
      return q.plan && (q.plan->has_pre_aggregations() ||
                        !(q.plan->separable || q.use.rule->kind == Rule().kind));
    }, rule_of};
constexpr Feature kRegistered{"a registered rule",
    [](const Query& q) { return q.use.rule != nullptr && is_registered(q.use.rule->kind); }, rule_of};
constexpr Feature kWithoutF{"a rule without f",
    [](const Query& q) { return q.use.rule != nullptr && !q.use.rule->f; }, rule_of};

// These belong to a call.
constexpr Feature kReduce{"`reduce`",
    [](const Query& q) { return q.use.operation == Operation::kReduce; }};
constexpr Feature kOtherOperation{"`reduce`, `reduce_scatter`",
    [](const Query& q) { return q.use.operation != Operation::kAllReduce; }, operation_of};
constexpr Feature kNotEnforced{"`enforce=False`",
    [](const Query& q) { return !q.use.enforces; }};
constexpr Feature kHistory{"`history`",
    [](const Query& q) { return q.use.has_history; }, nullptr, "filters"};
constexpr Feature kNotAgainstFaults{"calls without the recipe against faults",
    [](const Query& q) {
      return q.use.keeps_f || q.use.algorithm.value_or(Algorithm::kSketched) != Algorithm::kSketched;
    }, nullptr, "lacks_recipe"};
constexpr Feature kPrevious{"`previous`",
    [](const Query& q) { return q.use.has_previous; }};
constexpr Feature kUnequalVotes{"unequal `weights`, absent ranks",
    [](const Query& q) { return q.use.has_unequal_votes; }};
constexpr Feature kAbstains{"`participating=False` without `weights`, except against faults",
    [](const Query& q) { return q.use.abstains_unannounced; }};
constexpr Feature kCapture{"a CUDA graph",
    [](const Query& q) { return q.use.is_captured; }};
constexpr Feature kNoSum{"a C++ transport without a sum",
    [](const Query& q) { return q.use.lacks_sum; }};

// These belong to a model and its training.
constexpr Feature kReplicaChecks{"replica checks over the same communicator",
    [](const Query& q) { return q.use.compares_replicas; }};
constexpr Feature kHostWork{"`probe_every`, `Replay`, `robust_buffers`, `check_replicas(every=)`, `tamper`, "
    "`measure_every`, a watch that acts",
    [](const Query& q) { return !q.use.host_work.empty(); },
    [](const Query& q) { return std::string(q.use.host_work); }};
// clang-format on

// The core cannot see these, so the wrappers declare them.
constexpr Feature kAsync = declared("is_async", "`async_op`");
constexpr Feature kProbes = declared("probes", "probes, `Replay`");
constexpr Feature kReplay = declared("replays", "`Replay`");
constexpr Feature kIgnores = declared("ignores_suspects", R"(the watch's `policy="ignore"`)");
constexpr Feature kActingWatch = declared("watch_acts", "a watch that ignores or raises");
constexpr Feature kUncheckedResult = declared("skips_result_check", R"(`integrity="none"`)");
constexpr Feature kExperts = declared("has_experts", "expert parallelism");
constexpr Feature kChecksRanks = declared("checks_ranks", "`robust_buffers`, `check_replicas`");
constexpr Feature kCppWrapper = declared("is_cpp_wrapper", "`RobustDataParallel`");
constexpr Feature kMesh = declared("has_mesh", "`mesh`");
constexpr Feature kTensorParallel = declared("is_tensor_parallel", "tensor parallelism");
constexpr Feature kShardedModel = declared("is_sharded", "FSDP2, HSDP, DeepSpeed, Megatron-Core");
constexpr Feature kReplicate = declared("uses_replicate", "`replicate()`");
constexpr Feature kOtherWrapper = declared("lacks_ddp", "any wrapper but DDP");
constexpr Feature kTorchft = declared("is_torchft", "torchft");
constexpr Feature kOwnVote = declared("sets_vote", "`weights`, `participating=False`");
constexpr Feature kCoupledRanks = declared("couples_ranks", "`SyncBatchNorm`, tensor parallelism");
constexpr Feature kFindsUnused = declared("finds_unused", "`find_unused_parameters`");
constexpr Feature kBroadcastsBuffers = declared("broadcasts_buffers", "DDP's broadcast buffers");
constexpr Feature kChecksRanksOfVoters =
    declared("checks_ranks_of_voters", "`robust_buffers` or `check_replicas` with voters");

struct Conflict {
  const Feature* feature;
  const Feature* excluded;
  std::string_view message;  ///< "{}" stands for the value of `excluded`
};

/// The rows of one feature are adjacent. The first row that applies gives the message.
constexpr Conflict kConflicts[] = {
    {&kSketched, &kCoordinateWise,
     "the algorithm sketched cannot run {}, which compares each coordinate: use sharded, and "
     "ranks_per_voter to save traffic"},
    {&kSketched, &kAudited,
     "the algorithm sketched cannot be audited, because no rank holds the vectors of others: use "
     "integrity \"checked\", or the algorithm sharded"},
    {&kSubgroups, &kNotAgainstFaults,
     "so many voters need subgroups, which only against=\"faults\" has: other reductions take at "
     "most 256 voters"},
    {&kSubgroups, &kOtherThanMeans,
     "so many voters need subgroups, which cannot run {}: use the rule of against=\"faults\""},
    {&kSubgroups, &kIntegrity,
     "so many voters need subgroups, which cannot have integrity \"{}\": without that option, the "
     "ranks check every result"},
    {&kSubgroups, &kUncheckedResult,
     "so many voters need subgroups, which learn of each other's failures from the check of every "
     "result: omit the option integrity"},
    {&kSubgroups, &kHistory, "so many voters need subgroups, which have no history filter"},
    {&kSubgroups, &kSurvive, "so many voters need subgroups, which cannot survive a lost rank"},
    {&kSubgroups, &kUnplannedOnDevice,
     "so many voters need subgroups, which run on GPUs only with planned"},
    {&kSubgroups, &kProbes,
     "so many voters need subgroups, which cannot run a probe or a Replay: use verify_every"},
    {&kSubgroups, &kActingWatch,
     "so many voters need subgroups, and only its own subgroup knows a suspect: give the watch "
     "policy=\"warn\" and on_exceed=\"warn\", and let on_fault act on confirmed devices"},
    {&kSubgroups, &kExperts,
     "so many voters need subgroups, which take neither experts nor other parameters that are "
     "sharded over different ranks"},
    {&kSubgroups, &kChecksRanks,
     "so many voters need subgroups, whereas robust_buffers and check_replicas compare all ranks: "
     "verify_every compares and repairs the parameters"},
    {&kSubgroups, &kCppWrapper,
     "so many voters need subgroups, which RobustDataParallel does not have: raise "
     "ranks_per_voter"},
    {&kHistory, &kPlanned, "history cannot be combined with planned: the hosts run the filter"},
    {&kAnyPath, &kNeedsOwn, "{} gives every rank another result: it is for aggregate() alone"},
    {&kPlanned, &kIntegrity,
     "planned cannot be combined with integrity \"{}\": the hosts compare checksums in every call"},
    {&kPlannedOnDevice, &kAbstains,
     "with the option planned, a GPU can stay out of a reduction only if all ranks give weights, "
     "because the others launch without asking"},
    {&kPlannedOnDevice, &kRegistered,
     "the function of {} runs on the host, so on GPUs it cannot be planned or captured: turn the "
     "option planned off"},
    {&kPlannedOnDevice, &kNoSum,
     "planned calls on a device need a transport with a sum of its own"},
    {&kCapture, &kHostWork,
     "a CUDA graph cannot capture a backward pass with {}, because replays do no work on the host"},
    {&kCapture, &kUnplanned,
     "a CUDA graph cannot capture this call: that works only with the option planned"},
    {&kParts, &kOtherOperation, "parts > 1 supports only all_reduce, got {}"},
    {&kParts, &kNeedsPrevious, "{} needs its previous output, which vectors in parts do not have"},
    {&kVoters, &kParts,
     "ranks_per_voter cannot be combined with parts: the ranks that hold the parts of a vector "
     "vote as one already"},
    {&kVoters, &kOtherOperation, "ranks_per_voter > 1 supports only all_reduce, got {}"},
    {&kVoters, &kReplicaChecks,
     "replicas are compared rank by rank, which needs a communicator without ranks_per_voter"},
    {&kSurvive, &kPlanned,
     "survive cannot be combined with planned: the hosts confirm every reduction"},
    // Two malicious ranks can get an honest rank evicted. A bound on n stops such evictions before
    // the malicious ranks become too many for the rule.
    {&kSurvive, &kWithoutF,
     "survive=True needs a rule with f, such as trimmed_mean(f=1), and not {}: the rule's bound on "
     "n says how many ranks must be left"},
    {&kSurvive, &kPrevious, "survive=True needs an all_reduce without previous"},
    {&kSurvive, &kAsync, "survive=True needs an all_reduce without async_op"},
    {&kSurvive, &kProbes,
     "a probe or a Replay needs all ranks, so it cannot be used with survive=True"},
    {&kSurvive, &kFindsUnused,
     "survive=True needs a DDP with find_unused_parameters=False: DDP asks all ranks in each step "
     "which parameters they used, and waits for those that are lost"},
    {&kSurvive, &kBroadcastsBuffers,
     "survive=True needs robust_buffers=True, or a DDP with broadcast_buffers=False: DDP "
     "broadcasts its buffers to all ranks in each step, and waits for those that are lost"},
    {&kSurvive, &kChecksRanksOfVoters,
     "robust_buffers and check_replicas compare single ranks and need all of them, so they cannot "
     "be used with both survive and ranks_per_voter"},
    {&kNotEnforced, &kIgnores,
     "the policy \"ignore\" needs enforce=True: the plain mean ignores no rank"},
    {&kReplay, &kCoupledRanks,
     "a rank's step cannot be replayed with SyncBatchNorm or tensor parallelism, because it "
     "depends on other ranks: give probe_every to robustify instead"},
    {&kReplay, &kReplicate, "Replay cannot reach the buffers of a model under replicate()"},
    {&kReplay, &kOtherWrapper, "robust must come from byzccl.ddp.robustify"},
    {&kTorchft, &kProbes,
     "torchft does not support probes: an extra pass would disturb its reductions, and its replica "
     "groups can change during one"},
    {&kTorchft, &kOwnVote,
     "torchft does not support weights and participating=False: its Manager decides which replica "
     "groups participate, and they count equally"},
    {&kTensorParallel, &kMesh,
     "mesh cannot be combined with tensor parallelism, because it lacks the tensor-parallel ranks "
     "of each replica: give fully_shard both of its dimensions"},
    {&kTensorParallel, &kSurvive,
     "survive cannot apply with tensor parallelism: a lost rank takes its part of the model along"},
    {&kTensorParallel, &kVoters,
     "ranks_per_voter cannot apply with tensor parallelism: the ranks of a replica vote as one "
     "already"},
    {&kTensorParallel, &kNeedsPrevious,
     "{} needs its previous output, which is not kept with tensor parallelism; clip(tau=..)+mean "
     "clips around zero"},
    {&kShardedModel, &kNeedsPrevious,
     "{} needs its previous output, which only DDP keeps; clip(tau=..)+mean clips around zero"},
    {&kFused, &kReduce, "only all_reduce and reduce_scatter can"},
    {&kFused, &kSketched, "the algorithm is sketched"},
    {&kFused, &kNotEnforced, "the rule is not enforced"},
    {&kFused, &kHistory, "the hosts run the history filter"},
    {&kFused, &kRegistered, "the hosts run the function of the rule"},
    {&kFused, &kVoters, "several ranks vote as one"},
    {&kFused, &kParts, "vectors lie in parts"},
    {&kFused, &kUnequalVotes, "not all vectors count alike"},
    {&kFused, &kIntegrity, "integrity is \"{}\""},
};

std::string message_of(const Conflict& conflict, const Query& query) {
  std::string message(conflict.message);
  const std::size_t at = message.find("{}");
  if (at != std::string::npos) message.replace(at, 2, conflict.excluded->value(query));
  return message;
}

/// A misspelt keyword would otherwise turn its refusals off.
void check_keyword(std::string_view keyword) {
  const auto has_it = [&](const Conflict& conflict) {
    return conflict.feature->keyword == keyword || conflict.excluded->keyword == keyword;
  };
  BYZCCL_CHECK(std::ranges::any_of(kConflicts, has_it), "unknown feature ", keyword);
}

}  // namespace

std::string find_refusal(const Path& path, const Use& use) {
  std::ranges::for_each(use.declared, check_keyword);
  Query query{path, use};
  if (use.rule != nullptr && path.voters > 0) query.plan = plan(*use.rule, path.voters_of_rule());
  for (const Conflict& conflict : kConflicts) {
    if (conflict.feature->is_used(query) && conflict.excluded->is_used(query)) {
      return message_of(conflict, query);
    }
  }
  return "";
}

void check(const Path& path, const Use& use) {
  const std::string refusal = find_refusal(path, use);
  BYZCCL_CHECK(refusal.empty(), refusal);
}

std::string why_not_fused(const Path& path, const Use& use) {
  const Query query{path, use};
  for (const Conflict& conflict : kConflicts) {
    if (conflict.feature == &kFused && conflict.excluded->is_used(query)) {
      return message_of(conflict, query);
    }
  }
  return "";
}

std::vector<std::pair<std::string_view, std::vector<std::string_view>>> excluded_combinations() {
  std::vector<std::pair<std::string_view, std::vector<std::string_view>>> rows;
  for (const Conflict& conflict : kConflicts) {
    const std::string_view name = conflict.feature->name;
    if (rows.empty() || rows.back().first != name) rows.push_back({name, {}});
    rows.back().second.push_back(conflict.excluded->name);
  }
  return rows;
}

}  // namespace byzccl
