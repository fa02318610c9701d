// SPDX-License-Identifier: MIT
#include "cuda_on_cpu/capture.hpp"

#include <algorithm>
#include <cstdio>
#include <map>
#include <mutex>
#include <new>
#include <thread>
#include <utility>

#include "cuda_on_cpu/runtime.hpp"

using cuda_on_cpu::answer;
using cuda_on_cpu::Capture;

struct cuda_on_cpu::Capture {
  unsigned long long id;
  CUstream_st* origin;
  cudaStreamCaptureMode mode;
  std::thread::id thread;
  std::shared_ptr<CUgraph_st> graph;
  bool valid = true;
  std::vector<std::set<std::size_t>> needs = {};            ///< the dependencies of each node
  std::map<CUstream_st*, std::set<std::size_t>> ends = {};  ///< those of each stream's next node

  /// Puts the graph's work in the order of its replays. Returns false if some node is not joined.
  bool sort() {
    std::vector<CUgraph_st::Node> sorted;
    std::set<std::size_t> left = ends[origin];
    for (std::size_t node = needs.size(); node-- > 0;) {
      if (!left.contains(node)) return false;
      left.insert(needs[node].begin(), needs[node].end());
    }
    while (!left.empty()) {
      const std::size_t next = *std::find_if(left.rbegin(), left.rend(), [&](std::size_t node) {
        return std::none_of(needs[node].begin(), needs[node].end(),
                            [&](std::size_t needed) { return left.contains(needed); });
      });
      sorted.push_back(std::move(graph->work[next]));
      left.erase(next);
    }
    graph->work = std::move(sorted);
    return true;
  }
};

struct CUgraphExec_st {
  std::shared_ptr<CUgraph_st> graph;
};

namespace {

struct Captures {
  std::mutex mutex;
  unsigned long long begun = 0;
  std::map<CUstream_st*, std::shared_ptr<Capture>> all;  // keyed by the captured stream
  std::map<cudaGraph_t, std::shared_ptr<CUgraph_st>> graphs;
};

Captures& captures() {
  static auto& the_captures = *new Captures;  // never destroyed: an abort may end after main
  return the_captures;
}

thread_local cudaStreamCaptureMode thread_mode = cudaStreamCaptureModeGlobal;

std::shared_ptr<CUgraph_st> new_graph() {
  return {new CUgraph_st, [](CUgraph_st* graph) {
            for (void* memory : graph->memory) cuda_on_cpu::release(memory);
            delete graph;
          }};
}

}  // namespace

