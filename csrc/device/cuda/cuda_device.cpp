// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/cuda_device.hpp"

#include <algorithm>
#include <byzccl/rules/digest.hpp>
#include <byzccl/rules/select.hpp>
#include <cstddef>
#include <mutex>
#include <utility>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/cuda/stream_event.hpp"
#include "csrc/device/cuda/stream_pair.hpp"
#include "kernels/decide_bucket.hpp"
#include "kernels/fill_nan.hpp"
#include "kernels/integrity/launch_integrity.hpp"
#include "kernels/join_shards.hpp"
#include "kernels/launch.hpp"
#include "kernels/result_check.hpp"

namespace byzccl::cuda {
namespace {

// The pinned memory through which a communicator reads its reports.
constexpr std::size_t kStagingBytes = std::size_t{256} << 10;

/// It is taken with the communicator, because a later allocation could wait for a stalled device.
std::shared_ptr<unsigned> take_staging() {
  constexpr std::size_t kWords = kStagingBytes / sizeof(unsigned);
  return {take_host_words(kWords), [](unsigned* words) { give_back_host_words(words, kWords); }};
}

class CudaDevice final : public Device {
 public:
  explicit CudaDevice(cudaStream_t stream, std::shared_ptr<unsigned> staging = nullptr)
      : device_(current_device()), stream_(stream), staging_(std::move(staging)) {}
  explicit CudaDevice(std::shared_ptr<StreamPair> streams)
      : streams_(std::move(streams)),
        device_(streams_->device()),
        stream_(streams_->compute()),
        staging_for_reader_(take_staging()) {}

  std::string_view kind() const override { return "cuda"; }
  bool enqueues() const override { return true; }
  void use_device() override {
    check(cudaSetDevice(device_), "cudaSetDevice");
    // The mode stays relaxed: this thread queries its streams while other threads capture graphs.
    cudaStreamCaptureMode mode = cudaStreamCaptureModeRelaxed;
    check(cudaThreadExchangeStreamCaptureMode(&mode), "cudaThreadExchangeStreamCaptureMode");
  }

  std::shared_ptr<const DeviceEvent> record_event() override {
    if (!streams_) return record_on(stream_);
    const DeviceScope scope(device_);
    streams_->await_sums();
    return streams_->peer_kernels()->record_end(stream_);
  }
  std::shared_ptr<const DeviceEvent> record_caller_event(CUstream_st* caller) override {
    return record_on(caller);
  }

  void wait_event(const DeviceEvent& event) override {
    hold(event, stream_);
    if (streams_) hold(event, streams_->comm());
  }

  void caller_wait_event(const DeviceEvent& event, CUstream_st* caller) override {
    const DeviceScope scope(device_);  // the default stream is the current device's
    hold(event, caller);
  }

  std::shared_ptr<FusedReducer> fused() override { return streams_ ? streams_->fused() : nullptr; }

  std::shared_ptr<PlannedDevice> make_planned(int rank, int ranks) override {
    return streams_ ? cuda::make_planned(rank, ranks, streams_) : nullptr;
  }

  std::uint64_t capture_of(CUstream_st* caller) override {
    const DeviceScope scope(device_);
    return cuda::capture_of(caller);
  }

  std::uint64_t capture() override { return capture_of(stream_); }

  Device& reader() override {
    if (!streams_) return *this;
    std::call_once(has_reader_, [&] {
      reader_ = std::make_unique<CudaDevice>(streams_->side(), staging_for_reader_);
    });
    return *reader_;
  }

  void join_shards(const void* table, std::size_t row_bytes, const rules::Grid& grid, DType dtype,
                   void* out) override {
    kernels::join_shards(table, row_bytes, grid, dtype, out, stream_);
  }

  std::shared_ptr<void> allocate_for_peers(std::size_t bytes,
                                           std::chrono::milliseconds rest) override {
    const DeviceScope scope(device_);
    return streams_ ? streams_->peer_vectors().allocate(bytes, rest) : allocate(bytes);
  }
  std::uint64_t place_for_peers(const void* x, std::size_t bytes) override {
    return streams_ ? streams_->peer_vectors().place_of(x, bytes) : 0;
  }

