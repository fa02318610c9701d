// SPDX-License-Identifier: MIT
// The part of the extension that uses CUDA: torch's current stream, its allocator and device
// guards.

#include <ATen/Context.h>
#include <ATen/ops/empty.h>
#include <c10/cuda/CUDACachingAllocator.h>
#include <c10/cuda/CUDAGraphsC10Utils.h>
#include <c10/cuda/CUDAGuard.h>
#include <c10/cuda/CUDAStream.h>

#include <byzccl/cuda.hpp>
#include <byzccl/error.hpp>
#include <memory>
#include <mutex>
#include <utility>

#include "torch_ext/csrc/tensor/cuda_part.hpp"
#ifdef BYZCCL_WITH_NCCL
#include <byzccl/nccl.hpp>
#endif

namespace byzccl::torch {
namespace {

/// Scratch memory from torch's caching allocator, so that torch can release it when memory runs out
/// and a CUDA graph allocates from its own pool. A cached block is reused only on the stream that
/// it was allocated for, so its next owner's work is ordered after ours. The allocator remembers
/// that stream, which is why a communicator's streams are never destroyed (see PooledStream).
class TorchMemory final : public cuda::Memory {
 public:
  void* take(std::size_t bytes, CUstream_st* stream) override {
    return c10::cuda::CUDACachingAllocator::raw_alloc_with_stream(bytes, stream);
  }
  void give_back(void* memory, CUstream_st* /*stream*/) noexcept override {
    c10::cuda::CUDACachingAllocator::raw_delete(memory);
  }
};

void use_torch_memory() {
  static std::once_flag once;
  std::call_once(once, [] { cuda::set_memory(std::make_shared<TorchMemory>()); });
}

/// A call on the stack's device, which is the current device while this object lives.
class DeviceCall {
 public:
  DeviceCall(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments)
      : guard_((check_devices(stack, arguments), stack.device())),
        call_(stack, rule, arguments),
        stream_(c10::cuda::getCurrentCUDAStream()) {
    use_torch_memory();
  }

  void aggregate(const Rule& rule, void* out) const {
    const auto& [owner, x, d, dtype] = call_.rows;
    cuda::aggregate(x, d, dtype, rule, out, stream_, call_.caller);
  }

  cuda::Explained explain(const Rule& rule) const {
    const auto& [owner, x, d, dtype] = call_.rows;
    return cuda::explain(x, d, dtype, rule, nullptr, stream_, call_.caller);
  }

 private:
  c10::cuda::CUDAGuard guard_;
  LocalCall call_;
  CUstream_st* stream_;
};

/// The functions of CudaPart.
namespace part {

at::Tensor aggregate(const at::Tensor& stack, const Rule& rule, const CallerArguments& arguments) {
  const DeviceCall call(stack, rule, arguments);
  at::Tensor out = at::empty(stack.sizes().slice(1), stack.options());
  call.aggregate(rule, out.mutable_data_ptr());
  return out;
}

std::function<Report()> explain(const at::Tensor& stack, const Rule& rule,
                                const CallerArguments& arguments) {
  const DeviceCall call(stack, rule, arguments);
  return [explained = call.explain(rule), device = stack.device()] {
    const c10::cuda::CUDAGuard guard(device);
    return explained.read();
  };
}

std::shared_ptr<Transport> transport([[maybe_unused]] std::shared_ptr<Transport> control,
                                     at::Device device,
                                     [[maybe_unused]] std::chrono::milliseconds timeout,
                                     [[maybe_unused]] const CommunicatorOptions& options) {
  at::globalContext().lazyInitDevice(at::kCUDA);  // initializes torch's allocator if needed
  const c10::cuda::CUDAGuard guard(device);
  use_torch_memory();
#ifdef BYZCCL_WITH_NCCL
  return nccl_transport(std::move(control), timeout, options);
#else
  throw CudaError(
      "this byzccl was built without NCCL, over which CUDA tensors travel among ranks: build it "
      "where nccl.h is, with --config-settings=cmake.define.BYZCCL_NCCL=ON "
      "(docs/guide/install.md)");
#endif
}

CUstream_st* current_stream(at::Device device) {
  const c10::cuda::CUDAGuard guard(device);
  return c10::cuda::getCurrentCUDAStream();
}

bool is_capturing(at::Device device) {
  const c10::cuda::CUDAGuard guard(device);
  return c10::cuda::currentStreamCaptureStatusMayInitCtx() != c10::cuda::CaptureStatus::None;
}

std::vector<std::uint64_t> digests(std::span<const VectorView> vectors, at::Device device) {
  const c10::cuda::CUDAGuard guard(device);
  use_torch_memory();
  BYZCCL_CHECK(!is_capturing(device), "a CUDA graph cannot capture a comparison of replicas");
  return cuda::digests(vectors, current_stream(device));
}

void record_current_stream(const at::Tensor& tensor) {
  c10::cuda::CUDACachingAllocator::recordStream(
      tensor.storage().data_ptr(), c10::cuda::getCurrentCUDAStream(tensor.device().index()));
}

/// Any stream of torch's pool may be busy or under capture, so the copy gets a new one.
at::Tensor read_finished(const at::Tensor& tensor) {
  const c10::cuda::CUDAStreamCaptureModeGuard relaxed(cudaStreamCaptureModeRelaxed);
  const c10::cuda::CUDAGuard guard(tensor.device());
  at::Tensor copy = at::empty(tensor.sizes(), tensor.options().device(at::kCPU));
  cudaStream_t stream = nullptr;
  C10_CUDA_CHECK(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));
  const std::shared_ptr<CUstream_st> owner(stream, cudaStreamDestroy);
  C10_CUDA_CHECK(cudaMemcpyAsync(copy.mutable_data_ptr(), tensor.const_data_ptr(), tensor.nbytes(),
                                 cudaMemcpyDeviceToHost, stream));
  C10_CUDA_CHECK(cudaStreamSynchronize(stream));
  return copy;
}

CudaBuild build() {
  const cuda::Build b = cuda::build();
  return {b.compiled_runtime, b.runtime, b.driver, b.architectures, b.compiled_nccl, b.nccl, ""};
}

}  // namespace part
}  // namespace
}  // namespace byzccl::torch

const byzccl::torch::CudaPart byzccl_torch_cuda_part = {
    .aggregate = &byzccl::torch::part::aggregate,
    .explain = &byzccl::torch::part::explain,
    .digests = &byzccl::torch::part::digests,
    .current_stream = &byzccl::torch::part::current_stream,
    .is_capturing = &byzccl::torch::part::is_capturing,
    .record_current_stream = &byzccl::torch::part::record_current_stream,
    .read_finished = &byzccl::torch::part::read_finished,
    .transport = &byzccl::torch::part::transport,
    .build = &byzccl::torch::part::build,
};
