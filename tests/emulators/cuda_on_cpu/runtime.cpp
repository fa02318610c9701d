// SPDX-License-Identifier: MIT
#include "cuda_on_cpu/runtime.hpp"

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstring>
#include <map>
#include <memory>
#include <mutex>
#include <utility>

#include "cuda_on_cpu/capture.hpp"
#include "cuda_on_cpu/stream.hpp"

struct CUevent_st {
  struct State {
    std::mutex mutex;
    std::condition_variable reached;
    std::size_t recorded = 0;
    std::size_t done = 0;
    bool captured = false;  ///< it was last recorded on a stream under capture
    cuda_on_cpu::CapturePoint point;
    std::chrono::steady_clock::time_point when;  ///< when it last completed
  };
  std::shared_ptr<State> state = std::make_shared<State>();
  const int device = cuda_on_cpu::current_device();
};

using cuda_on_cpu::answer;
using cuda_on_cpu::check_unsafe;
using cuda_on_cpu::counts_of_thread;
using cuda_on_cpu::is_captured;
using cuda_on_cpu::note;

namespace {

std::atomic<cuda_on_cpu::Observer> the_observer{nullptr};
std::atomic<std::size_t> copied{0};
std::atomic<std::size_t> launches_in_default_domain{0};

struct Streams {
  std::mutex mutex;
  std::map<CUstream_st*, std::shared_ptr<CUstream_st>> all;
};

Streams& streams() {
  static auto& the_streams = *new Streams;  // never destroyed: an abort may end after main
  return the_streams;
}

/// Returns a copy, so that other threads can create streams while the caller waits for these.
auto all_streams() {
  const std::lock_guard lock(streams().mutex);
  return streams().all;
}

CUstream_st& stream_of(cudaStream_t stream) {
  static auto& default_stream = *new CUstream_st;  // never destroyed, like streams()
  return stream == nullptr ? default_stream : *stream;
}

/// The default stream belongs to every device.
bool is_of(cudaStream_t stream, int device) {
  return stream == nullptr || stream->device == device;
}

thread_local cudaError_t last_error = cudaSuccess;

cudaError_t enqueue_cleanup(cudaStream_t stream, std::function<void()> work) {
  if (is_captured(stream)) return answer(cuda_on_cpu::capture(stream, std::move(work)));
  return answer(stream_of(stream).enqueue(std::move(work), true));
}

/// Checks whether the stream's progress may be queried now.
cudaError_t check_question(cudaStream_t stream) {
  if (is_captured(stream)) {
    return answer(cuda_on_cpu::spoil(stream, cudaErrorStreamCaptureUnsupported));
  }
  return answer(check_unsafe());
}

thread_local int failing_queries = 0;

void wait_until(CUevent_st::State& state, std::size_t recorded) {
  std::unique_lock lock(state.mutex);
  state.reached.wait(lock, [&] { return state.done >= recorded; });
}

}  // namespace

namespace cuda_on_cpu {

cudaError_t answer(cudaError_t error) {
  if (error != cudaSuccess) last_error = error;
  return error;
}

Counts& counts_of_thread() {
  thread_local Counts counts;
  return counts;
}

void set_observer(Observer observer) { the_observer = observer; }

void note(const char* call, const void* kernel) {
  if (const Observer observer = the_observer) observer(call, kernel);
}

void fail_event_queries(int count) { failing_queries = count; }

std::size_t cooperative_launches_in_default_domain() { return launches_in_default_domain; }

bool stream_exists(cudaStream_t stream) {
  const std::lock_guard lock(streams().mutex);
  return streams().all.contains(stream);
}

cudaError_t enqueue(cudaStream_t stream, std::function<void()> work) {
  if (is_captured(stream)) return answer(capture(stream, std::move(work)));
  return answer(stream_of(stream).enqueue(std::move(work), false));
}

cudaError_t enqueue_grid(const GridShape& shape, std::function<void()> lane, cudaStream_t stream) {
  use_context("cudaLaunchKernel");
  constexpr unsigned kMaxBlocks = 0x7fffffff;
  constexpr unsigned kMostThreads = 1024;
  constexpr std::size_t kMostShared = 48 << 10;  // the limit without an opt-in
  if (shape.blocks.x == 0 || shape.blocks.x > kMaxBlocks || shape.threads.x == 0 ||
      shape.threads.x > kMostThreads || shape.shared_bytes > kMostShared) {
    return answer(cudaErrorInvalidConfiguration);
  }
  if (!is_of(stream, current_device())) return answer(cudaErrorInvalidResourceHandle);
  if (shape.cooperative) {
    const auto room = static_cast<unsigned>(machine().multiprocessors);
    if (room > 0 && shape.blocks.x > room) return answer(cudaErrorInvalidConfiguration);
    if (stream_of(stream).domain == cudaLaunchMemSyncDomainDefault) ++launches_in_default_domain;
  }
  ++counts_of_thread().kernels;
  return enqueue(stream, [shape, body = std::move(lane)] { run_grid(shape, body); });
}

}  // namespace cuda_on_cpu

