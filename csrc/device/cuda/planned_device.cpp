// SPDX-License-Identifier: MIT
// The PlannedDevice of a communicator's CUDA streams.

#include <algorithm>
#include <atomic>
#include <list>
#include <memory>
#include <mutex>
#include <span>
#include <utility>
#include <vector>

#include "csrc/device/cuda/stream_event.hpp"
#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/device/fused.hpp"
#include "csrc/device/planned.hpp"
#include "kernels/decide_bucket.hpp"
#include "kernels/fill_nan.hpp"
#include "kernels/launch.hpp"
#include "kernels/log_replay.hpp"
#include "kernels/plan_check.hpp"
#include "kernels/votes.hpp"

namespace byzccl::cuda {
namespace {

kernels::PlanTable table_of(const CheckTable& table) {
  static_assert(CheckTable::kCheckBytes == kernels::kCheckValues * sizeof(float));
  return {static_cast<float*>(table.memory.get()),
          static_cast<int>(table.row_bytes / sizeof(float)),
          static_cast<double*>(table.weights.get())};
}

kernels::CountedVotes votes_of(const VotesOnDevice& votes) {
  return {static_cast<const double*>(votes.weights.get()), votes.of_rule.plans};
}

/// The ends of buckets that no kernel reports. The host may be many buckets ahead of the device, so
/// each has its own event. Any call of CUDA may block, so none is made under the mutex.
class BucketEnds {
 public:
  /// Records the end of the work that follows so many checks. Thread-safe.
  void record(unsigned checks, cudaStream_t stream) {
    std::list<End> end;
    end.emplace_back(checks * kernels::kPlanStages).event.record(stream);
    const std::lock_guard lock(mutex_);
    recorded_.splice(recorded_.end(), end);
  }

  /// Whether the device has finished the work of its progress word. It forgets all earlier work.
  /// Only one thread may call it.
  bool has_ended(unsigned progress) noexcept {
    {
      const std::lock_guard lock(mutex_);
      ends_.splice(ends_.end(), recorded_);
    }
    const BesideCaptures beside;
    const unsigned now = progress - progress % kernels::kPlanStages;
    while (!ends_.empty() && static_cast<int>(now - ends_.front().progress) > 0) ends_.pop_front();
    return !ends_.empty() && ends_.front().progress == now &&
           cudaEventQuery(ends_.front().event.get()) == cudaSuccess;
  }

 private:
  struct End {
    explicit End(unsigned word) : progress(word) {}
    unsigned progress;
    Event event;
  };

