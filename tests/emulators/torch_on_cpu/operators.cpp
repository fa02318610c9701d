// SPDX-License-Identifier: MIT
// Replaces the CUDA kernels of torch's operators. The emulator's memory is host memory, so an
// operator enqueues its CPU kernel on the current stream. Allocation and views stay torch's own.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/core/CachingHostAllocator.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/empty_strided.h>
#include <ATen/ops/from_blob.h>
#include <ATen/record_function.h>
#include <c10/core/InferenceMode.h>
#include <c10/cuda/CUDAGuard.h>
#include <c10/util/hash.h>
#include <torch/library.h>

#include <algorithm>
#include <set>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "torch_on_cpu/runtime.hpp"

namespace torch_on_cpu {
namespace {

using at::Tensor;
using c10::IValue;
using c10::Stack;
using Conversion = std::function<Tensor(const Tensor&)>;

IValue convert(const IValue& value, const Conversion& conversion) {
  if (value.isTensor()) return value.toTensor().defined() ? conversion(value.toTensor()) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  const c10::impl::GenericList list = value.toList().copy();
  for (std::size_t i = 0; i < list.size(); ++i) list.set(i, convert(list.get(i), conversion));
  return list;
}

Stack convert(Stack values, const Conversion& conversion) {
  for (IValue& value : values) value = convert(value, conversion);
  return values;
}

std::vector<Tensor> tensors_in(const Stack& values) {
  std::vector<Tensor> tensors;
  convert(values, [&](const Tensor& tensor) { return tensors.emplace_back(tensor); });
  return tensors;
}

/// A CPU tensor over the same memory. Like a kernel's pointer, it does not keep the memory alive.
Tensor view_of(const Tensor& tensor) {
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), tensor.scalar_type());
}

/// What a kernel gets for `tensor`. A CPU tensor is passed by value.
Tensor argument_of(const Tensor& tensor) {
  if (tensor.is_cuda()) return view_of(tensor);
  Tensor copy = view_of(tensor).clone();
  if (tensor.unsafeGetTensorImpl()->is_wrapped_number())
    copy.unsafeGetTensorImpl()->set_wrapped_number(true);
  return copy;
}

void launch(const char* name, std::function<void()> kernel) {
  const int error =
      launch_operator(name, c10::cuda::getCurrentCUDAStream(), [body = std::move(kernel)] {
        const c10::InferenceMode without_autograd;
        body();
      });
  C10_CUDA_CHECK(static_cast<cudaError_t>(error));
}

/// Returns the operator's device. Raises torch's errors for tensors that are elsewhere.
c10::Device device_of(const c10::OperatorHandle& op, const Stack& arguments) {
  const std::string& name = op.schema().name();
  const bool indexes = name == "aten::index" || name == "aten::_index_put_impl_";
  std::optional<c10::Device> device;
  for (const Tensor& tensor : tensors_in(arguments)) {
    if (tensor.is_cpu() && (tensor.dim() == 0 || indexes)) continue;
    if (!device) device = tensor.device();
    TORCH_CHECK(tensor.device() == *device, "Expected all tensors to be on the same device, but ",
                name, " got ", *device, " and ", tensor.device());
  }
  const auto named = std::ranges::find_if(arguments, &IValue::isDevice);
  return named != arguments.end() ? named->toDevice() : device.value_or(c10::kCUDA);
}

/// Replaces the device and the generator in `arguments` with the CPU's. The seed of a random
/// operator follows from the state of the device's generator, which advances.
Stack for_cpu(const c10::OperatorHandle& op, Stack arguments, c10::Device device) {
  for (std::size_t i = 0; i < arguments.size(); ++i) {
    IValue& argument = arguments[i];
    if (argument.isDevice()) argument = c10::Device(c10::kCPU);
    if (op.schema().arguments()[i].name() != "generator") continue;
    at::Generator generator = argument.isGenerator() ? argument.toGenerator()
                                                     : at::globalContext().defaultGenerator(device);
    const std::uint64_t offset = generator.get_offset();
    generator.set_offset(offset + 4);  // CUDA's generator takes only multiples of 4.
    argument = at::detail::createCPUGenerator(c10::get_hash(generator.current_seed(), offset));
  }
  return arguments;
}

