// SPDX-License-Identifier: MIT
#include "tests/cuda/torch/emulated_device.hpp"

#include <ATen/ATen.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/view_native.h>
#include <cuda_runtime_api.h>
#include <torch/library.h>

#include <algorithm>
#include <array>
#include <byzccl/nccl.hpp>
#include <deque>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/capture.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "torch_ext/csrc/tensor/cuda_part.hpp"

namespace byzccl::test {
namespace {

constexpr c10::DeviceType kType = c10::DeviceType::PrivateUse1;
constexpr c10::DispatchKeySet kKeys(c10::DispatchKey::PrivateUse1);

/// Each device has a default stream and one stream in its pool.
std::array<std::array<cudaStream_t, 2>, kTorchDevices> streams;
thread_local std::array<c10::StreamId, kTorchDevices> current_ids;
std::array<std::weak_ptr<Counting>, kTorchDevices> controls;

c10::Device device_now() {
  return {kType, static_cast<c10::DeviceIndex>(cuda_on_cpu::current_device())};
}
cudaStream_t handle_of(c10::Stream stream) {
  return streams.at(stream.device_index()).at(stream.id());
}
cudaStream_t stream_of(c10::Device device) {
  return streams.at(device.index()).at(current_ids.at(device.index()));
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kType; }
  c10::DeviceIndex deviceCount() const noexcept override { return kTorchDevices; }
  c10::Device getDevice() const override { return device_now(); }
  void setDevice(c10::Device device) const override { cudaSetDevice(device.index()); }
  void uncheckedSetDevice(c10::Device device) const noexcept override { setDevice(device); }
  c10::Device exchangeDevice(c10::Device device) const override {
    const c10::Device before = device_now();
    setDevice(device);
    return before;
  }
  c10::Stream getStream(c10::Device device) const override {
    return c10::Stream(c10::Stream::UNSAFE, device, current_ids.at(device.index()));
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool /*is_urgent*/) const override {
    return c10::Stream(c10::Stream::UNSAFE, device, 1);
  }
  c10::Stream exchangeStream(c10::Stream stream) const override {
    const c10::Stream before = getStream(stream.device());
    current_ids.at(stream.device_index()) = stream.id();
    return before;
  }
  void record(void** event, const c10::Stream& stream, c10::DeviceIndex /*device*/,
              c10::EventFlag /*flag*/) const override {
    if (*event == nullptr) *event = new cuda::Event;
    static_cast<cuda::Event*>(*event)->record(handle_of(stream));
  }
  void block(void* event, const c10::Stream& stream) const override {
    static_cast<cuda::Event*>(event)->hold(handle_of(stream));
  }
  void destroyEvent(void* event, c10::DeviceIndex /*device*/) const noexcept override {
    delete static_cast<cuda::Event*>(event);
  }
  void synchronizeDevice(c10::DeviceIndex device) const override {
    for (cudaStream_t stream : streams.at(device)) cuda::synchronize(stream);
  }
};

struct Hooks final : at::PrivateUse1HooksInterface {
  bool hasPrimaryContext(c10::DeviceIndex /*device*/) const override { return true; }
};

struct Arena final : c10::Allocator {
  c10::DataPtr allocate(std::size_t bytes) override {
    largest_tensor() = std::max(largest_tensor(), bytes);
    const std::lock_guard lock(mutex);
    return {blocks.emplace_back(bytes + 1).data(), device_now()};
  }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    default_copy_data(to, from, bytes);
  }

  std::mutex mutex;
  std::deque<std::vector<std::byte>> blocks;
} arena;

at::Tensor empty(at::IntArrayRef sizes, std::optional<at::ScalarType> type,
                 std::optional<at::Layout> /*layout*/, std::optional<at::Device> /*device*/,
                 std::optional<bool> /*pinned*/, std::optional<at::MemoryFormat> format) {
  return at::detail::empty_generic(sizes, &arena, kKeys, c10::dtype_or_default(type), format);
}

at::Tensor empty_strided(at::IntArrayRef sizes, at::IntArrayRef strides,
                         std::optional<at::ScalarType> type, std::optional<at::Layout> /*layout*/,
                         std::optional<at::Device> /*device*/, std::optional<bool> /*pinned*/) {
  return at::detail::empty_strided_generic(sizes, strides, &arena, kKeys,
                                           c10::dtype_or_default(type));
}

/// A CPU tensor over the same memory.
at::Tensor on_host(const at::Tensor& tensor) {
  if (!tensor.defined() || tensor.is_cpu()) return tensor;
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), tensor.scalar_type());
}