  std::shared_ptr<void> allocate(std::size_t bytes) override {
    return streams_ ? streams_->allocate(bytes) : cuda::allocate(bytes, stream_);
  }

  std::shared_ptr<void> allocate_receive_buffer(std::size_t bytes) override {
    return streams_ ? streams_->allocate_receive_buffer(bytes) : allocate(bytes);
  }

  bool free_unused_buffers() noexcept override {
    return streams_ && streams_->free_unused_buffers();
  }

  /// On the stream of the messages, the kernel sees any abort that has cut one of them short.
  std::shared_ptr<void> begin_completion_check(int ranks) override {
    std::shared_ptr<void> sum = allocate(sizeof(kernels::CompletionSum));
    streams_->comm_after_compute();
    kernels::begin_completion_check(ranks, streams_->aborted_word(), streams_->completion_count(),
                                    static_cast<kernels::CompletionSum*>(sum.get()),
                                    streams_->comm());
    return sum;
  }

  std::shared_ptr<void> write_record(const rules::ResultCheck& job,
                                     std::span<const rules::CheckedBlock> blocks) override {
    // The stream of the messages reads the digests, so they must live as long as the sum.
    std::shared_ptr<void> memory =
        allocate(sizeof(kernels::CompletionSum) + blocks.size() * sizeof(std::uint64_t));
    auto* const sum = static_cast<kernels::CompletionSum*>(memory.get());
    auto* const digests = reinterpret_cast<std::uint64_t*>(sum + 1);
    const auto scratch = allocate(kernels::read_results_scratch_bytes(blocks, job.sums));
    streams_->await_sums();
    kernels::read_results(job, blocks, digests, scratch.get(), stream_);
    if (job.ranks > 1) streams_->comm_after_compute();
    kernels::complete_record(job, {digests, blocks.size()}, streams_->aborted_word(),
                             streams_->completion_count(), sum,
                             job.ranks > 1 ? streams_->comm() : stream_);
    return memory;
  }

  void judge_records(const rules::ResultCheck& job, void* completion) override {
    kernels::judge_records(job, static_cast<kernels::CompletionSum*>(completion), stream_);
  }

  void fill_nan_if_aborted(std::span<const std::span<std::byte>> results,
                           const void* completion) override {
    if (!streams_) return;
    streams_->await_sums();
    kernels::fill_nan_if(
        {streams_->aborted_word(), streams_->peer_kernels()->fault_word(),
         static_cast<const kernels::CompletionSum*>(completion), streams_->incomplete_word()},
        results, stream_);
  }

  void fill(void* memory, std::uint8_t value, std::size_t bytes) override {
    if (bytes > 0) check(cudaMemsetAsync(memory, value, bytes, stream_), "cudaMemsetAsync");
  }

  void copy(void* to, const void* from, std::size_t bytes) override {
    if (bytes == 0) return;
    check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToDevice, stream_), "cudaMemcpyAsync");
  }