namespace cuda_on_cpu {

cudaError_t check_unsafe() {
  if (thread_mode == cudaStreamCaptureModeRelaxed) return cudaSuccess;
  const std::lock_guard lock(captures().mutex);
  bool forbidden = false;
  for (auto& [_, of_stream] : captures().all) {
    Capture& capture = *of_stream;
    const bool own = capture.thread == std::this_thread::get_id();
    const bool forbids = own ? capture.mode != cudaStreamCaptureModeRelaxed
                             : thread_mode == cudaStreamCaptureModeGlobal &&
                                   capture.mode == cudaStreamCaptureModeGlobal;
    if (!forbids) continue;
    capture.valid = false;
    forbidden = true;
  }
  if (!forbidden) return cudaSuccess;
  std::fprintf(stderr, "cuda_on_cpu: an unsafe call while a stream is captured\n");
  return cudaErrorStreamCaptureUnsupported;
}

bool is_captured(CUstream_st* stream) {
  const std::lock_guard lock(captures().mutex);
  return captures().all.contains(stream);
}

cudaError_t capture(CUstream_st* stream, std::function<void()> work) {
  return capture_node(stream,
                      [body = std::move(work)](cudaStream_t on) { return enqueue(on, body); });
}

cudaError_t capture_node(CUstream_st* stream, CUgraph_st::Node node) {
  const std::lock_guard lock(captures().mutex);
  Capture& capture = *captures().all.at(stream);
  if (!capture.valid) return cudaErrorStreamCaptureInvalidated;
  capture.needs.push_back(std::exchange(capture.ends[stream], {capture.needs.size()}));
  capture.graph->work.push_back(std::move(node));
  return cudaSuccess;
}

CapturePoint point_of(CUstream_st* stream) {
  const std::lock_guard lock(captures().mutex);
  const std::shared_ptr<Capture>& capture = captures().all.at(stream);
  return {capture, capture->ends[stream]};
}

cudaError_t wait_for(CUstream_st* stream, const CapturePoint& point) {
  const std::lock_guard lock(captures().mutex);
  const std::shared_ptr<Capture> capture = point.capture.lock();
  if (!capture) return cudaErrorInvalidValue;
  if (stream == nullptr) return cudaErrorStreamCaptureUnsupported;
  if (captures().all.emplace(stream, capture).first->second != capture)
    return cudaErrorStreamCaptureMerge;
  capture->ends[stream].insert(point.nodes.begin(), point.nodes.end());
  return cudaSuccess;
}

bool is_captured_memory(CUstream_st* stream, void* memory) {
  const std::lock_guard lock(captures().mutex);
  const std::vector<void*>& all = captures().all.at(stream)->graph->memory;
  return std::find(all.begin(), all.end(), memory) != all.end();
}

cudaError_t spoil(CUstream_st* stream, cudaError_t error) {
  const std::lock_guard lock(captures().mutex);
  captures().all.at(stream)->valid = false;
  std::fprintf(stderr, "cuda_on_cpu: a call that spoils a capture\n");
  return error;
}

void capture_memory(CUstream_st* stream, void* memory) {
  const std::lock_guard lock(captures().mutex);
  captures().all.at(stream)->graph->memory.push_back(memory);
}

}  // namespace cuda_on_cpu

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  cuda_on_cpu::use_context(__func__);
  std::swap(thread_mode, *mode);
  return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  cuda_on_cpu::use_context(__func__);
  if (stream == nullptr) return answer(cudaErrorStreamCaptureUnsupported);
  const std::lock_guard lock(captures().mutex);
  const auto capture = std::make_shared<Capture>(
      Capture{++captures().begun, stream, mode, std::this_thread::get_id(), new_graph()});
  const bool fresh = captures().all.emplace(stream, capture).second;
  return fresh ? cudaSuccess : answer(cudaErrorIllegalState);
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  cuda_on_cpu::use_context(__func__);
  *graph = nullptr;
  const std::lock_guard lock(captures().mutex);
  const auto found = captures().all.find(stream);
  if (found == captures().all.end()) return answer(cudaErrorIllegalState);
  const std::shared_ptr<Capture> ended = found->second;
  Capture& capture = *ended;
  if (capture.origin != stream) return answer(cudaErrorStreamCaptureUnmatched);
  if (capture.mode != cudaStreamCaptureModeRelaxed &&
      capture.thread != std::this_thread::get_id()) {
    return answer(cudaErrorStreamCaptureWrongThread);
  }
  std::erase_if(captures().all, [&](const auto& entry) { return entry.second == ended; });
  if (!capture.valid) return answer(cudaErrorStreamCaptureInvalidated);
  if (!capture.sort()) return answer(cudaErrorStreamCaptureUnjoined);
  *graph = capture.graph.get();
  captures().graphs[*graph] = capture.graph;
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  cuda_on_cpu::use_context(__func__);
  unsigned long long id = 0;
  return cudaStreamGetCaptureInfo(stream, status, &id);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* graph) {
  cuda_on_cpu::use_context(__func__);
  const std::lock_guard lock(captures().mutex);
  const auto found = captures().all.find(stream);
  if (found != captures().all.end()) {
    *id = found->second->id;
    if (graph != nullptr) *graph = found->second->graph.get();
  }
  *status = found == captures().all.end() ? cudaStreamCaptureStatusNone
            : found->second->valid        ? cudaStreamCaptureStatusActive
                                          : cudaStreamCaptureStatusInvalidated;
  return cudaSuccess;
}

// -------------------------------------------------------------------------------------------------
// graphs

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* executable, cudaGraph_t graph,
                                 unsigned long long) {
  cuda_on_cpu::use_context(__func__);
  const std::lock_guard lock(captures().mutex);
  const auto found = captures().graphs.find(graph);
  if (found == captures().graphs.end()) return answer(cudaErrorInvalidValue);
  *executable = new CUgraphExec_st{found->second};
  return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  for (const auto& work : executable->graph->work) {
    if (const cudaError_t error = work(stream); error != cudaSuccess) return error;
  }
  return cuda_on_cpu::enqueue(stream, [kept_until_here = executable->graph] {});
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t executable) {
  cuda_on_cpu::use_context(__func__);
  delete executable;
  return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
  cuda_on_cpu::use_context(__func__);
  const std::lock_guard lock(captures().mutex);
  return captures().graphs.erase(graph) > 0 ? cudaSuccess : answer(cudaErrorInvalidValue);
}