/// Whether the host needs the operator's input to know its results or their shapes.
bool synchronizes(const c10::OperatorHandle& op, const Stack& arguments) {
  if (op.schema().name() == "aten::index") {
    return std::ranges::any_of(tensors_in({arguments[1]}), [](const Tensor& index) {
      return index.scalar_type() == at::kBool;
    });
  }
  return op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
}

/// Returns CPU tensors like the operator's results, and resizes its `out` arguments. The input may
/// not be ready, so this runs the CPU kernel on zeros.
Stack rehearse(const c10::OperatorHandle& op, const Stack& arguments, bool reads_input) {
  const at::DisableRecordFunctionGuard hidden;  // On a GPU, a callback would see no such call.
  Stack stand_ins = convert(arguments, [&](const Tensor& tensor) {
    if (tensor.is_cpu()) return argument_of(tensor);
    if (reads_input) return view_of(tensor).clone();
    return at::empty_strided(tensor.sizes(), tensor.strides(), tensor.scalar_type()).zero_();
  });
  for (IValue& argument : stand_ins) {
    if (argument.isGenerator()) argument = argument.toGenerator().clone();
  }
  Stack results = stand_ins;
  op.callBoxed(results);
  for (std::size_t i = 0; i < arguments.size(); ++i) {
    if (op.schema().arguments()[i].is_out() && arguments[i].isTensor())
      arguments[i].toTensor().resize_(stand_ins[i].toTensor().sizes());
  }
  return results;
}

/// Returns the argument that the operator modifies and returns as `result`, or null.
const IValue* aliased_by(const c10::Argument& result, const c10::FunctionSchema& schema,
                         const Stack& arguments) {
  for (std::size_t i = 0; result.alias_info() != nullptr && i < arguments.size(); ++i) {
    const c10::AliasInfo* const alias = schema.arguments()[i].alias_info();
    if (alias != nullptr && *alias == *result.alias_info()) return &arguments[i];
  }
  return nullptr;
}

void run_operator(const c10::OperatorHandle& op, Stack* stack) {
  const c10::FunctionSchema& schema = op.schema();
  const Stack given = torch::jit::pop(*stack, schema.arguments().size());
  const c10::cuda::CUDAGuard guard(device_of(op, given));
  const c10::Device device = guard.current_device();
  const Stack arguments = for_cpu(op, given, device);
  const bool reads_input = synchronizes(op, arguments);
  if (reads_input) c10::cuda::getCurrentCUDAStream().synchronize();
  const bool is_in_place = std::ranges::none_of(schema.arguments(), &c10::Argument::is_out) &&
                           std::ranges::all_of(schema.returns(), &c10::Argument::alias_info);
  const Stack shapes = is_in_place ? Stack() : rehearse(op, arguments, reads_input);

  Stack outputs(schema.returns().size());  // views of the results that are new tensors
  for (std::size_t i = 0; i < outputs.size(); ++i) {
    if (const IValue* const argument = aliased_by(schema.returns()[i], schema, arguments)) {
      stack->push_back(*argument);
      continue;
    }
    stack->push_back(convert(shapes[i], [&](const Tensor& like) {
      return at::empty_like(like, like.options().device(device));
    }));
    outputs[i] = convert(stack->back(), view_of);
  }
  launch(schema.name().c_str(), [op, inputs = convert(arguments, argument_of), outputs] {
    Stack results = inputs;
    op.callBoxed(results);
    for (std::size_t i = 0; i < outputs.size(); ++i) {
      const std::vector<Tensor> to = tensors_in({outputs[i]});
      const std::vector<Tensor> from = tensors_in({results[i]});
      for (std::size_t k = 0; k < to.size(); ++k) to[k].copy_(from[k]);
    }
  });
}

