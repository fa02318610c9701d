// SPDX-License-Identifier: MIT
// The collectives in torch.ops.byzccl. Their kernels are boxed, so that one function reads the
// keywords that they share.

#include <ATen/ops/empty.h>
#include <ATen/ops/full.h>
#include <ATen/ops/zeros.h>
#include <torch/csrc/autograd/autograd_not_implemented_fallback.h>
#include <torch/library.h>

#include <algorithm>
#include <byzccl/in_call_order.hpp>
#include <byzccl/subgroups.hpp>
#include <byzccl/threat.hpp>
#include <limits>
#include <utility>
#include <vector>

#include "torch_ext/csrc/backend/direct_call.hpp"
#include "torch_ext/csrc/tensor/refusal.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {
namespace {

struct CollectiveArguments {
  at::Tensor tensor;
  std::optional<std::string> rule;
  std::string group;
  std::optional<at::Tensor> previous;
  bool is_async = false;
  DirectKeywords keywords;
};

/// Pops the arguments of any of the operators.
CollectiveArguments pop_arguments(const c10::OperatorHandle& op, ::torch::jit::Stack& stack) {
  const std::vector<c10::Argument>& schema = op.schema().arguments();
  CollectiveArguments all;
  DirectKeywords& keywords = all.keywords;
  for (std::size_t i = 0; i < schema.size(); ++i) {
    const c10::IValue& value = ::torch::jit::peek(stack, i, schema.size());
    if (value.isNone()) continue;
    const std::string_view name = schema[i].name();
    if (name == "tensor") all.tensor = value.toTensor();
    if (name == "rule") all.rule = value.toStringRef();
    if (name == "group") all.group = value.toStringRef();
    if (name == "previous" && value.toTensor().defined()) all.previous = value.toTensor();
    if (name == "async_op") all.is_async = value.toBool();
    if (name == "timeout") keywords.timeout = value.toDouble();
    if (name == "against") keywords.against = value.toStringRef();
    if (name == "algorithm") keywords.algorithm = value.toStringRef();
    if (name == "integrity") keywords.integrity = value.toStringRef();
    if (name == "audit_rate") keywords.audit_rate = value.toDouble();
    if (name == "sketch_seed") keywords.sketch_seed = value.toInt();
    if (name == "ranks_per_voter") keywords.ranks_per_voter = value.toInt();
    if (name == "survive") keywords.survive = value.toBool();
    if (name == "planned") keywords.planned = value.toBool();
    if (name == "weights") keywords.weights = value.toDouble();
    if (name == "participating") keywords.participating = value.toBool();
    if (name == "weight_cap") keywords.weight_cap = value.toDouble();
  }
  ::torch::jit::drop(stack, schema.size());
  return all;
}

/// What torch's wait_tensor() waits for.
class OperatorWork final : public c10d::Work {
 public:
  OperatorWork(std::shared_ptr<KeptCommunicator> kept, Pending pending)
      : kept_(std::move(kept)), pending_(std::move(pending)) {}

  bool isCompleted() override { return pending_.done(); }
  bool wait(std::chrono::milliseconds /*timeout*/) override {
    try {
      wait_for(*kept_, pending_);
    } catch (const Error&) {
      DirectHost::current().rethrow();
    }
    return true;
  }

