// SPDX-License-Identifier: MIT
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/record_function.h>
#include <c10/util/ScopeExit.h>
#include <torch/library.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <byzccl/error.hpp>
#include <limits>
#include <mutex>
#include <random>
#include <utility>

#include "torch_ext/csrc/byzccl_defects.hpp"
#include "torch_ext/csrc/verify/call.hpp"

namespace byzccl::torch {
namespace {

/// The number of consecutive elements whose bits flip.
constexpr std::int64_t kFlippedElements = 4;

c10::OperatorHandle aten_operator(const std::string& name) {
  const std::size_t dot = name.find('.');
  const std::string overload = dot == std::string::npos ? "" : name.substr(dot + 1);
  const auto op =
      c10::Dispatcher::singleton().findSchema({"aten::" + name.substr(0, dot), overload});
  BYZCCL_CHECK(op.has_value(), "ATen has no operator '", name, "'");
  return *op;
}

/// Torch converts the 2 in `x * 2` with an operator, but on the host.
bool is_wrapped_number(const c10::IValue& operand) {
  return operand.isTensor() && operand.toTensor().unsafeGetTensorImpl()->is_wrapped_number();
}

bool can_be_damaged(const at::Tensor& x) {
  return x.is_floating_point() && x.element_size() > 1 && x.numel() > 0;
}

/// Returns the highest bit of the mantissa.
std::int64_t top_mantissa_bit(at::ScalarType type) {
  const int digits = type == at::kDouble  ? std::numeric_limits<double>::digits
                     : type == at::kFloat ? std::numeric_limits<float>::digits
                     : type == at::kHalf  ? std::numeric_limits<at::Half>::digits
                                          : std::numeric_limits<at::BFloat16>::digits;
  return std::int64_t{1} << (digits - 2);  // `digits` counts the implicit bit.
}

/// Flips one bit in consecutive elements of a row. `seed` chooses the elements and the bit.
void flip_bits(const at::Tensor& x, const std::string& kind, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  const auto below = [&](std::int64_t count) {
    return static_cast<std::int64_t>(random() % static_cast<std::uint64_t>(count));
  };
  at::Tensor row = x.dim() == 0 ? x.unsqueeze(0) : x;
  while (row.dim() > 1) row = row.select(0, below(row.size(0)));
  const std::int64_t count = std::min(kFlippedElements, row.size(0));
  const std::int64_t first = below(row.size(0) - count + 1);

  const std::int64_t size = x.element_size(), top = top_mantissa_bit(x.scalar_type());
  const std::array masks{std::int64_t{-1} << (8 * size - 1), top, top / 2};
  const std::int64_t mask = kind == "last-bit" ? 1 : masks[kind == "stuck" ? 0 : below(3)];
  const at::ScalarType integer = size == 2 ? at::kShort : size == 4 ? at::kInt : at::kLong;
  row.narrow(0, first, count).view(integer).bitwise_xor_(mask);
}

}  // namespace

/// What the kernels of one DefectiveKernels share.
class DefectiveKernels::Defect {
 public:
  explicit Defect(const DefectOptions& given) : options(given), random_(given.seed) {}

  /// Decides whether a call goes wrong, and then damages its result.
  void strike(const at::Tensor& result) {
    // The operators that do the damage may be defective too.
    thread_local bool is_striking = false;
    if (is_striking) return;
    const std::optional<std::uint64_t> seed = draw();
    if (!seed) return;
    is_striking = true;
    const auto done = c10::make_scope_exit([] { is_striking = false; });
    const at::DisableRecordFunctionGuard hidden_from_callbacks;
    const at::AutoDispatchBelowADInplaceOrView hidden_from_autograd;
    if (options.kind == "scale") {
      result.mul_(1.01);
    } else {
      flip_bits(result, options.kind, options.kind == "stuck" ? 0 : *seed);
    }
  }