/// As in CUDA, only a copy from or to pinned memory touches that memory after the call.
Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  if (to.numel() == 0) return to;
  const c10::cuda::CUDAGuard guard(to.is_cuda() ? to.device() : from.device());
  const c10::cuda::CUDAStream stream = c10::cuda::getCurrentCUDAStream();
  const Tensor& other = to.is_cuda() ? from : to;
  const bool is_late = other.is_cpu() && non_blocking && is_pinned(other.data_ptr());
  const bool has_two_devices = other.is_cuda() && other.device() != stream.device();
  if (has_two_devices) c10::cuda::getCurrentCUDAStream(other.device().index()).synchronize();
  launch("aten::copy_",
         [target = view_of(to), source = is_late ? view_of(from) : argument_of(from)] {
           target.copy_(source);
         });
  if (is_late) {
    at::getHostAllocator(at::kCUDA)->record_event(
        other.data_ptr(), other.storage().data_ptr().get_context(), stream.unwrap());
  } else if (has_two_devices || to.is_cpu() || (from.is_cpu() && !non_blocking)) {
    stream.synchronize();
  }
  return to;
}

/// The CPU kernel would draw from the CPU's generator.
std::tuple<Tensor, Tensor> dropout(const Tensor& x, double p, std::optional<bool> train) {
  const double kept = train.value_or(true) ? 1 - p : 1;
  const Tensor mask = at::empty_like(x, at::kBool).bernoulli_(kept);
  return {x.mul(mask).mul_(kept == 0 ? 0 : 1 / kept), mask};
}

bool needs_replacement(const c10::OperatorHandle& op) {
  static const std::set<std::string> kWithoutKernel{"aten::empty",
                                                    "aten::empty_strided",
                                                    "aten::record_stream",
                                                    "aten::is_set_to",
                                                    "aten::is_pinned",
                                                    "aten::_local_scalar_dense",
                                                    "aten::_fused_sdp_choice",
                                                    "aten::_efficientzerotensor"};
  if (!op.hasSchema() || !op.hasKernelForDispatchKey(c10::DispatchKey::CUDA)) return false;
  const std::string& name = op.schema().name();
  const bool is_view = std::ranges::any_of(op.schema().returns(), [](const c10::Argument& result) {
    return result.alias_info() != nullptr && !result.alias_info()->isWrite();
  });
  return name.starts_with("aten::") && !is_view && !op.hasTag(at::Tag::inplace_view) &&
         !kWithoutKernel.contains(name) && name != "aten::native_dropout";
}

}  // namespace

/// Call it once, after torch's CUDA library has registered its kernels.
extern "C" void torch_on_cpu_replace_kernels() {
  struct Silence final : c10::WarningHandler {
    void process(const c10::Warning& /*warning*/) override {}
  } silence;  // Torch warns that kernels are overridden.
  const c10::WarningUtils::WarningHandlerGuard guard(&silence);
  static auto& library =  // never destroyed: other threads may run operators during the exit
      *new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    if (const auto op = dispatcher.findOp(name); op && needs_replacement(*op)) {
      library.impl(c10::toString(name).c_str(),
                   torch::CppFunction::makeFromBoxedFunction<&run_operator>());
    }
  }
  library.impl("copy_", &copy);
  library.impl("native_dropout", &dropout);
}

/// These libraries have no kernels for the CPU.
extern "C" void torch_on_cpu_avoid_libraries() {
  at::Context& context = at::globalContext();
  context.setUserEnabledCuDNN(false);
  context.setSDPUseCuDNN(false);
  context.setSDPUseFlash(false);
  context.setSDPUseMemEfficient(false);
}

}  // namespace torch_on_cpu