 private:
  const std::shared_ptr<KeptCommunicator> kept_;
  Pending pending_;
};

/// Begins the call that writes `result`, and waits for it or leaves that to wait_tensor().
template <class Begin>
void run_collective(const DirectCall& call, const CollectiveArguments& given,
                    const at::Tensor& result, const Begin& begin) {
  // The graph may launch other NCCL collectives next, in an order that all ranks must share.
  std::optional<InCallOrder> order;
  if (given.is_async && result.is_cuda()) order.emplace();
  Pending pending = begin();
  if (!given.is_async) return wait_for(*call.kept(), pending);
  c10d::register_work(result, c10::make_intrusive<OperatorWork>(call.kept(), std::move(pending)));
}

/// Returns make(). If it fails, so does the call on the other ranks.
template <class Make>
at::Tensor prepare_operand(const DirectCall& call, const at::Tensor& tensor, const Make& make) {
  try {
    BYZCCL_CHECK(tensor.layout() == at::kStrided, "tensor must be dense, got ", tensor.toString());
    return make();
  } catch (const std::exception& error) {
    if (call.is_connected()) call.communicator().refuse(message_of(error));
    throw;
  }
}

at::Tensor copy_for_result(const DirectCall& call, const CollectiveArguments& given) {
  if (!call.is_connected()) call.rule(given.rule);
  return prepare_operand(call, given.tensor,
                         [&] { return given.tensor.clone(at::MemoryFormat::Contiguous); });
}

/// Returns an empty tensor for one rank's rows.
at::Tensor empty_part(const at::Tensor& tensor, int ranks) {
  BYZCCL_CHECK(tensor.dim() >= 1, "tensor must be [n k, ...], got one without dimensions");
  c10::SymDimVector sizes(tensor.sym_sizes().begin(), tensor.sym_sizes().end());
  BYZCCL_CHECK((sizes[0] % ranks).sym_eq(0).expect_true(__FILE__, __LINE__),
               "the first dimension of tensor must be a multiple of the ", ranks, " ranks, got ",
               sizes[0]);
  sizes[0] = sizes[0] / ranks;
  return at::empty_symint(sizes, tensor.options());
}

/// The values of the status of all_reduce_with_report, as docs/guide/all_reduce.md lists them.
enum class RankStatus : std::uint8_t { kOrdinary, kOutlier, kBroken, kAbsent };

/// Writes each rank's weight and status. The ranks of a voter share its weight equally.
void describe_ranks(const Report& report, double* weights, std::int32_t* status) {
  for (int rank = 0; rank < report.n * report.ranks_per_voter; ++rank) {
    const int voter = rank / report.ranks_per_voter;
    if (!report.weights.empty()) weights[rank] = report.weights[voter] / report.ranks_per_voter;
    RankStatus found = RankStatus::kOrdinary;
    if (std::ranges::binary_search(report.flagged, voter)) found = RankStatus::kOutlier;
    if (std::ranges::binary_search(report.broken, voter)) found = RankStatus::kBroken;
    if (!std::ranges::binary_search(report.participating, voter)) found = RankStatus::kAbsent;
    status[rank] = static_cast<std::int32_t>(found);
  }
}

void all_reduce_kernel(const CollectiveArguments& given, ::torch::jit::Stack& results) {
  const DirectCall call(group_named(given.group), given.keywords, given.tensor.device());
  const at::Tensor result = copy_for_result(call, given);
  if (call.is_connected()) {
    std::optional<at::Tensor> previous = given.previous;
    if (previous && given.is_async) {  // A graph may write to it before it waits.
      previous = prepare_operand(call, *previous,
                                 [&] { return previous->clone(at::MemoryFormat::Contiguous); });
    }
    run_collective(call, given, result,
                   [&] { return call.all_reduce(result, given.rule, previous); });
  }
  results.emplace_back(result);
}

void all_reduce_with_report_kernel(const CollectiveArguments& given, ::torch::jit::Stack& results) {
  const auto group = group_named(given.group);
  const int ranks = group->getSize();
  const DirectCall call(group, given.keywords, given.tensor.device());
  const at::Tensor result = copy_for_result(call, given);
  const at::Tensor weights =
      at::full({ranks}, std::numeric_limits<double>::quiet_NaN(), at::kDouble);
  const at::Tensor status = at::zeros({ranks}, at::kInt);
  if (call.is_connected()) {
    BYZCCL_CHECK(subgroups_of(call.communicator().options(), ranks).subgroups == 1,
                 "so many voters need subgroups, and no rank knows the weights of all of them");
    Pending pending = call.all_reduce(result, given.rule, given.previous);
    wait_for(*call.kept(), pending);
    describe_ranks(pending.report(), weights.data_ptr<double>(), status.data_ptr<std::int32_t>());
  }
  ::torch::jit::push(results, result, weights.to(result.device()), status.to(result.device()));
}

void reduce_scatter_kernel(const CollectiveArguments& given, ::torch::jit::Stack& results) {
  const auto group = group_named(given.group);
  const DirectCall call(group, given.keywords, given.tensor.device());
  const at::Tensor result = prepare_operand(
      call, given.tensor, [&] { return empty_part(given.tensor, group->getSize()); });
  if (call.is_connected()) {
    // A graph may reuse the input's memory before it waits.
    const at::Tensor input =
        given.is_async
            ? copy_for_result(call, given)
            : prepare_operand(call, given.tensor, [&] { return given.tensor.contiguous(); });
    run_collective(call, given, result,
                   [&] { return call.reduce_scatter(result, input, given.rule); });
  } else {
    call.rule(given.rule);
    result.copy_(given.tensor.narrow(0, group->getRank() * result.size(0), result.size(0)));
  }
  results.emplace_back(result);
}

/// It needs no group, which need not exist while a graph is traced.
void all_reduce_meta(const CollectiveArguments& given, ::torch::jit::Stack& results) {
  results.emplace_back(at::empty_symint(given.tensor.sym_sizes(), given.tensor.options()));
}

void all_reduce_with_report_meta(const CollectiveArguments& given, ::torch::jit::Stack& results) {
  all_reduce_meta(given, results);
  const int ranks = group_named(given.group)->getSize();
  for (const at::ScalarType dtype : {at::kDouble, at::kInt}) {
    results.emplace_back(at::empty({ranks}, given.tensor.options().dtype(dtype)));
  }
}

void reduce_scatter_meta(const CollectiveArguments& given, ::torch::jit::Stack& results) {
  results.emplace_back(empty_part(given.tensor, group_named(given.group)->getSize()));
}

using CollectiveKernel = void (*)(const CollectiveArguments&, ::torch::jit::Stack&);

template <CollectiveKernel kKernel>
void boxed_collective(const c10::OperatorHandle& op, ::torch::jit::Stack* stack) {
  try {
    kKernel(pop_arguments(op, *stack), *stack);
  } catch (const Error&) {
    DirectHost::current().rethrow();
  }
}

template <CollectiveKernel kKernel>
void boxed_meta(const c10::OperatorHandle& op, ::torch::jit::Stack* stack) {
  try {
    const CollectiveArguments given = pop_arguments(op, *stack);
    BYZCCL_CHECK(given.rule || given.keywords.against, "rule is None, and `against` is not given");
    if (given.rule) Rule::parse(*given.rule);
    if (given.keywords.against) parse_threat(*given.keywords.against);
    dtype_of(c10::toRealValueType(given.tensor.scalar_type()));
    kKernel(given, *stack);
  } catch (const InvalidArgument& error) {
    TORCH_CHECK_VALUE(false, error.what());
  }
}

template <CollectiveKernel kKernel, CollectiveKernel kMeta>
void define_collective(::torch::Library& library, const char* name, const std::string& signature) {
  using ::torch::CppFunction;
  using ::torch::dispatch;
  // A CUDA graph can capture only some calls. The result also depends on more than the arguments,
  // and only the last tag keeps torch's tracers from evaluating a call whose tensors are constants.
  library.def((name + signature).c_str(), {at::Tag::pt2_compliant_tag, at::Tag::cudagraph_unsafe,
                                           at::Tag::nondeterministic_seeded});
  library.impl(name, dispatch(c10::DispatchKey::CompositeExplicitAutograd,
                              CppFunction::makeFromBoxedFunction<&boxed_collective<kKernel>>()));
  library.impl(name, dispatch(c10::DispatchKey::Meta,
                              CppFunction::makeFromBoxedFunction<&boxed_meta<kMeta>>()));
  library.impl(name, dispatch(c10::DispatchKey::Autograd,
                              ::torch::autograd::autogradNotImplementedFallback()));
}

void define_collectives(::torch::Library& library) {
  const std::string of_all_reduce =
      "(Tensor tensor, str? rule, str group, Tensor? previous=None, float? timeout=None, *, "
      "str? algorithm=None, str? integrity=None, float? audit_rate=None, int? sketch_seed=None, "
      "int? ranks_per_voter=None, float? weights=None, bool? participating=None, "
      "float? weight_cap=None, bool? survive=None, bool? planned=None, str? against=None";
  define_collective<all_reduce_kernel, all_reduce_meta>(
      library, "all_reduce", of_all_reduce + ", bool async_op=False) -> Tensor");
  define_collective<all_reduce_with_report_kernel, all_reduce_with_report_meta>(
      library, "all_reduce_with_report", of_all_reduce + ") -> (Tensor, Tensor, Tensor)");
  define_collective<reduce_scatter_kernel, reduce_scatter_meta>(
      library, "reduce_scatter",
      "(Tensor tensor, str? rule, str group, *, float? timeout=None, str? algorithm=None, "
      "str? integrity=None, float? audit_rate=None, int? sketch_seed=None, float? weights=None, "
      "bool? participating=None, float? weight_cap=None, bool? planned=None, str? against=None, "
      "bool async_op=False) -> Tensor");
}

}  // namespace
}  // namespace byzccl::torch

TORCH_LIBRARY_FRAGMENT(byzccl, m) { byzccl::torch::define_collectives(m); }
