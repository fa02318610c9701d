// SPDX-License-Identifier: MIT
// The part of the extension that uses CUDA: torch's current stream, its allocator and device
// guards.

#include <ATen/Context.h>
#include <ATen/ops/empty.h>
#include <c10/cuda/CUDACachingAllocator.h>
#include <c10/cuda/CUDAGraphsC10Utils.h>
#include <c10/cuda/CUDAGuard.h>
#include <c10/cuda/CUDAStream.h>

#include <array>
#include <byzccl/column_sums.hpp>
#include <byzccl/cuda.hpp>
#include <byzccl/error.hpp>
#include <memory>
#include <mutex>
#include <utility>

#include "csrc/base/advisable_error.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#ifdef BYZCCL_WITH_NCCL
#include <byzccl/nccl.hpp>
#endif

namespace byzccl::torch {
namespace {

class OutOfMemory final : public c10::OutOfMemoryError, public AdvisableError {
 public:
  explicit OutOfMemory(const c10::OutOfMemoryError& error) : c10::OutOfMemoryError(error) {}
  void advise(const std::string& advice) override { add_context(advice); }
};

/// Scratch memory from torch's caching allocator, so that torch can release it when memory runs out
/// and a CUDA graph allocates from its own pool. A cached block is reused only on the stream that
/// it was allocated for, so its next owner's work is ordered after ours. The allocator remembers
/// that stream, which is why a communicator's streams are never destroyed (see PooledStream).
class TorchMemory final : public cuda::Memory {
 public:
  void* take(std::size_t bytes, CUstream_st* stream) override {
    try {
      return c10::cuda::CUDACachingAllocator::raw_alloc_with_stream(bytes, stream);
    } catch (const c10::OutOfMemoryError& error) {
      throw OutOfMemory(error);
    }
  }
  void give_back(void* memory, CUstream_st* /*stream*/) noexcept override {
    c10::cuda::CUDACachingAllocator::raw_delete(memory);
  }
};

void use_torch_memory() {
  static std::once_flag once;
  std::call_once(once, [] { cuda::set_memory(std::make_shared<TorchMemory>()); });
}

class LinkedCudaPart final : public CudaPart {
 public:
  at::Tensor aggregate(const LocalCall& call, const Rule& rule) const override {
    const c10::cuda::CUDAGuard guard(call.device());
    use_torch_memory();
    at::Tensor out = call.empty_vector();
    const auto& [owner, x, d, dtype] = call.rows;
    cuda::aggregate(x, d, dtype, rule, out.mutable_data_ptr(), c10::cuda::getCurrentCUDAStream(),
                    call.caller);
    return out;
  }

  std::function<Report()> explain(const LocalCall& call, const Rule& rule) const override {
    const c10::cuda::CUDAGuard guard(call.device());
    use_torch_memory();
    const auto& [owner, x, d, dtype] = call.rows;
    const cuda::Explained explained =
        cuda::explain(x, d, dtype, rule, nullptr, c10::cuda::getCurrentCUDAStream(), call.caller);
    return [explained, device = call.device()] {
      const c10::cuda::CUDAGuard reading_guard(device);
      return explained.read();
    };
  }