  void read(void* to, const void* from, std::size_t bytes) override {
    const BesideCaptures beside(device_);
    if (bytes > 0) {
      check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyDeviceToHost, stream_), "cudaMemcpyAsync");
    }
    synchronize(stream_);
  }

  void write(void* to, const void* from, std::size_t bytes) override {
    const BesideCaptures beside(device_);
    check(cudaMemcpyAsync(to, from, bytes, cudaMemcpyHostToDevice, stream_), "cudaMemcpyAsync");
    synchronize(stream_);
  }

  /// A copy to pageable memory blocks, so the pieces are collected in pinned memory.
  void read_all(std::byte* to, std::span<const std::span<const std::byte>> pieces) override {
    if (!staging_) return Device::read_all(to, pieces);
    const BesideCaptures beside(device_);
    const std::lock_guard lock(staging_mutex_);
    auto* const staging = reinterpret_cast<std::byte*>(staging_.get());
    std::size_t staged = 0;
    const auto flush = [&] {
      synchronize(stream_);
      to = std::copy_n(staging, std::exchange(staged, 0), to);
    };
    for (std::span<const std::byte> piece : pieces) {
      while (!piece.empty()) {
        if (staged == kStagingBytes) flush();
        const std::size_t bytes = std::min(piece.size(), kStagingBytes - staged);
        check(
            cudaMemcpyAsync(staging + staged, piece.data(), bytes, cudaMemcpyDeviceToHost, stream_),
            "cudaMemcpyAsync");
        staged += bytes;
        piece = piece.subspan(bytes);
      }
    }
    flush();
  }

  void widen(const Rows& rows, float* wide, std::int64_t stride) override {
    widen_rows(rows, wide, stride, stream_);
  }

  /// A centre would be rounded to 16 bits.
  bool measures_narrow(const Plan& plan) const override {
    return kernels::has_order_of_float32(plan.lines) && !plan.needs_centre;
  }

  bool combines_narrow(const Plan& plan) const override {
    return plan.combiner == Combiner::kWeightedSum && plan.ranks > 1;
  }

  Digest digest(const void* x, std::int64_t columns, DType dtype) override {
    rules::DigestSums sums;
    const auto on_device = allocate(sizeof sums);
    auto* const to = static_cast<rules::DigestSums*>(on_device.get());
    clear(to, sizeof sums);
    kernels::digest(x, columns, dtype, to, nullptr, stream_);
    read(&sums, to, sizeof sums);
    return {rules::digest_value(sums, columns), sums.odd == 0};
  }

  std::shared_ptr<void> hash_chunks(std::span<const rules::MessageView> messages) override {
    const std::size_t bytes = messages.size() * sizeof(rules::ChunkHashes);
    std::shared_ptr<void> hashes = allocate(bytes);
    clear(hashes.get(), bytes);
    kernels::message_digests(messages, static_cast<rules::ChunkHashes*>(hashes.get()), stream_);
    return hashes;
  }

  std::shared_ptr<void> project(std::span<const rules::ProjectedView> vectors,
                                DType dtype) override {
    std::shared_ptr<void> sums = allocate(vectors.size() * 2 * sizeof(double));
    const auto scratch = allocate(kernels::projection_scratch_bytes(vectors));
    kernels::projections(vectors, dtype, static_cast<double*>(sums.get()), scratch.get(), stream_);
    return sums;
  }

  void pairwise_distances(const Plan& plan, const rules::Decision& decision, const Rows& vectors,
                          std::int64_t tile, double* sums) override {
    shard_distances(plan, decision, vectors, tile, 1, sums, stream_);
  }

  void norms(const Plan& plan, const Rows& vectors, std::int64_t tile, double* sums) override {
    shard_norms(plan, vectors, tile, 1, sums, stream_);
  }

  void add_shards(const double* shards, int count, std::size_t sums, double* total) override {
    kernels::add_shards(shards, count, static_cast<std::int64_t>(sums), total, stream_);
  }

  void scale(const Plan& plan, double* norms, const rules::Decision& decision) override {
    kernels::scale(plan, norms, decision, stream_);
  }

  void assemble(const double* pairs, int shards, int lines, int n, double* distances) override {
    kernels::spread(pairs, shards, lines, n, distances, stream_);
  }

  void select(const Plan& plan, const rules::Distances& distances,
              const rules::Decision& decision) override {
    const auto scratch = allocate(rules::select_scratch_bytes(plan));
    kernels::select(plan, distances, decision, scratch.get(), stream_);
  }

  void apply_budget(const Plan& plan, const rules::BudgetCall& call, const double* D,
                    const rules::Decision& decision) override {
    kernels::apply_budget(plan, call, D, decision, stream_);
  }

  void weigh(std::span<const double> weights, const rules::Decision& decision) override {
    kernels::weigh(weights, decision, stream_);
  }

  void combine(const Plan& plan, const rules::Decision& decision, const Rows& rows,
               void* out) override {
    const kernels::Vectors x{rows.x, rows.columns, rows.dtype};
    if (plan.rows == 0) {
      return kernels::combine_columns(x, plan.window, nullptr, decision.outcome, out, stream_);
    }
    if (plan.ranks == 1 && plan.combiner == Combiner::kWeightedSum) {
      return kernels::weigh_vector(x, decision, out, stream_);
    }
    const auto mixes = allocate(kernels::mix_bytes(plan.rows));
    kernels::list_selected(plan, decision, rows.has_previous(plan), mixes.get(), stream_);
    if (rows.widens) {
      return kernels::wide_sum(x, mixes.get(), decision.outcome, static_cast<float*>(out), stream_);
    }
    if (plan.combiner == Combiner::kWeightedSum) {
      kernels::weighted_sum(x, mixes.get(), decision.outcome, out, stream_);
      return;
    }
    if (plan.kind == RuleKind::kBulyan && !plan.has_pre_aggregations()) {  // Its rows are vectors.
      return kernels::combine_columns(x, plan.window, mixes.get(), decision.outcome, out, stream_);
    }
    if (std::max<std::size_t>(x.x.size(), plan.rows) <= kernels::kMaxMixed) {
      kernels::combine_mixes(x, plan.window, mixes.get(), decision.outcome, out, stream_);
      return;
    }
    const auto scratch = allocate(kernels::many_mixes_scratch_bytes());
    kernels::combine_many_mixes(x, plan, decision, mixes.get(), scratch.get(), out, stream_);
  }

  void summarize(const rules::SketchedView& vector, void* summary) override {
    const auto scratch = allocate(kernels::sketch_scratch_bytes(vector));
    kernels::summarize(vector, summary, scratch.get(), stream_);
  }

  void accumulate_sketches(const Rows& vectors, std::uint64_t seed, std::int64_t first,
                           double* sums) override {
    const kernels::Vectors rows{vectors.x, vectors.columns, vectors.dtype};
    const auto scratch = allocate(kernels::sketches_scratch_bytes(rows, first));
    kernels::accumulate_sketches(rows, seed, first, sums, scratch.get(), stream_);
  }

  std::shared_ptr<void> measure_summaries(const void* rows, std::size_t row_bytes, int vectors,
                                          DType dtype) override {
    std::shared_ptr<void> measures = allocate(rules::measure_count(vectors) * sizeof(double));
    kernels::measure_summaries({rows, row_bytes, vectors, dtype},
                               static_cast<double*>(measures.get()), {}, {}, stream_);
    return measures;
  }

  void decide_bucket(const rules::BucketDecision& job, const rules::BudgetCall& call) override {
    const auto scratch = allocate(kernels::bucket_scratch_bytes(job.plan));
    kernels::decide_bucket(job, call, scratch.get(), stream_);
  }

  void take_share(const Plan& plan, const rules::Decision& decision, const rules::ShareOf& whose,
                  rules::Share* share) override {
    kernels::take_share(plan.ranks, decision, whose, share, stream_);
  }

 private:
  std::shared_ptr<const DeviceEvent> record_on(cudaStream_t stream) const {
    const DeviceScope scope(device_);  // an event belongs to the current device
    return std::make_shared<StreamEvent>(stream);
  }

  /// Orders what is enqueued on `stream` from now on after the event.
  static void hold(const DeviceEvent& event, cudaStream_t stream) {
    dynamic_cast<const StreamEvent&>(event).hold(stream);
  }

  const std::shared_ptr<StreamPair> streams_;  // null: the stream is the caller's
  const int device_;
  const cudaStream_t stream_;
  const std::shared_ptr<unsigned> staging_;  // may be null
  std::mutex staging_mutex_;
  const std::shared_ptr<unsigned> staging_for_reader_;
  std::once_flag has_reader_;
  std::unique_ptr<Device> reader_;
};

}  // namespace

std::unique_ptr<Device> make_device(cudaStream_t stream) {
  return std::make_unique<CudaDevice>(stream);
}

std::shared_ptr<Device> make_device(std::shared_ptr<StreamPair> streams) {
  return std::make_shared<CudaDevice>(std::move(streams));
}

}  // namespace byzccl::cuda