  std::mutex mutex_;  // guards `recorded_`
  std::list<End> recorded_;
  std::list<End> ends_;
};

/// The ReplayLog of these streams. The object must outlive the replays.
class CudaReplayLog final : public ReplayLog {
 public:
  /// Adds the kernel that writes the log to the capture of the compute stream.
  CudaReplayLog(std::shared_ptr<StreamPair> streams,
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

  std::vector<Record> take() override {
    const std::lock_guard lock(mutex_);
    const std::atomic_ref count(*count_);
    const unsigned end = count.load();
    std::vector<Record> records;
    if (end == taken_) return records;
    const BesideCaptures beside(streams_->device());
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

 private:
  const std::shared_ptr<StreamPair> streams_;
  const std::shared_ptr<unsigned> count_;
  std::shared_ptr<void> records_;
  kernels::ReplayRing ring_;
  std::mutex mutex_;  // guards `taken_`
  unsigned taken_ = 0;
};

class CudaPlannedDevice final : public PlannedDevice {
 public:
  CudaPlannedDevice(int rank, int ranks, std::shared_ptr<StreamPair> streams)
      : rank_(rank),
        ranks_(ranks),
        streams_(std::move(streams)),
        cache_(std::make_shared<ScratchCache>(streams_)),
        counters_(streams_->allocate(sizeof(kernels::PlanCounters))) {
    check(cudaMemsetAsync(counters_.get(), 0, sizeof(kernels::PlanCounters), streams_->compute()),
          "cudaMemsetAsync");
    unsigned* const words = take_host_words(word_count());
    memory_ = {.counters = static_cast<kernels::PlanCounters*>(counters_.get()),
               .progress = words,
               .fault = words + 1,
               .numbers = words + 2,
               .aborted = streams_->aborted_word(),
               .incomplete = streams_->incomplete_word()};
  }
  ~CudaPlannedDevice() override {
    if (streams_->is_idle()) {
      give_back_host_words(memory_.progress, word_count());
      return;
    }
    keep_forever(kept_);
    if (streams_->was_captured()) keep_forever({cache_, counters_});
  }
  CudaPlannedDevice(const CudaPlannedDevice&) = delete;
  CudaPlannedDevice& operator=(const CudaPlannedDevice&) = delete;

  std::shared_ptr<void> use_this_thread(std::uint64_t capture) override {
    struct Scopes {
      Scopes(int number, ScratchCache& cache, std::uint64_t id) : device(number), use(cache, id) {}
      DeviceScope device;
      BesideCaptures beside;
      ScratchCache::Use use;
    };
    if (capture != 0) streams_->mark_captured();
    return std::make_shared<Scopes>(streams_->device(), *cache_, capture);
  }
  void limit_kept_memory(std::size_t bytes) override { cache_->limit(bytes); }

  void begin_check(const LaunchedPlan& plan, const CheckTable& table,
                   const rules::SketchedView* summarized) override {
    begin(plan);
    if (summarized == nullptr) {
      return kernels::begin_plan_check(check_of(plan), table_of(table), streams_->compute());
    }
    const auto scratch = streams_->allocate(kernels::sketch_scratch_bytes(*summarized));
    kernels::summarize_for_check(*summarized, check_of(plan), table_of(table), scratch.get(),
                                 streams_->compute());
  }
  void compare(const LaunchedPlan& plan, const CheckTable& table) override {
    if (!table.measures) {
      return kernels::compare_plans(check_of(plan), table_of(table), streams_->compute());
    }
    kernels::measure_summaries({table.memory.get(), table.row_bytes, table.ranks},
                               static_cast<double*>(table.measures.get()), check_of(plan),
                               table_of(table), streams_->compute());
  }
  void check_fused(const LaunchedPlan& plan) override {
    begin(plan);
    is_fused_ = true;
    streams_->fused()->check_plan(check_of(plan), plan.is_deferred);
  }

  PreviousOnDevice take_previous(const void* x, std::int64_t columns, DType dtype) override {
    PreviousOnDevice previous{streams_->allocate(columns * size_of(dtype)),
                              streams_->allocate(sizeof(rules::DigestSums))};
    auto* const sums = static_cast<rules::DigestSums*>(previous.digest.get());
    check(cudaMemsetAsync(sums, 0, sizeof *sums, streams_->compute()), "cudaMemsetAsync");
    kernels::digest(x, columns, dtype, sums, previous.copy.get(), streams_->compute());
    kernels::clear_odd(previous.copy.get(), columns, dtype, sums, streams_->compute());
    return previous;
  }

  /// The other streams may be waiting for other ranks, and this wait has no timeout.
  const Plan* upload(std::span<const Plan> plans) override {
    const cudaStream_t side = streams_->side();
    void* const copy = kept_.emplace_back(allocate_uncached(plans.size_bytes(), side)).get();
    check(cudaMemcpyAsync(copy, plans.data(), plans.size_bytes(), cudaMemcpyHostToDevice, side),
          "cudaMemcpyAsync");
    synchronize(side);
    return static_cast<const Plan*>(copy);
  }
  void cast_vote(double weight, double* weights) override {
    kernels::cast_vote(weight, rank_, ranks_, weights, streams_->compute());
  }
  std::shared_ptr<void> count_votes(const double* weights, std::span<const int> voters, int members,
                                    double weight_cap) override {
    std::shared_ptr<void> counted = streams_->allocate(voters.size() * sizeof(double));
    kernels::count_votes(weights, voters, members, weight_cap, static_cast<double*>(counted.get()),
                         streams_->compute());
    return counted;
  }
  std::shared_ptr<void> count_subgroup_votes(const double* weights, int voters, int members,
                                             double weight_cap,
                                             const SubgroupWeights& subgroups) override {
    std::shared_ptr<void> counted =
        streams_->allocate(sizeof(double) * (voters / subgroups.count + 1));
    kernels::count_subgroup_votes(
        {weights, voters, members, subgroups.count, subgroups.own, weight_cap},
        static_cast<double*>(counted.get()), subgroups.data(), streams_->compute());
    return counted;
  }
  void scale_share(const SubgroupWeights& subgroups, rules::Share* share) override {
    kernels::scale_share(subgroups.data(), subgroups.count, subgroups.own, share,
                         streams_->compute());
  }
  void scale(const VotesOnDevice& votes, const Plan& plan, double* norms,
             const rules::Decision& decision) override {
    kernels::scale_voters(votes_of(votes), plan, norms, decision, streams_->compute());
  }
  std::shared_ptr<void> centre(const VotesOnDevice& votes, const Rows& vectors) override {
    std::shared_ptr<void> out = streams_->allocate(vectors.columns * size_of(vectors.dtype));
    const auto scratch =
        streams_->allocate(kernels::centre_scratch_bytes(static_cast<int>(vectors.x.size())));
    kernels::centre_of_voters(votes_of(votes), {vectors.x, vectors.columns, vectors.dtype},
                              scratch.get(), out.get(), streams_->compute());
    return out;
  }
  void select(const VotesOnDevice& votes, const Plan& plan, const rules::Distances& distances,
              const rules::Decision& decision, const rules::BudgetCall* budget) override {
    const auto scratch =
        streams_->allocate(kernels::voter_scratch_bytes(plan) + votes.of_rule.scratch_bytes);
    kernels::select_voters(votes_of(votes), plan, distances, decision, scratch.get(),
                           streams_->compute(), budget);
  }

  std::shared_ptr<ReplayLog> log_replays(
      std::span<const std::span<const std::byte>> pieces) override {
    auto log = std::make_shared<CudaReplayLog>(streams_, pieces);
    kept_.push_back(log);
    return log;
  }

  void end(std::span<const std::span<std::byte>> results, const void* completion,
           std::int64_t* step) override {
    streams_->await_sums();
    // A capture can end only once every stream that has entered it is joined again.
    if (cache_->capture() != 0) StreamEvent(streams_->comm()).hold(streams_->compute());
    kernels::end_planned(
        memory_,
        {memory_.aborted, streams_->peer_kernels()->fault_word(),
         static_cast<const kernels::CompletionSum*>(completion), memory_.incomplete},
        results, step, streams_->compute());
  }
  std::shared_ptr<const DeviceEvent> record_end() override {
    record_last_call();
    return std::make_shared<StreamEvent>(streams_->compute());
  }
  /// Only a kernel can pass on a fault of the fused kernels, or show the progress of a replay.
  void end_bucket() override {
    if (!is_fused_ && !streams_->was_captured()) {
      return ends_.record(checks_,
                          streams_->has_open_sum() ? streams_->comm() : streams_->compute());
    }
    end({}, nullptr, nullptr);
    record_last_call();
  }

  const std::int64_t* step() const override { return &memory_.counters->step; }

  void query_bucket_ends() override {
    const unsigned word = std::atomic_ref(*memory_.progress).load();
    if (ends_.has_ended(word)) ended_ = word;
  }
  PlanProgress progress() const override {
    static_assert(static_cast<unsigned>(PlanProgress::Stage::kMismatch) ==
                  static_cast<unsigned>(kernels::PlanStage::kMismatch));
    const unsigned fault = std::atomic_ref(*memory_.fault).load();
    if (fault != 0) streams_->peer_kernels()->note_fault(fault);
    const unsigned word = std::atomic_ref(*memory_.progress).load();
    auto stage = static_cast<PlanProgress::Stage>(word % kernels::kPlanStages);
    if (word == ended_ && stage == PlanProgress::Stage::kRunning)
      stage = PlanProgress::Stage::kIdle;
    return {stage, word / kernels::kPlanStages};
  }
  std::vector<unsigned> numbers() const override {
    return {memory_.numbers, memory_.numbers + ranks_};
  }

 private:
  std::size_t word_count() const { return 2 + static_cast<std::size_t>(ranks_); }

  void record_last_call() {
    check(cudaEventRecordWithFlags(streams_->last_call().get(), streams_->compute(),
                                   cache_->capture() != 0 ? cudaEventRecordExternal : 0),
          "cudaEventRecordWithFlags");
  }

  void begin(const LaunchedPlan& plan) {
    ++checks_;
    if (plan.digest != nullptr) return;  // The check of the plan has begun this call.
    follow_last_call();
    if (plan.number != 0) {
      cache_->mark_repeated();
    } else if (plan.begins_step) {
      cache_->trim();
    }
  }

  /// Calls share counters and peer memory, so they must not overlap, on whatever streams graphs are
  /// replayed. As in NCCL, graphs wait for and record an event outside of them.
  void follow_last_call() {
    const std::uint64_t capture = cache_->capture();
    const bool is_in_graph_already =
        capture != 0 && std::exchange(last_capture_, capture) == capture;
    if (!streams_->was_captured() || is_in_graph_already) return;
    check(cudaStreamWaitEvent(streams_->compute(), streams_->last_call().get(),
                              capture != 0 ? cudaEventWaitExternal : 0),
          "cudaStreamWaitEvent");
  }

  kernels::PlanCheck check_of(const LaunchedPlan& plan) const {
    return {.memory = memory_,
            .rank = rank_,
            .ranks = ranks_,
            .number = plan.number,
            .begins_step = plan.begins_step,
            .is_replayed = cache_->capture() != 0,
            .launched = plan.step,
            .digest = static_cast<const rules::DigestSums*>(plan.digest),
            .weight = plan.weight};
  }

  const int rank_;
  const int ranks_;
  const std::shared_ptr<StreamPair> streams_;
  const std::shared_ptr<ScratchCache> cache_;
  const std::shared_ptr<void> counters_;
  std::vector<std::shared_ptr<void>> kept_;  // memory that is not freed in the order of its kernels
  kernels::PlanMemory memory_;
  std::uint64_t last_capture_ = 0;
  bool is_fused_ = false;
  unsigned checks_ = 0;  // It equals PlanCounters::checks until a graph is captured.
  BucketEnds ends_;
  std::atomic<unsigned> ended_{0};  // the latest progress word whose work is known to have ended
};

}  // namespace

std::shared_ptr<PlannedDevice> make_planned(int rank, int ranks,
                                            std::shared_ptr<StreamPair> streams) {
  const DeviceScope scope(streams->device());
  return std::make_shared<CudaPlannedDevice>(rank, ranks, std::move(streams));
}

}  // namespace byzccl::cuda
