// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/replay_log.hpp"

#include <algorithm>
#include <atomic>
#include <utility>

namespace byzccl::cuda {

CudaReplayLog::CudaReplayLog(std::shared_ptr<StreamPair> streams,
                             std::span<const std::span<const std::byte>> pieces)
    : streams_(std::move(streams)),
      count_(take_host_words(), [](unsigned* word) { give_back_host_words(word); }) {
  for (const std::span<const std::byte> piece : pieces) ring_.record_bytes += piece.size();
  ring_.slots = kMaxRecords + 1;  // A running replay may be writing one of them.
  // An allocation on the captured stream would belong to the graph.
  records_ = allocate_uncached(ring_.slots * ring_.record_bytes, streams_->side());
  synchronize(streams_->side());
  ring_.records = static_cast<std::byte*>(records_.get());
  ring_.count = count_.get();
  kernels::log_replay(ring_, pieces, streams_->aborted_word(),
                      streams_->peer_kernels()->fault_word(), streams_->compute());
}

std::vector<ReplayLog::Record> CudaReplayLog::take() {
  const std::lock_guard lock(mutex_);
  const std::atomic_ref count(*count_);
  const unsigned end = count.load();
  std::vector<Record> records;
  if (end == taken_) return records;
  const BesideCaptures beside;
  const DeviceScope scope(streams_->device());
  for (unsigned replay = end - std::min(end - taken_, kMaxRecords); replay != end; ++replay) {
    Record record(ring_.record_bytes);
    check(cudaMemcpyAsync(record.data(), ring_.records + replay % ring_.slots * record.size(),
                          record.size(), cudaMemcpyDeviceToHost, streams_->side()),
          "cudaMemcpyAsync");
    synchronize(streams_->side());
    // Later replays may have begun to overwrite the slot during the copy.
    if (count.load() - replay < ring_.slots) records.push_back(std::move(record));
  }
  taken_ = end;
  return records;
}

}  // namespace byzccl::cuda