using cuda_on_cpu::enqueue;

cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

// -------------------------------------------------------------------------------------------------
// memory

cudaError_t cudaFree(void* memory) {
  cuda_on_cpu::use_context(__func__);
  if (const cudaError_t error = check_unsafe(); error != cudaSuccess) return answer(error);
  cudaStreamSynchronize(nullptr);
  for (const auto& [_, stream] : all_streams()) stream->synchronize();
  cuda_on_cpu::release(memory);
  return cudaSuccess;
}

cudaError_t cudaFreeAsync(void* memory, cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  if (is_captured(stream)) {
    if (cuda_on_cpu::is_captured_memory(stream, memory)) return cudaSuccess;  // the graph keeps it
    return answer(cuda_on_cpu::spoil(stream, cudaErrorInvalidValue));
  }
  return enqueue_cleanup(stream, [memory] { cuda_on_cpu::release(memory); });
}

std::size_t cuda_on_cpu::copied_on_device() { return copied; }

cudaError_t cudaMemcpyAsync(void* to, const void* from, std::size_t bytes, cudaMemcpyKind kind,
                            cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  if (bytes == 0) return answer(cudaErrorInvalidValue);
  if (kind == cudaMemcpyDeviceToDevice) copied += bytes;
  note(kind == cudaMemcpyDeviceToHost ? "cudaMemcpyAsync to the host" : "cudaMemcpyAsync");
  ++counts_of_thread().copies;
  return enqueue(stream, [=] { std::memmove(to, from, bytes); });
}

cudaError_t cudaMemsetAsync(void* memory, int value, std::size_t bytes, cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  if (bytes == 0) return answer(cudaErrorInvalidValue);
  ++counts_of_thread().copies;
  note("cudaMemsetAsync");
  return enqueue(stream, [=] { cuda_on_cpu::fill(memory, value, bytes); });
}

// -------------------------------------------------------------------------------------------------
// streams and events

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  cuda_on_cpu::use_context(__func__);
  *priority = stream_of(stream).priority;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int priority) {
  cuda_on_cpu::use_context(__func__);
  if (const cudaError_t error = check_unsafe(); error != cudaSuccess) return answer(error);
  if (flags != cudaStreamNonBlocking) return answer(cudaErrorInvalidValue);
  const auto made = std::make_shared<CUstream_st>(priority);
  *stream = made.get();
  const std::lock_guard lock(streams().mutex);
  streams().all.emplace(*stream, made);
  return cudaSuccess;
}

cudaError_t cudaStreamSetAttribute(cudaStream_t stream, cudaLaunchAttributeID attribute,
                                   const cudaLaunchAttributeValue* value) {
  cuda_on_cpu::use_context(__func__);
  if (attribute != cudaLaunchAttributeMemSyncDomain) return answer(cudaErrorInvalidValue);
  stream_of(stream).domain = value->memSyncDomain;
  return cudaSuccess;
}

cudaError_t cudaStreamDestroy(cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  if (const cudaError_t error = check_unsafe(); error != cudaSuccess) return answer(error);
  std::unique_lock lock(streams().mutex);
  const auto removed = streams().all.extract(stream);
  lock.unlock();  // The stream's destructor waits for its work.
  return removed ? cudaSuccess : answer(cudaErrorInvalidResourceHandle);
}

