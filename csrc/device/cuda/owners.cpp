// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/owners.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstdint>
#include <map>
#include <mutex>
#include <utility>
#include <vector>

#include "csrc/device/cuda/driver.hpp"
#include "csrc/device/cuda/memory.hpp"
#include "csrc/device/cuda/scratch_cache.hpp"

namespace byzccl::cuda {
namespace {

// The bytes of freed memory that the pool keeps. The scratch of the largest aggregate is less than
// half of this, and the rest of the device's memory stays available to others.
constexpr std::uint64_t kKeptBytes = std::uint64_t{1} << 30;

cudaMemPool_t make_pool(int device) {
  cudaMemPoolProps properties{};
  properties.allocType = cudaMemAllocationTypePinned;
  properties.location.type = cudaMemLocationTypeDevice;
  properties.location.id = device;
  cudaMemPool_t pool = nullptr;
  check(cudaMemPoolCreate(&pool, &properties), "cudaMemPoolCreate");
  std::uint64_t kept = kKeptBytes;
  check(cudaMemPoolSetAttribute(pool, cudaMemPoolAttrReleaseThreshold, &kept),
        "cudaMemPoolSetAttribute");
  // By default, a pool avoids growing by making the allocating stream wait for a stream that has
  // freed memory. Messages would then wait for the computation that they should overlap with.
  int waits = 0;
  check(cudaMemPoolSetAttribute(pool, cudaMemPoolReuseAllowInternalDependencies, &waits),
        "cudaMemPoolSetAttribute");
  return pool;
}

/// Gives `device` read and write access to the pool of `owner`. Without peer access between the
/// two, NCCL uses another path.
void open_to(cudaMemPool_t pool, int owner, int device) {
  int reaches = 0;
  check(cudaDeviceCanAccessPeer(&reaches, device, owner), "cudaDeviceCanAccessPeer");
  if (reaches == 0) return;
  cudaMemAccessDesc access{};
  access.location.type = cudaMemLocationTypeDevice;
  access.location.id = device;
  access.flags = cudaMemAccessFlagsProtReadWrite;
  check(cudaMemPoolSetAccess(pool, &access, 1), "cudaMemPoolSetAccess");
}

/// The current device's pool. The runtime's default pool releases all free memory whenever a
/// stream, an event or the device is synchronized, so every step would pay for mapping it again.
/// The pools are never destroyed, because their allocations may outlive any static object.
cudaMemPool_t pool() {
  static std::mutex mutex;
  static auto& pools = *new std::map<int, cudaMemPool_t>;
  int device = 0;
  check(cudaGetDevice(&device), "cudaGetDevice");
  const std::lock_guard lock(mutex);
  if (const auto found = pools.find(device); found != pools.end()) return found->second;
  const cudaMemPool_t made = make_pool(device);
  for (const auto& [other, others_pool] : pools) {  // empty if the process uses one device
    open_to(made, device, other);
    open_to(others_pool, other, device);
  }
  pools[device] = made;
  return made;
}

/// The streams that no PooledStream owns, by device and priority.
struct FreeStreams {
  std::mutex mutex;
  std::map<std::pair<int, Stream::Priority>, std::vector<std::unique_ptr<Stream>>> streams;
};

FreeStreams& free_streams() {
  static auto& the_streams = *new FreeStreams;  // never destroyed: owners may outlive main
  return the_streams;
}

}  // namespace

void check(cudaError_t error, const char* call) {
  if (error == cudaSuccess) return;
  cudaGetLastError();  // clear the error, so that a later call does not report it again
  throw CudaError(concat(call, " failed: ", cudaGetErrorString(error)));
}

int current_device() {
  int device = 0;
  check(cudaGetDevice(&device), "cudaGetDevice");
  return device;
}

DeviceScope::DeviceScope(int device) : device_(device), before_(current_device()) {
  if (device_ != before_) check(cudaSetDevice(device_), "cudaSetDevice");
}

DeviceScope::DeviceScope(int device, std::nothrow_t) noexcept : device_(device), before_(device) {
  if (cudaGetDevice(&before_) != cudaSuccess) before_ = device_;
  if (device_ != before_) cudaSetDevice(device_);
}

DeviceScope::~DeviceScope() {
  if (device_ != before_ && has_context(before_)) cudaSetDevice(before_);
}

void synchronize(cudaStream_t stream) {
  const BesideCaptures beside;
  check(cudaStreamSynchronize(stream), "cudaStreamSynchronize");
}

std::uint64_t capture_of(cudaStream_t stream) {
  cudaStreamCaptureStatus status = cudaStreamCaptureStatusNone;
  unsigned long long id = 0;
  check(cudaStreamGetCaptureInfo(stream, &status, &id), "cudaStreamGetCaptureInfo");
  return status == cudaStreamCaptureStatusNone ? 0 : id + 1;
}

std::shared_ptr<void> allocate(std::size_t bytes, cudaStream_t stream) {
  bytes = std::max<std::size_t>(bytes, 1);
  ScratchCache* const cache = ScratchCache::in_use_for(stream);
  return cache != nullptr ? cache->take(bytes) : allocate_uncached(bytes, stream);
}

std::shared_ptr<void> allocate_uncached(std::size_t bytes, cudaStream_t stream) {
  const BesideCaptures beside;
  if (auto source = memory_source()) {
    const int device = current_device();
    return {source->take(bytes, stream), [source, stream, device](void* p) {
              const DeviceScope scope(device, std::nothrow);
              source->give_back(p, stream);
            }};
  }
  return allocate_from_pool(bytes, stream);
}

std::shared_ptr<void> allocate_from_pool(std::size_t bytes, cudaStream_t stream) {
  const int device = current_device();
  void* memory = nullptr;
  check(cudaMallocFromPoolAsync(&memory, bytes, pool(), stream), "cudaMallocFromPoolAsync");
  return {memory, [device, stream](void* p) {
            const DeviceScope scope(device, std::nothrow);
            cudaFreeAsync(p, stream);
          }};
}

void keep_forever(const std::vector<std::shared_ptr<void>>& memory) {
  static std::mutex mutex;
  static auto& kept = *new std::vector<std::shared_ptr<void>>;
  const std::lock_guard lock(mutex);
  kept.insert(kept.end(), memory.begin(), memory.end());
}

void open_pool() {
  const BesideCaptures beside;
  if (!memory_source()) pool();
}

Stream::Stream(Priority priority) {
  const BesideCaptures beside;
  int least = 0;
  int greatest = 0;
  check(cudaDeviceGetStreamPriorityRange(&least, &greatest), "cudaDeviceGetStreamPriorityRange");
  int level = least;  // A lower number is a higher priority.
  if (priority == Priority::kFirst) level = greatest;
  if (priority == Priority::kSecond) level = std::min(greatest + 1, least);
  check(cudaStreamCreateWithPriority(&stream_, cudaStreamNonBlocking, level),
        "cudaStreamCreateWithPriority");
}

Stream::~Stream() {
  const BesideCaptures beside(device_);
  cudaStreamDestroy(stream_);
}

PooledStream::PooledStream(Stream::Priority priority) : priority_(priority) {
  const BesideCaptures beside;
  const std::lock_guard lock(free_streams().mutex);
  auto& streams = free_streams().streams[{device_, priority_}];
  // A stream that is busy or has failed stays in the pool. The latest has the most useful cache.
  const auto idle = std::find_if(streams.rbegin(), streams.rend(), [](const auto& stream) {
    if (cudaStreamQuery(stream->get()) == cudaSuccess) return true;
    cudaGetLastError();  // clear it, so that the next error check does not find it
    return false;
  });
  if (idle == streams.rend()) {
    stream_ = std::make_unique<Stream>(priority);
    return;
  }
  stream_ = std::move(*idle);
  streams.erase(std::next(idle).base());
}

PooledStream::~PooledStream() {
  const std::lock_guard lock(free_streams().mutex);
  free_streams().streams[{device_, priority_}].push_back(std::move(stream_));
}

Event::Event() {
  check(cudaEventCreateWithFlags(&event_, cudaEventDisableTiming), "cudaEventCreateWithFlags");
}

Event::~Event() {
  const DeviceScope scope(device_, std::nothrow);
  cudaEventDestroy(event_);
}

void Event::record(cudaStream_t stream) {
  check(cudaEventRecord(event_, stream), "cudaEventRecord");
}

void Event::hold(cudaStream_t stream) const {
  check(cudaStreamWaitEvent(stream, event_, 0), "cudaStreamWaitEvent");
}

bool Event::reached() const {
  const BesideCaptures beside(device_);
  const cudaError_t error = cudaEventQuery(event_);
  if (error == cudaErrorNotReady) {
    cudaGetLastError();  // clear it, or torch's next error check would find it
    return false;
  }
  check(error, "cudaEventQuery");
  return true;
}

void Event::synchronize() const {
  const BesideCaptures beside(device_);
  check(cudaEventSynchronize(event_), "cudaEventSynchronize");
}

}  // namespace byzccl::cuda