  std::shared_ptr<Transport> transport(
      [[maybe_unused]] std::shared_ptr<Transport> control, at::Device device,
      [[maybe_unused]] std::chrono::milliseconds timeout,
      [[maybe_unused]] const CommunicatorOptions& options) const override {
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

  CUstream_st* current_stream(at::Device device) const override {
    const c10::cuda::CUDAGuard guard(device);
    return c10::cuda::getCurrentCUDAStream();
  }

  std::string uuid(at::Device device) const override {
    // Making the device current would create a context on it, and it may be another rank's.
    const c10::DeviceIndex index =
        device.has_index() ? device.index() : c10::cuda::current_device();
    cudaDeviceProp properties{};
    if (cudaGetDeviceProperties(&properties, index) != cudaSuccess) {
      cudaGetLastError();  // The program's next kernel must not report it.
      return "";
    }
    std::string text = "GPU";
    for (std::size_t i = 0; i < sizeof properties.uuid.bytes; ++i) {
      const auto byte = static_cast<unsigned char>(properties.uuid.bytes[i]);
      if (i == 0 || (i >= 4 && i <= 10 && i % 2 == 0)) text += '-';
      text += "0123456789abcdef"[byte >> 4];
      text += "0123456789abcdef"[byte & 15];
    }
    return text;
  }

  bool is_capturing(at::Device device) const override {
    const c10::cuda::CUDAGuard guard(device);
    return c10::cuda::currentStreamCaptureStatusMayInitCtx() != c10::cuda::CaptureStatus::None;
  }

  std::vector<std::uint64_t> digests(std::span<const VectorView> vectors,
                                     at::Device device) const override {
    const c10::cuda::CUDAGuard guard(device);
    use_torch_memory();
    BYZCCL_CHECK(!is_capturing(device), "a CUDA graph cannot capture a comparison of replicas");
    return cuda::digests(vectors, current_stream(device));
  }

  std::vector<float> column_sums(std::span<const VectorView> vectors,
                                 at::Device device) const override {
    const c10::cuda::CUDAGuard guard(device);
    use_torch_memory();
    BYZCCL_CHECK(!is_capturing(device), "a CUDA graph cannot capture a comparison of replicas");
    return cuda::column_sums(vectors, current_stream(device));
  }

  GuardCounts& make_guard_counts(at::Device device) const override {
    const c10::cuda::CUDAGuard guard(device);
    return cuda::make_guard_counts();
  }

  GuardCounts read_guard_counts(GuardCounts& counts) const override {
    return cuda::read_guard_counts(counts);
  }

  void guard_update(std::span<const GradientView> gradients, GuardCounts& counts,
                    GuardOptions options, at::Device device) const override {
    const c10::cuda::CUDAGuard guard(device);
    use_torch_memory();
    cuda::guard_update(gradients, counts, current_stream(device), options);
  }

  std::vector<double> largest_magnitudes(std::span<const VectorView> vectors,
                                         at::Device device) const override {
    const c10::cuda::CUDAGuard guard(device);
    use_torch_memory();
    BYZCCL_CHECK(!is_capturing(device), "a CUDA graph cannot capture an inspection of the model");
    return cuda::largest_magnitudes(vectors, current_stream(device));
  }

  void record_current_stream(const at::Tensor& tensor) const override {
    const c10::DataPtr& memory = tensor.storage().data_ptr();
    auto& allocator = *c10::cuda::CUDACachingAllocator::get();
    // Only this allocator asserts that it knows the memory, which that of empty_like() violates.
    if (memory.get_deleter() != allocator.raw_deleter() && allocator.name() == "cudaMallocAsync")
      return;
    allocator.recordStream(memory, c10::cuda::getCurrentCUDAStream(tensor.device().index()));
  }

  /// Any stream of torch's pool may be busy or under capture, so the copy gets a new one.
  at::Tensor read_finished(const at::Tensor& tensor) const override {
    const c10::cuda::CUDAStreamCaptureModeGuard relaxed(cudaStreamCaptureModeRelaxed);
    const c10::cuda::CUDAGuard guard(tensor.device());
    at::Tensor copy = at::empty(tensor.sizes(), tensor.options().device(at::kCPU));
    cudaStream_t stream = nullptr;
    C10_CUDA_CHECK(cudaStreamCreateWithFlags(&stream, cudaStreamNonBlocking));
    const std::shared_ptr<CUstream_st> owner(stream, cudaStreamDestroy);
    C10_CUDA_CHECK(cudaMemcpyAsync(copy.mutable_data_ptr(), tensor.const_data_ptr(),
                                   tensor.nbytes(), cudaMemcpyDeviceToHost, stream));
    C10_CUDA_CHECK(cudaStreamSynchronize(stream));
    return copy;
  }

  void compare_all(std::span<const verification::Compared> pairs,
                   at::Device device) const override {
    using verification::Difference;
    const at::DataPtr scratch = c10::cuda::CUDACachingAllocator::get()->allocate(
        verification::kScratch * sizeof(Difference));
    cuda::compare_all(pairs, static_cast<Difference*>(scratch.get()), current_stream(device));
  }

  void copy_all(std::span<const verification::Copy> copies, at::Device device) const override {
    cuda::copy_all(copies, current_stream(device));
  }

  void compute_references(const verification::Product& product,
                          const verification::Difference* difference, int samples,
                          verification::Reference* out, at::Device device) const override {
    cuda::compute_references(product, difference, samples, out, current_stream(device));
  }

  void fingerprint(std::span<const verification::Piece> pieces, verification::Fingerprint* out,
                   at::Device device) const override {
    using verification::Cell;
    static std::array<std::once_flag, C10_COMPILE_TIME_MAX_GPUS> loaded;
    std::call_once(loaded.at(device.index()), cuda::load_kernels);
    const at::DataPtr scratch = c10::cuda::CUDACachingAllocator::get()->allocate(
        verification::kScratchCells * sizeof(Cell));
    CUstream_st* const stream = current_stream(device);
    for (const verification::Piece& piece : pieces) {
      cuda::add_fingerprint(piece, static_cast<Cell*>(scratch.get()), out, stream);
    }
  }

  CudaBuild build() const override {
    const cuda::Build b = cuda::build();
    return {b.compiled_runtime, b.runtime, b.driver, b.architectures, b.compiled_nccl, b.nccl, ""};
  }
};

}  // namespace
}  // namespace byzccl::torch

const byzccl::torch::CudaPart* byzccl_torch_cuda_part() {
  return new byzccl::torch::LinkedCudaPart;
}
