// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/observer.hpp"

#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/record_function.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/GradMode.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <pthread.h>
#include <torch/csrc/autograd/graph_task.h>

#include <algorithm>
#include <array>
#include <exception>
#include <map>
#include <utility>
#include <vector>

#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/common/torch_version.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/verify/c10d_observer.hpp"

namespace byzccl::torch::verify {
namespace {

using Key = c10::DispatchKey;

/// A callback has no argument of its own, but its handle travels with torch's thread-local state.
struct Registry {
  std::mutex mutex;
  std::map<at::CallbackHandle, std::shared_ptr<StepCheck>> steps;
};

/// A forked child, such as a loader's worker, gets an empty one, and so drops the callback.
Registry& registry() {
  static Registry* current = nullptr;
  static std::once_flag once;
  std::call_once(once, [] {
    current = new Registry;
    pthread_atfork(nullptr, nullptr, [] { current = new Registry; });
  });
  return *current;
}

/// Hides our own operators from callbacks and autograd, and drops their warnings.
class Hidden : c10::WarningHandler {
  void process(const c10::Warning& /*warning*/) override {}

  at::DisableRecordFunctionGuard callbacks_;
  c10::NoGradGuard gradients_;
  at::AutoDispatchBelowADInplaceOrView versions_;
  c10::WarningUtils::WarningHandlerGuard warnings_{this};
};

/// Whether something intercepts the operator: a dispatch mode, a tracer or a transform of
/// functorch. Like a tensor subclass and autocast, it calls operators itself, and those are
/// verified.
bool is_intercepted() {
  const c10::impl::LocalDispatchKeySet keys = c10::impl::tls_local_dispatch_key_set();
  return !(keys.included_ - keys.excluded_ - c10::default_included_set).empty();
}

bool is_autocast(const c10::OperatorHandle& op, at::Device device) {
  const Key key = device.is_cpu() ? Key::AutocastCPU : Key::AutocastCUDA;
  return !c10::impl::tls_is_dispatch_key_excluded(key) && op.hasKernelForDispatchKey(key);
}

bool is_plain(const at::Tensor& x) {
  constexpr c10::DispatchKeySet kPlain{
      Key::CPU,         Key::CUDA,         Key::AutogradCPU,    Key::AutogradCUDA,
      Key::AutocastCPU, Key::AutocastCUDA, Key::ADInplaceOrView};
  return (x.key_set() | kPlain) == kPlain && x.has_storage();
}

/// A copy to another device may still be under way when the operator returns.
bool converts_on_one_device(const Call& call, const Tensors& tensors) {
  const at::Tensor& x = tensors.front();
  if (tensors.size() > 1) {
    return x.dtype() != tensors.back().dtype() &&
           std::ranges::all_of(tensors, [&](const auto& y) { return y.device() == x.device(); });
  }
  const c10::IValue dtype = call.operand("dtype"), device = call.operand("device");
  return !dtype.isNone() && dtype.toScalarType() != x.scalar_type() &&
         (device.isNone() || device.toDevice() == x.device());
}

/// Whether flash-attn writes all rows of its sequences, and nothing but its results. With these
/// operands it leaves out rows, or may write to a cache, a buffer or a semaphore of the caller.
bool is_plain_flash_attention(const Call& call) {
  const auto has = [&](const char* name) { return call.tensor(name).defined(); };
  // Version 3 has both spellings.
  constexpr std::array kIrregular{"seqused_q",          "seqused_k",   "sequed_q",
                                  "sequed_k",           "k_new",       "out_",
                                  "scheduler_metadata", "block_table", "page_table"};
  if (std::ranges::any_of(kIrregular, has)) return false;
  return has("dout") ? has("dq") && has("dk") && has("dv") : !has("out");
}

/// torch.nn.init draws without autograd. A second run would double the time to build a model.
bool may_initialize(const Call& call) {
  return !c10::GradMode::is_enabled() &&
         (call.name() == "aten::normal_" || call.name() == "aten::uniform_");
}

bool is_set(const c10::IValue& rate) { return rate.isDouble() && rate.toDouble() != 0; }

/// Some operators are pure only for some operands.
bool is_repeatable(const Call& call, const at::Tensor& first) {
  const c10::IValue alpha = call.operand("alpha");
  if (!BYZCCL_TORCH_SINCE(16) && call.traits.rows == Rows::kEmbedding && first.is_cuda()) {
    // The kernel for up to 4,096 indices has a race between its batches, until PyTorch PR 187687.
    const std::int64_t indices = call.tensor("indices").numel();
    return indices <= 1024 || indices > 4096;
  }
  if (call.traits.rows == Rows::kFlashAttention) return is_plain_flash_attention(call);
  if (!first.is_cpu()) return true;
  // This kernel reads a momentum of 16 bits as float32, and so beyond its end.
  if (call.name().starts_with("aten::_fused_sgd") && first.element_size() == 2) return false;
  // oneDNN then writes no result.
  return call.traits.rows != Rows::kMatrix || !alpha.isScalar() || alpha.toScalar().toBool();
}

/// One operator between the two callbacks.
class Observed : public at::ObserverContext {
 public:
  /// The operators that a verified one calls are a part of it.
  static inline thread_local bool is_inside = false;

