// SPDX-License-Identifier: MIT
// The calls of the CUDA runtime that only torch makes, and a trace of all calls for tests.

#include "torch_on_cpu/runtime.hpp"

#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <memory>
#include <mutex>
#include <string>
#include <utility>

#include "cuda_on_cpu/capture.hpp"
#include "cuda_on_cpu/runtime.hpp"

namespace torch_on_cpu {
namespace {

std::mutex trace_mutex;
std::string trace;

/// A kernel is given by its offset in its library, because its symbol is not exported.
void add_to_trace(const char* call, const void* kernel) {
  std::string line = call;
  if (Dl_info library{}; kernel != nullptr && dladdr(kernel, &library) != 0) {
    const auto offset = static_cast<const char*>(kernel) - static_cast<char*>(library.dli_fbase);
    line += " " + std::to_string(offset);
  }
  const std::lock_guard lock(trace_mutex);
  trace += line + "\n";
}

}  // namespace

int launch_operator(const char* name, CUstream_st* stream, std::function<void()> work) {
  cuda_on_cpu::use_context(name);
  cuda_on_cpu::note(name);
  return cuda_on_cpu::enqueue(stream, std::move(work));
}

bool is_pinned(const void* memory) { return cuda_on_cpu::is_pinned(memory); }

bool has_context(int device) { return cuda_on_cpu::has_context(device); }

std::size_t memory_bytes() {
  cudaDeviceProp properties{};
  cudaGetDeviceProperties(&properties, 0);
  return properties.totalGlobalMem;
}

extern "C" {

void torch_on_cpu_begin_trace() {
  const std::lock_guard lock(trace_mutex);
  trace.clear();
  cuda_on_cpu::set_observer(&add_to_trace);
}

/// Returns a line for each call of any thread. The text stays valid until this thread's next call.
const char* torch_on_cpu_end_trace() {
  thread_local std::string ended;
  cuda_on_cpu::set_observer(nullptr);
  const std::lock_guard lock(trace_mutex);
  return (ended = trace).c_str();
}

/// An empty CUDA_VISIBLE_DEVICES hides all devices, as it does from the driver.
cudaError_t cudaGetDeviceCount(int* count) {
  const char* const visible = std::getenv("CUDA_VISIBLE_DEVICES");
  const bool are_hidden = visible != nullptr && *visible == '\0';
  *count = are_hidden ? 0 : cuda_on_cpu::machine().devices;
  return are_hidden ? cuda_on_cpu::answer(cudaErrorNoDevice) : cudaSuccess;
}

cudaError_t cudaPeekAtLastError() { return cuda_on_cpu::answer(cudaGetLastError()); }

cudaError_t cudaEventCreate(cudaEvent_t* event) {
  return cudaEventCreateWithFlags(event, cudaEventDefault);
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph,
                                          unsigned long long flags) {
  return cudaGraphInstantiate(executable, graph, flags);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, void* nodes, std::size_t* count) {
  *count = graph->work.size();
  return nodes == nullptr ? cudaSuccess : cuda_on_cpu::answer(cudaErrorInvalidValue);
}

/// Torch gives each user object one reference, and moves it into a graph at once.
cudaError_t cudaUserObjectCreate(std::shared_ptr<void>** object, void* data,
                                 void (*destroy)(void*)) {
  *object = new std::shared_ptr<void>(data, destroy);
  return cudaSuccess;
}

cudaError_t cudaGraphRetainUserObject(cudaGraph_t graph, std::shared_ptr<void>* object) {
  graph->user_objects.push_back(std::move(*object));
  delete object;
  return cudaSuccess;
}

/// Every launch of one of torch's own kernels begins with this call. Torch looks for its error in
/// the emulator, so it would not notice that the real runtime has skipped the launch.
unsigned __cudaPushCallConfiguration() {  // NOLINT(bugprone-reserved-identifier)
  std::fprintf(stderr, "torch_on_cpu: torch has launched a kernel that no operator replaces\n");
  return cuda_on_cpu::answer(cudaErrorLaunchFailure);
}

}  // extern "C"

}  // namespace torch_on_cpu