cudaError_t cudaDeviceSynchronize() {
  cuda_on_cpu::use_context(__func__);
  note("cudaDeviceSynchronize");
  ++counts_of_thread().waits;
  auto own = all_streams();
  std::erase_if(own,
                [](const auto& each) { return !is_of(each.first, cuda_on_cpu::current_device()); });
  for (const auto& [stream, _] : own) {
    if (is_captured(stream)) return check_question(stream);
  }
  cudaError_t error = stream_of(nullptr).synchronize();
  for (const auto& [_, stream] : own) {
    if (const cudaError_t failure = stream->synchronize(); failure != cudaSuccess) error = failure;
  }
  return answer(error);
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  note("cudaStreamSynchronize");
  ++counts_of_thread().waits;
  const cudaError_t error = check_question(stream);
  return error == cudaSuccess ? answer(stream_of(stream).synchronize()) : error;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  const cudaError_t error = check_question(stream);
  return error == cudaSuccess ? answer(stream_of(stream).query()) : error;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, void (*function)(void*), void* data) {
  cuda_on_cpu::use_context(__func__);
  return enqueue(stream, [=] { function(data); });
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  cuda_on_cpu::use_context(__func__);
  note("cudaEventCreate");
  *event = new CUevent_st;
  return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  cuda_on_cpu::use_context(__func__);
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  note("cudaEventRecord");
  ++cuda_on_cpu::counts_of_thread().events;
  if (!is_of(stream, event->device)) return answer(cudaErrorInvalidResourceHandle);
  const auto state = event->state;
  std::size_t number = 0;
  {
    const std::lock_guard lock(state->mutex);
    state->captured = is_captured(stream);
    if (state->captured) {
      state->point = cuda_on_cpu::point_of(stream);
      return cudaSuccess;
    }
    number = ++state->recorded;
  }
  return enqueue_cleanup(stream, [state, number] {
    const std::lock_guard lock(state->mutex);
    if (state->done < number) state->done = number;
    state->when = std::chrono::steady_clock::now();
    state->reached.notify_all();
  });
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
  cuda_on_cpu::use_context(__func__);
  if (flags != cudaEventRecordExternal) return cudaEventRecord(event, stream);
  if (!is_captured(stream)) return answer(cudaErrorIllegalState);
  return answer(cuda_on_cpu::capture_node(
      stream, [event](cudaStream_t on) { return cudaEventRecord(event, on); }));
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  cuda_on_cpu::use_context(__func__);
  if (flags == cudaEventWaitExternal) {
    if (!is_captured(stream)) return answer(cudaErrorIllegalState);
    return answer(cuda_on_cpu::capture_node(
        stream, [event](cudaStream_t on) { return cudaStreamWaitEvent(on, event); }));
  }
  note("cudaStreamWaitEvent");
  ++cuda_on_cpu::counts_of_thread().events;
  const auto state = event->state;
  std::size_t recorded = 0;
  const bool captures = is_captured(stream);
  {
    const std::lock_guard lock(state->mutex);
    if (state->captured) return answer(cuda_on_cpu::wait_for(stream, state->point));
    recorded = state->recorded;
  }
  if (captures && recorded > 0) {
    return answer(cuda_on_cpu::spoil(stream, cudaErrorStreamCaptureIsolation));
  }
  return enqueue(stream, [state, recorded] { wait_until(*state, recorded); });
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  cuda_on_cpu::use_context(__func__);
  note("cudaEventSynchronize");
  ++counts_of_thread().waits;
  if (const cudaError_t error = check_unsafe(); error != cudaSuccess) return answer(error);
  CUevent_st::State& state = *event->state;
  std::size_t recorded = 0;
  {
    const std::lock_guard lock(state.mutex);
    if (state.captured) return answer(cudaErrorCapturedEvent);
    recorded = state.recorded;
  }
  wait_until(state, recorded);
  return cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  cuda_on_cpu::use_context(__func__);
  note("cudaEventQuery");
  if (const cudaError_t error = check_unsafe(); error != cudaSuccess) return answer(error);
  if (failing_queries > 0) {
    --failing_queries;
    return answer(cudaErrorLaunchFailure);
  }
  CUevent_st::State& state = *event->state;
  const std::lock_guard lock(state.mutex);
  if (state.captured) return answer(cudaErrorCapturedEvent);
  return answer(state.done >= state.recorded ? cudaSuccess : cudaErrorNotReady);
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t begin, cudaEvent_t end) {
  if (cudaEventQuery(begin) != cudaSuccess || cudaEventQuery(end) != cudaSuccess) {
    return cudaErrorNotReady;
  }
  *milliseconds =
      std::chrono::duration<float, std::milli>(end->state->when - begin->state->when).count();
  return cudaSuccess;
}