  Observed(Steps steps, const c10::OperatorHandle& op, at::Device device, std::int64_t bytes)
      : steps_(std::move(steps)), op_(op), device_(device), bytes_(static_cast<double>(bytes)) {}

  void count_unknown() {
    counts_.unknown[name()] = 1;
    counts_.other_bytes = bytes_;
    publish();
  }

  /// Returns whether finish() must follow.
  bool prepare(Call call) {
    skip_on_error([&] {
      if (is_capturing(device_)) return;
      const auto options = step().admit(name(), is_backward_ || c10::GradMode::is_enabled());
      if (!options) return;
      const Hidden hidden;
      for (c10::IValue& operand : call.operands) {
        // Autocast would put the casts of a parameter into its cache, without their history.
        operand =
            map_tensors(operand, [](auto& x) { return x.requires_grad() ? x.tensor_data() : x; });
      }
      signature_ = call.signature();
      is_random_ = call.traits.is_random;
      check_.emplace(std::move(call), *options);
    });
    if (!check_) publish();
    return check_.has_value();
  }

  void finish(c10::ArrayRef<c10::IValue> stack) {
    if (std::uncaught_exceptions() > exceptions_) return;  // The operator has thrown.
    skip_on_error([&] {
      const Hidden hidden;
      const c10::DeviceGuard guard(device_);
      // A boxed call shows its caller's whole stack.
      const auto returned = stack.slice(stack.size() - op_.schema().returns().size());
      Comparisons comparisons = check_->test(returned, step().pinned);
      if (comparisons.results.empty()) return;
      if (device_.is_cpu() || (saves() && step().errors() > 0)) {
        judge_now(comparisons);
      } else {
        auto pending = std::make_shared<PendingCheck>(
            PendingCheck{name(), check_->describe(), signature_, std::move(comparisons)});
        pending->done.record(stream());
        pending_ = std::move(pending);
      }
      counts_.verified[name()] = 1;
      counts_.verified_bytes = check_->share() * bytes_;
      counts_.other_bytes = counts_.unsampled_bytes = bytes_ - counts_.verified_bytes;
      counts_.in_part = check_->share() < 1 ? 1 : 0;
      counts_.in_backward = is_backward_ ? 1 : 0;
    });
    publish();
  }

 private:
  const std::string& name() const { return op_.operator_name().name; }
  StepCheck& step() const { return *steps_.front(); }
  c10::Stream stream() const { return c10::impl::VirtualGuardImpl(c10::kCUDA).getStream(device_); }

  /// The doctor could run neither a launch nor a random operator again.
  bool saves() const { return step().saves() && !is_launch(name()) && !is_random_; }