void enqueue(std::function<void()> work) {
  cuda::check(cuda_on_cpu::enqueue(stream_of(device_now()), std::move(work)), "an operator");
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool /*non_blocking*/) {
  enqueue([source = on_host(from), target = on_host(to)] { target.copy_(source); });
  if (from.is_cpu() || to.is_cpu()) cuda::synchronize(stream_of(device_now()));
  return to;
}

template <class F>
c10::Stack map_tensors(c10::Stack values, const F& f) {
  for (c10::IValue& value : values) {
    if (value.isTensor()) value = f(value.toTensor());
    if (!value.isTensorList()) continue;
    std::vector<at::Tensor> tensors = value.toTensorVector();
    std::ranges::transform(tensors, tensors.begin(), f);
    value = tensors;
  }
  return values;
}

/// Runs any other operator whose result is one tensor: a new one, or the argument that it writes.
void run_operator(const c10::OperatorHandle& op, c10::Stack* stack) {
  const std::vector<c10::Argument>& declared = op.schema().arguments();
  const c10::Stack given = ::torch::jit::pop(*stack, declared.size());
  const auto run = [op](c10::Stack arguments) {
    op.callBoxed(arguments);
    return arguments.at(0).toTensor();
  };
  const c10::Stack arguments = map_tensors(given, on_host);
  for (std::size_t i = 0; i < declared.size(); ++i) {
    if (declared[i].alias_info() == nullptr) continue;
    TORCH_CHECK(declared[i].alias_info()->isWrite(), "the emulator lacks ", op.schema());
    enqueue([=] { run(arguments); });
    return stack->push_back(given[i]);
  }
  // The values are not ready yet, so a run on zeros finds the result's shape.
  const at::Tensor like =
      run(map_tensors(arguments, [](const at::Tensor& x) { return at::zeros_like(x); }));
  const at::Tensor result = at::empty_like(like, device_now());
  enqueue([=, target = on_host(result)] { target.copy_(run(arguments)); });
  stack->emplace_back(result);
}

void register_operators() {
  namespace torch = ::torch;  // The macro does not qualify it.
  static auto library = MAKE_TORCH_LIBRARY_IMPL(aten, PrivateUse1);
  library.impl("empty.memory_format", &empty);
  library.impl("empty_strided", &empty_strided);
  library.impl("_copy_from", &copy_from);
  library.impl("as_strided", &at::native::as_strided_tensorimpl);
  library.impl("view", &at::native::view);
  // The generic kernel of abs resizes its output, which an enqueued operator cannot do.
  library.impl("abs", torch::CppFunction::makeFromBoxedFunction<&run_operator>());
  static auto others = MAKE_TORCH_LIBRARY_IMPL(_, PrivateUse1);
  others.fallback(torch::CppFunction::makeFromBoxedFunction<&run_operator>());
}

void install() {
  static const Guard kGuard;
  static Hooks hooks;
  static torch::CudaPart part;
  c10::register_privateuse1_backend("emulated");
  c10::impl::registerDeviceGuard(kType, &kGuard);
  at::RegisterPrivateUse1HooksInterface(&hooks);
  register_operators();
  for (int device = 0; device < kTorchDevices; ++device) {
    cudaSetDevice(device);
    for (cudaStream_t& stream : streams.at(device))
      cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking);
  }
  part.current_stream = stream_of;
  part.is_capturing = [](at::Device device) { return cuda_on_cpu::is_captured(stream_of(device)); };
  part.record_current_stream = [](const at::Tensor&) {};
  part.read_finished = [](const at::Tensor& tensor) { return on_host(tensor).clone(); };
  part.transport = [](std::shared_ptr<Transport> control, at::Device device,
                      std::chrono::milliseconds timeout, const CommunicatorOptions& options) {
    const auto counting = std::make_shared<Counting>(std::move(control));
    controls.at(device.index()) = counting;
    return nccl_transport(counting, timeout, options);
  };
  torch::emulate_cuda(part);
}

}  // namespace

c10::Device use_torch_device(int index) {
  static std::once_flag once;
  std::call_once(once, install);
  cudaSetDevice(index);
  return device_now();
}

Counting& control_of(c10::Device device) { return *controls.at(device.index()).lock(); }

std::size_t& largest_tensor() {
  thread_local std::size_t bytes = 0;
  return bytes;
}

}  // namespace byzccl::test
