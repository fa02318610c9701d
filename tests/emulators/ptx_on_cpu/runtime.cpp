// SPDX-License-Identifier: MIT
// The part of the CUDA runtime that byzccl and its tests call, over the PTX that nvcc has put into
// the program. One device; nothing can be captured or shared with other processes.

#include <cuda_runtime_api.h>

#include <chrono>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <future>
#include <memory>
#include <utility>

#include "ptx_on_cpu/grid.hpp"
#include "ptx_on_cpu/memory.hpp"
#include "ptx_on_cpu/registry.hpp"
#include "ptx_on_cpu/streams.hpp"

namespace {

using namespace ptx_on_cpu;

/// If PTX_COUNTS is set, it names a file that gets one line per launch: the instructions of all
/// warps, those of the busiest warp, and the kernel.
void write_count(const Launch& launch, const RunningGrid& grid) {
  const char* const file = std::getenv("PTX_COUNTS");
  if (file == nullptr) return;
  const Counts counts = grid.counts();
  std::ofstream(file, std::ios::app)
      << counts.all << ' ' << counts.busiest_warp << ' ' << launch.kernel.name << '\n';
}

Stream& stream_of(cudaStream_t stream) {
  static Stream standard;
  return stream == nullptr ? standard : *reinterpret_cast<Stream*>(stream);
}

Event& event_of(cudaEvent_t event) { return *reinterpret_cast<Event*>(event); }

constexpr int kMultiprocessors = 2;

thread_local cudaError_t last_error = cudaSuccess;

cudaError_t tell(cudaError_t error) {
  if (error != cudaSuccess) last_error = error;
  return error;
}

}  // namespace

extern "C" {

// --- Called by the code that nvcc generates

void** __cudaRegisterFatBinary(void* fat_binary) {
  add_kernels(fat_binary);
  return static_cast<void**>(fat_binary);
}
void __cudaRegisterFatBinaryEnd(void**) {}
void __cudaUnregisterFatBinary(void**) {}
void __cudaRegisterVar(void**, char*, char*, const char*, int, std::size_t, int, int) {}
void __cudaRegisterFunction(void**, const char* function, char*, const char* kernel, int, uint3*,
                            uint3*, dim3*, dim3*, int*) {
  name_kernel(function, kernel);
}
// Needed only for <<<...>>> launches, which byzccl does not use.
cudaError_t __cudaPopCallConfiguration(dim3*, dim3*, std::size_t*, void*) {
  return tell(cudaErrorNotSupported);
}
cudaError_t __cudaGetKernel(cudaKernel_t*, const void*) { return tell(cudaErrorNotSupported); }
cudaError_t __cudaLaunchKernel(cudaKernel_t, dim3, dim3, void**, std::size_t, cudaStream_t) {
  return tell(cudaErrorNotSupported);
}

// --- Kernels

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* function,
                                void** arguments) {
  const unsigned threads = config->blockDim.x;
  if (config->gridDim.x == 0 || threads == 0 || threads > 1024) {
    return tell(cudaErrorInvalidConfiguration);
  }
  if (config->dynamicSmemBytes > SharedMemory::kMost) return tell(cudaErrorInvalidValue);
  bool together = false;
  for (unsigned i = 0; i < config->numAttrs; ++i) {
    together |= config->attrs[i].id == cudaLaunchAttributeCooperative &&
                config->attrs[i].val.cooperative != 0;
  }
  Launch grid{kernel_of(function), {}, config->gridDim.x, threads, config->dynamicSmemBytes};
  for (std::size_t i = 0; i < grid.kernel.parameters.size(); ++i) {
    const Parameter& parameter = grid.kernel.parameters[i];
    grid.parameters.resize(parameter.offset + parameter.bytes);
    std::memcpy(grid.parameters.data() + parameter.offset, arguments[i], parameter.bytes);
  }
  stream_of(config->stream)
      .enqueue_turns(
          [launch = std::move(grid), together, running = std::shared_ptr<RunningGrid>()]() mutable {
            if (!running) running = std::make_shared<RunningGrid>(launch, together);
            if (!running->take_turn()) return false;
            write_count(launch, *running);
            running.reset();
            return true;
          });
  return cudaSuccess;
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void* function) {
  kernel_of(function);
  *attributes = {};
  return cudaSuccess;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* data) {
  // The function runs on its own thread, because it may wait for the host.
  stream_of(stream).enqueue_turns([=, call = std::shared_future<void>()]() mutable {
    if (!call.valid()) call = std::async(std::launch::async, function, data);
    return call.wait_for(std::chrono::milliseconds(1)) == std::future_status::ready;
  });
  return cudaSuccess;
}

// --- Memory