  void judge_now(const Comparisons& comparisons) {
    if (!device_.is_cpu()) stream().synchronize();
    const Outcome outcome = comparisons.outcome();
    if (outcome.kind == Outcome::kRight) return;
    record(counts_, name(), check_->describe(), outcome);
    if (outcome.kind == Outcome::kWrong && saves()) save(counts_.evidence[name()]);
  }

  void save(std::string& evidence) const {
    try {
      const std::string path = step().next_file();
      check_->save(path, evidence);
      evidence += "; its operands are in " + path;
    } catch (const std::exception& error) {
      evidence += "; its operands could not be saved: " + message_of(error);
    }
  }

  template <class Work>
  void skip_on_error(const Work& work) {
    try {
      work();
    } catch (const std::exception& error) {
      const std::string message = message_of(error);
      counts_.skipped[name()] = 1;
      counts_.other_bytes = bytes_;
      counts_.skip_reason = name() + ": " + message.substr(0, message.find('\n'));
      step().note_error(error);
      for (const auto& each : steps_) each->note_failure(name(), error);
    }
  }

  void publish() const {
    for (const auto& each : steps_) each->add(counts_, pending_, signature_);
  }

  const Steps steps_;
  const c10::OperatorHandle op_;
  const at::Device device_;
  const double bytes_;
  const int exceptions_ = std::uncaught_exceptions();
  const bool is_backward_ = ::torch::autograd::get_current_graph_task_id() >= 0;
  std::optional<OperatorCheck> check_;
  std::uint64_t signature_ = 0;
  bool is_random_ = false;
  VerifiedOperators counts_;
  std::shared_ptr<const PendingCheck> pending_;
};

/// Returns nullopt for a function that is no operator.
std::optional<Call> call_of(const at::RecordFunction& function) {
  const std::optional<c10::OperatorName> name = function.operator_name();
  const auto op = name ? c10::Dispatcher::singleton().findSchema(*name) : std::nullopt;
  if (!op) return std::nullopt;
  const c10::ArrayRef<const c10::IValue> stack = function.inputs();
  const std::size_t count = op->schema().arguments().size();
  if (stack.size() < count) return std::nullopt;
  c10::Stack operands(stack.end() - count, stack.end());
  return Call{*op, Traits(), std::move(operands)};
}

std::unique_ptr<Observed> observe_operator(Call call, Steps steps) {
  const Tensors tensors = tensors_in(call.operands);
  if (tensors.empty() || !std::ranges::all_of(tensors, is_plain)) return nullptr;
  if (call.operands[0].isTensor() && tensors[0].numel() == 0) return nullptr;
  if (may_initialize(call)) return nullptr;

  const auto on_gpu = std::ranges::find_if(tensors, [](const auto& x) { return x.is_cuda(); });
  const at::Device device = on_gpu == tensors.end() ? at::Device(at::kCPU) : on_gpu->device();
  const Key backend = device.is_cpu() ? Key::CPU : Key::CUDA;
  const std::optional<Traits> traits = traits_of(call.op, backend);
  if ((!traits && !computes(call.op, backend)) || is_autocast(call.op, device)) return nullptr;
  call.traits = traits.value_or(Traits());
  call.traits.is_random |= is_set(call.operand("dropout_p"));
  if (is_cast(call.op) && !converts_on_one_device(call, tensors)) return nullptr;

  auto observed = std::make_unique<Observed>(std::move(steps), call.op, device, bytes_of(tensors));
  const bool has_one_gpu =
      std::ranges::all_of(tensors, [&](auto& x) { return x.is_cpu() || x.device() == device; });
  if (!traits || !has_one_gpu || !is_repeatable(call, tensors.front())) {
    observed->count_unknown();
    return nullptr;
  }
  Observed::is_inside = observed->prepare(std::move(call));
  return Observed::is_inside ? std::move(observed) : nullptr;
}

struct CollectiveContext : at::ObserverContext {
  explicit CollectiveContext(AfterFunction function) : finish(std::move(function)) {}