  const DefectOptions options;
  std::atomic<double> rate = 0;
  std::atomic<std::int64_t> strikes = 0;

 private:
  /// Returns a seed for the damage, or nullopt if this call is spared.
  std::optional<std::uint64_t> draw() {
    const std::lock_guard lock(mutex_);
    if (options.max_strikes && strikes >= *options.max_strikes) return std::nullopt;
    if (!std::bernoulli_distribution(rate)(random_)) return std::nullopt;
    ++strikes;
    return random_();
  }

  std::mutex mutex_;
  std::mt19937_64 random_;
};

/// Runs the kernel that it has replaced, and offers the first floating-point result to the defect.
class DefectiveKernels::Kernel final : public c10::OperatorKernel {
 public:
  Kernel(c10::SafeKernelFunction replaced, std::shared_ptr<Defect> defect)
      : replaced_(std::move(replaced)), defect_(std::move(defect)) {}

  void operator()(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
    const std::shared_ptr<Defect> defect = defect_;  // The call may outlast uninstall().
    const auto operands = ::torch::jit::last(*stack, op.schema().arguments().size());
    const c10::IValue first = operands.empty() ? c10::IValue() : operands.front();
    replaced_.callBoxed(op, keys, stack);
    if (is_wrapped_number(first)) return;
    const auto results = ::torch::jit::last(*stack, op.schema().returns().size());
    // A foreach or fused operator returns nothing, and updates its first list.
    const verify::Tensors written =
        verify::tensors_in(results.empty() ? c10::Stack{first} : results.vec());
    const auto found = std::ranges::find_if(written, can_be_damaged);
    if (found != written.end()) defect->strike(*found);
  }

 private:
  const c10::SafeKernelFunction replaced_;
  const std::shared_ptr<Defect> defect_;
};

DefectiveKernels::DefectiveKernels(const DefectOptions& options)
    : defect_(std::make_shared<Defect>(options)) {
  const std::string& kind = options.kind;
  BYZCCL_CHECK(kind == "bit" || kind == "last-bit" || kind == "stuck" || kind == "scale",
               "kind must be one of bit, last-bit, stuck, scale, got '", kind, "'");
  BYZCCL_CHECK(options.max_strikes.value_or(0) >= 0, "max_strikes must not be negative, got ",
               *options.max_strikes);
  for (const std::string& name : options.operators) aten_operator(name);
  set_rate(options.rate);
  if (!options.is_deferred) install();
}

DefectiveKernels::~DefectiveKernels() = default;

void DefectiveKernels::install() {
  if (library_) return;
  struct Silence final : c10::WarningHandler {
    void process(const c10::Warning& /*warning*/) override {}
  } silence;  // Torch warns that a kernel is overridden.
  const c10::WarningUtils::WarningHandlerGuard guard(&silence);
  const c10::DispatchKey key =
      c10::computeDispatchKey(std::nullopt, at::kStrided, at::Device(defect_->options.device));
  auto library =
      std::make_unique<::torch::Library>(::torch::Library::IMPL, "aten", key, __FILE__, __LINE__);
  for (const std::string& name : defect_->options.operators) {
    auto kernel =
        std::make_unique<Kernel>(aten_operator(name).getComputedKernelForDispatchKey(key), defect_);
    library->impl(name.c_str(), ::torch::CppFunction::makeFromBoxedFunctor(std::move(kernel)));
  }
  library_ = std::move(library);
}

void DefectiveKernels::uninstall() { library_.reset(); }

double DefectiveKernels::rate() const { return defect_->rate; }

void DefectiveKernels::set_rate(double rate) {
  BYZCCL_CHECK(rate >= 0 && rate <= 1, "rate must be a number from 0 to 1, got ", rate);
  defect_->rate = rate;
}

std::int64_t DefectiveKernels::strikes() const { return defect_->strikes; }

void DefectiveKernels::set_strikes(std::int64_t strikes) { defect_->strikes = strikes; }

}  // namespace byzccl::torch