cudaError_t cudaMalloc(void** memory, std::size_t bytes) {
  *memory = allocate(bytes);
  return cudaSuccess;
}
cudaError_t cudaMallocAsync(void** memory, std::size_t bytes, cudaStream_t) {
  return cudaMalloc(memory, bytes);
}
cudaError_t cudaMallocFromPoolAsync(void** memory, std::size_t bytes, cudaMemPool_t, cudaStream_t) {
  return cudaMalloc(memory, bytes);
}
cudaError_t cudaHostAlloc(void** memory, std::size_t bytes, unsigned) {
  *memory = allocate(bytes, Owner::kHost);
  return cudaSuccess;
}
cudaError_t cudaFree(void* memory) {
  if (memory != nullptr) release(memory);
  return cudaSuccess;
}
cudaError_t cudaFreeHost(void* memory) { return cudaFree(memory); }
cudaError_t cudaFreeAsync(void* memory, cudaStream_t stream) {
  stream_of(stream).enqueue([=] { cudaFree(memory); });
  return cudaSuccess;
}
cudaError_t cudaMemcpyAsync(void* to, const void* from, std::size_t bytes, cudaMemcpyKind,
                            cudaStream_t stream) {
  stream_of(stream).enqueue([=] { copy_bytes(to, from, bytes); });
  return cudaSuccess;
}
cudaError_t cudaMemsetAsync(void* to, int value, std::size_t bytes, cudaStream_t stream) {
  stream_of(stream).enqueue([=] { set_bytes(to, value, bytes); });
  return cudaSuccess;
}
cudaError_t cudaMemPoolCreate(cudaMemPool_t* pool, const cudaMemPoolProps*) {
  *pool = nullptr;
  return cudaSuccess;
}
cudaError_t cudaMemPoolSetAttribute(cudaMemPool_t, cudaMemPoolAttr, void*) { return cudaSuccess; }
cudaError_t cudaMemPoolSetAccess(cudaMemPool_t, const cudaMemAccessDesc*, std::size_t) {
  return cudaSuccess;
}
cudaError_t cudaIpcGetMemHandle(cudaIpcMemHandle_t*, void*) { return tell(cudaErrorNotSupported); }
cudaError_t cudaIpcOpenMemHandle(void**, cudaIpcMemHandle_t, unsigned) {
  return tell(cudaErrorNotSupported);
}
cudaError_t cudaIpcCloseMemHandle(void*) { return tell(cudaErrorNotSupported); }

// --- Streams and events

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) {
  *stream = reinterpret_cast<cudaStream_t>(new Stream);
  return cudaSuccess;
}
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = *greatest = 0;
  return cudaSuccess;
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int) {
  return cudaStreamCreateWithFlags(stream, flags);
}
cudaError_t cudaStreamSetAttribute(cudaStream_t, cudaStreamAttrID, const cudaStreamAttrValue*) {
  return cudaSuccess;
}
cudaError_t cudaStreamDestroy(cudaStream_t stream) {
  delete reinterpret_cast<Stream*>(stream);
  return cudaSuccess;
}
cudaError_t cudaStreamQuery(cudaStream_t stream) {
  return stream_of(stream).idle() ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  stream_of(stream).wait();
  return cudaSuccess;
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  if (const auto mark = event_of(event).newest) {
    stream_of(stream).enqueue_turns([=] { return mark->reached; });
  }
  return cudaSuccess;
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return cudaSuccess;
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
                                     const cudaGraphEdgeData**, std::size_t*) {
  return cudaStreamIsCapturing(stream, status);
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  *mode = cudaStreamCaptureModeGlobal;
  return cudaSuccess;
}
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  *event = reinterpret_cast<cudaEvent_t>(new Event);
  return cudaSuccess;
}
cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete &event_of(event);
  return cudaSuccess;
}
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  const auto mark = std::make_shared<Mark>();
  event_of(event).newest = mark;
  stream_of(stream).enqueue([=] { mark->reached = true; });
  return cudaSuccess;
}
/// Time means nothing here.
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t) {
  *milliseconds = 1;
  return cudaSuccess;
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  return event_of(event).is_reached() ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  event_of(event).wait();
  return cudaSuccess;
}

// --- The device

cudaError_t cudaGetDeviceCount(int* count) {
  *count = 1;
  return cudaSuccess;
}
cudaError_t cudaGetDevice(int* device) {
  *device = 0;
  return cudaSuccess;
}
cudaError_t cudaSetDevice(int device) {
  return device == 0 ? cudaSuccess : tell(cudaErrorInvalidDevice);
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int) {
  *properties = {};
  properties->major = 9;
  properties->multiProcessorCount = kMultiprocessors;
  return cudaSuccess;
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  *value = attribute == cudaDevAttrL2CacheSize ? 4096 : kMultiprocessors;
  return cudaSuccess;
}
cudaError_t cudaMemGetInfo(std::size_t* free, std::size_t* total) {
  *free = *total = std::size_t{1} << 30;
  return cudaSuccess;
}
cudaError_t cudaDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) {
  *can = 0;
  return cudaSuccess;
}
cudaError_t cudaDeviceEnablePeerAccess(int, unsigned) { return tell(cudaErrorNotSupported); }
cudaError_t cudaGetDriverEntryPointByVersion(const char*, void**, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult*) {
  return tell(cudaErrorNotSupported);
}
cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}
cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }
const char* cudaGetErrorString(cudaError_t error) {
  return error == cudaSuccess ? "no error" : "an error of the stand-in for the CUDA runtime";
}

}  // extern "C"