  const AfterFunction finish;
  const int exceptions = std::uncaught_exceptions();
};

std::unique_ptr<at::ObserverContext> before(const at::RecordFunction& function);

Steps observed_steps() {
  Steps steps, over;
  std::vector<at::CallbackHandle> ended;
  std::unique_lock lock(registry().mutex);
  for (const auto& entry : at::get_record_function_tls_().sorted_tls_callbacks_) {
    if (entry.callback_.start() != &before) continue;
    const auto found = registry().steps.find(entry.handle_);
    if (found == registry().steps.end()) {
      ended.push_back(entry.handle_);
    } else if (found->second->is_over()) {
      ended.push_back(entry.handle_);
      over.push_back(found->second);
    } else if (!found->second->is_paused) {
      steps.push_back(found->second);
    }
  }
  lock.unlock();
  for (const at::CallbackHandle handle : ended) at::removeCallback(handle);
  // Nothing sees any more what the program does to the results of open calls.
  for (const auto& step : over) step->collectives.end();
  return steps;
}

Steps verified_among(Steps steps) {
  std::erase_if(steps, [](const auto& step) { return step->only_records_messages; });
  return steps;
}

std::unique_ptr<at::ObserverContext> observe(const at::RecordFunction& function, Steps steps) {
  std::optional<Call> call = is_intercepted() ? std::nullopt : call_of(function);
  if (AfterFunction finish = observe_collectives(function, call, steps)) {
    return std::make_unique<CollectiveContext>(std::move(finish));
  }
  steps = verified_among(std::move(steps));
  return call && !steps.empty() ? observe_operator(std::move(*call), std::move(steps)) : nullptr;
}

void conclude(const at::RecordFunction& function, at::ObserverContext* context) {
  if (const auto* const collective = dynamic_cast<CollectiveContext*>(context)) {
    return collective->finish(function.outputs(),
                              std::uncaught_exceptions() > collective->exceptions);
  }
  Observed::is_inside = false;
  static_cast<Observed*>(context)->finish(function.outputs());
}

/// Torch would log the error for each operator, and the check would pass without that operator.
void note_error_of_callback(const at::RecordFunction& function, const std::exception& error) {
  VerifiedOperators counts;
  counts.skipped[function.name()] = 1;
  counts.skip_reason = c10::str(function.name(), ": ", message_of(error));
  for (const auto& step : observed_steps()) {
    step->add(counts);
    step->note_failure(function.name(), error);
  }
}

std::unique_ptr<at::ObserverContext> before(const at::RecordFunction& function) {
  if (Observed::is_inside) return nullptr;
  try {
    Steps steps = observed_steps();
    const bool is_backward = ::torch::autograd::get_current_graph_task_id() >= 0;
    for (const auto& step : steps) step->note_operator(is_backward);
    return steps.empty() ? nullptr : observe(function, std::move(steps));
  } catch (const std::exception& error) {
    note_error_of_callback(function, error);
    return nullptr;
  }
}

void after(const at::RecordFunction& function, at::ObserverContext* context) {
  try {
    if (context != nullptr) conclude(function, context);
  } catch (const std::exception& error) {
    note_error_of_callback(function, error);
  }
}

}  // namespace

Steps current_steps() { return verified_among(observed_steps()); }

Observer::Observer(std::shared_ptr<StepCheck> step)
    : handle_(at::addThreadLocalCallback(at::RecordFunctionCallback(before, after)
                                             .needsInputs(true)
                                             .needsOutputs(true)
                                             .scopes({at::RecordScope::FUNCTION}))) {
  const std::lock_guard lock(registry().mutex);
  registry().steps[handle_] = std::move(step);
}

Observer::~Observer() {
  {
    const std::lock_guard lock(registry().mutex);
    registry().steps.erase(handle_);
  }
  current_steps();  // Another thread removes the callback at its next operator.
}

bool is_observed() { return !Observed::is_inside && !current_steps().empty(); }

void note_unseen(const std::string& kind) {
  if (Observed::is_inside) return;
  VerifiedOperators counts;
  counts.unseen[kind] = 1;
  for (const auto& step : current_steps()) step->add(counts);
}

}  // namespace byzccl::torch::verify
