// SPDX-License-Identifier: MIT
#include "benchmarks/gpu/steps.hpp"

#include <cuda_runtime_api.h>
#include <algorithm>
#include <byzccl/cuda.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/select.hpp>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <memory>
#include <numeric>
#include <span>
#include <vector>

#include "benchmarks/common/values.hpp"
#include "benchmarks/gpu/device.hpp"
#include "benchmarks/gpu/loops.hpp"
#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/device.hpp"
#include "kernels/decide_bucket.hpp"
#include "kernels/fused/launch_fused.hpp"
#include "kernels/integrity/launch_integrity.hpp"
#include "kernels/launch.hpp"
#include "kernels/result_check.hpp"
#include "tests/cuda/support/rank_streams.hpp"

namespace byzccl::bench {
namespace {

using Memory = std::shared_ptr<void>;

double* doubles(const Memory& memory) { return static_cast<double*>(memory.get()); }

template <class T>
std::vector<T> download(const void* from, std::size_t count, cudaStream_t stream) {
  std::vector<T> host(count);
  cuda::check(cudaMemcpyAsync(host.data(), from, count * sizeof(T), cudaMemcpyDeviceToHost, stream),
              "cudaMemcpyAsync");
  cuda::synchronize(stream);
  return host;
}

template <class T>
Memory upload(const std::vector<T>& host, cudaStream_t stream) {
  const std::size_t bytes = host.size() * sizeof(T);
  Memory memory = cuda::allocate(bytes, stream);
  cuda::check(cudaMemcpyAsync(memory.get(), host.data(), bytes, cudaMemcpyHostToDevice, stream),
              "cudaMemcpyAsync");
  cuda::synchronize(stream);
  return memory;
}

std::size_t row_bytes(const Shape& shape) { return (shape.vector_bytes() + 255) / 256 * 256; }

/// Replaces the vectors unless they have this shape already.
void prepare(DeviceVectors& vectors, const Shape& shape, cudaStream_t stream) {
  if (vectors.shape == shape) return;
  vectors = {};  // Both sets might not fit.
  void* memory = nullptr;
  cuda::check(cudaMalloc(&memory, device_bytes(shape)), "cudaMalloc");
  vectors.memory.reset(memory, [](void* bytes) { cudaFree(bytes); });
  std::byte* row = static_cast<std::byte*>(memory);
  for (int i = 0; i < shape.n; ++i, row += row_bytes(shape)) {
    fill_row(row, shape.d, shape.dtype, i, stream);
    vectors.x.push_back(row);
  }
  vectors.out = row;
  vectors.shape = shape;
}

/// A plan's selection on the device, with the distance matrix D precomputed so that it can repeat.
class Selection {
 public:
  Selection(const Plan& plan, const Rows& rows, cudaStream_t stream)
      : plan_(plan),
        dtype_(rows.dtype),
        stream_(stream),
        memory_(zeros(rules::decision_bytes(plan), stream)),
        scratch_(cuda::allocate(rules::select_scratch_bytes(plan), stream)),
        decision_(rules::decision_at(plan, memory_.get())) {
    const auto device = cuda::make_device(stream);
    const std::int64_t tile = rules::grid(rows.columns, plan.ranks).tile;
    if (plan.needs_norms) {
      const Memory norms = device->allocate(sizeof(double) * plan.n);
      device->norms(plan, rows, tile, doubles(norms));
      device->scale(plan, doubles(norms), decision_);
    }
    if (!plan.needs_distances) return;
    const Memory sums = device->allocate(sizeof(double) * (rules::pair_count(plan.lines) + 1));
    distances_ = device->allocate(sizeof(double) * plan.lines * plan.n);
    device->pairwise_distances(plan, decision_, rows, tile, doubles(sums));
    device->assemble(doubles(sums), 1, plan.lines, plan.n, doubles(distances_));
  }

  /// Enqueues the selection kernel.
  void select() const {
    kernels::select(plan_, {doubles(distances_), dtype_}, decision_, scratch_.get(), stream_);
  }
  const rules::Decision& decision() const { return decision_; }

 private:
  const Plan plan_;
  const DType dtype_;
  const cudaStream_t stream_;
  Memory memory_;     // backs decision_
  Memory distances_;  // D [lines, n]
  Memory scratch_;
  rules::Decision decision_;
};

/// The most blocks per rank for which all ranks' blocks run concurrently. An SM fits two blocks of
/// any fused kernel, and rank_streams() gives each rank whole SMs.
int most_blocks(int ranks) {
  const int share = 2 * (static_cast<int>(multiprocessors()) / ranks);
  return std::clamp(share, 1, kernels::kFusedBlocks);
}

/// Adjusts the counts to the device's float32 units: converting a 16-bit element takes one
/// operation, and a float64 operation counts twice.
Need on_device(Need need, DType dtype) {
  if (size_of(dtype) == 2) need.distance_operations += need.bytes / 2;
  if (dtype == DType::kFloat64) {
    need.distance_operations *= 2;
    need.comparator_operations *= 2;
  }
  return need;
}

/// One run of a benchmark. Each public function measures one step.
class Measuring {
 public:
  Measuring(State& state, const Case& which, const DeviceSetup& setup)
      : state_(state), case_(which), setup_(setup) {}

  void distances() { measure({distances_need(case_, n_)}, pairwise_sums(allocate_sums(n_))); }

  /// Measures a float32 baseline with one launch per pair. The counters are byzccl_seconds, `ratio`
  /// (the baseline's time over byzccl's), and relative_error, the deviation between their sums.
  void peer() {
    const Memory scratch = cuda::allocate(sizeof(double) * pair_blocks(case_.d), stream_);
    const Memory theirs = allocate_sums(1);
    const Memory ours = allocate_sums(n_);
    const double seconds =
        time([&] { distances_by_pairs(x_, case_.d, doubles(theirs), doubles(scratch), stream_); });
    const double our_seconds =
        setup_.timer.time_calls(state_.iterations(), pairwise_sums(ours)).median;
    const std::vector<double> want = download<double>(theirs.get(), pairs_, stream_);
    const std::vector<double> shards = download<double>(ours.get(), pairs_ * n_, stream_);
    double worst = 0;
    for (std::size_t pair = 0; pair < pairs_; ++pair) {
      double got = 0;
      for (int shard = 0; shard < n_; ++shard) got += shards[shard * pairs_ + pair];
      const double error = std::fabs(got - want[pair]) / want[pair];
      BYZCCL_CHECK(error < 1e-4, "the distance of pair ", pair, " is wrong by ", error);
      worst = std::max(worst, error);
    }
    state_.counters["byzccl_seconds"] = our_seconds;
    state_.counters["ratio"] = seconds / our_seconds;
    state_.counters["relative_error"] = worst;
  }

  void weighted_sum() {
    const Plan plan = byzccl::plan(Rule::parse("mean"), n_);
    const Selection selection(plan, {x_, case_.d, case_.dtype}, stream_);
    selection.select();
    const Memory mixes = cuda::allocate(kernels::mix_bytes(plan.rows), stream_);
    kernels::list_selected(plan, selection.decision(), false, mixes.get(), stream_);
    measure({sum_need(case_, n_)}, [&] {
      kernels::weighted_sum(vectors_, mixes.get(), selection.decision().outcome, out_, stream_);
    });
  }

  void columns() {
    const Window window = case_.plan().window;
    const Memory outcome = zeros(sizeof(rules::Outcome), stream_);
    measure({columns_need(case_, n_, n_)}, [&] {
      kernels::combine_columns(vectors_, window, nullptr,
                               static_cast<rules::Outcome*>(outcome.get()), out_, stream_);
    });
  }

  /// Measures the columns of the vectors that a rule has selected.
  void selected_columns() {
    const Plan plan = case_.plan();
    const Rows rows{x_, case_.d, case_.dtype};
    const Selection selection(plan, rows, stream_);
    selection.select();
    const auto device = cuda::make_device(stream_);
    measure({columns_need(case_, plan.rows, plan.rows)},
            [&] { device->combine(plan, selection.decision(), rows, out_); });
  }

  /// Measures the pass that multiplies one vector by its weight, before NCCL's sum.
  void weight_pass() {
    const Memory memory = upload(std::vector{rules::Share{{.rows = 1}, {0.125, 1}}}, stream_);
    auto* const share = static_cast<rules::Share*>(memory.get());
    const rules::Decision decision{&share->outcome, share->weights};
    const kernels::Vectors vector{x_.first(1), case_.d, case_.dtype};
    measure({memory_need(case_, 2)},
            [&] { kernels::weigh_vector(vector, decision, out_, stream_); });
  }

  /// These two measure the parts of the check of a result, which is one vector.
  void result_digest() { read_result({x_.front(), case_.vector_bytes()}, 0); }
  void result_sketch() {
    read_result(
        {.piece = {x_.front(), case_.d, case_.dtype, 1}, .shape = {case_.d, case_.dtype, n_}}, 1);
  }

  /// Measures the projection of one vector, which the integrity checks compare.
  void projection() {
    const rules::ProjectedView vector[] = {{x_.front(), case_.d, 1}};
    const Memory sums = cuda::allocate(2 * sizeof(double), stream_);
    const Memory scratch = cuda::allocate(kernels::projection_scratch_bytes(vector), stream_);
    measure({memory_need(case_, 1)}, [&] {
      kernels::projections(vector, case_.dtype, doubles(sums), scratch.get(), stream_);
    });
  }

  /// Measures the decision for a healthy bucket amid a step, which has no floor. It runs once after
  /// each flush of the cache, because other kernels run between the buckets of a job too.
  void decide_bucket() {
    std::vector<double> measures(rules::measure_count(n_));
    for (std::size_t k = 0; k < measures.size(); ++k) {
      measures[k] = 100 + static_cast<double>(nearly_normal(static_cast<std::uint32_t>(k)));
    }
    std::vector<Memory> memory{upload(measures, stream_)};
    const auto allocate = [&](std::size_t bytes) {
      return memory.emplace_back(zeros(bytes, stream_)).get();
    };
    const Plan plan = case_.plan();
    const rules::BucketDecision job{
        .plan = plan,
        .dtype = case_.dtype,
        .measures = doubles(memory.front()),
        .decision = rules::decision_at(plan, allocate(rules::decision_bytes(plan))),
        .totals = static_cast<double*>(allocate(sizeof(double) * (n_ + 1) * n_)),
        .own = 0,
        .share = static_cast<rules::Share*>(allocate(sizeof(rules::Share)))};
    rules::BudgetCall call{
        .state = static_cast<rules::BudgetState*>(allocate(sizeof(rules::BudgetState))),
        .record = static_cast<double*>(allocate(sizeof(double) * rules::budget_record_size(n_))),
        .vectors = n_};
    std::iota(call.vector, call.vector + n_, std::uint8_t{0});
    std::fill_n(call.weight, n_, 1.0);
    void* const scratch = allocate(kernels::bucket_scratch_bytes(plan));
    time([&] { kernels::decide_bucket(job, call, scratch, stream_); });
  }

  /// Measures the checksums of one message per vector.
  void digests() {
    const auto bytes = static_cast<std::int64_t>(case_.vector_bytes());
    std::vector<rules::MessageView> messages;
    for (const void* const x : x_) messages.push_back({x, bytes, messages.size()});
    const Memory hashes = zeros(messages.size() * sizeof(rules::ChunkHashes), stream_);
    measure({memory_need(case_, n_)}, [&] {
      kernels::message_digests(messages, static_cast<rules::ChunkHashes*>(hashes.get()), stream_);
    });
  }

  /// Measures the summary (sketch and norm) of one vector. Its floor is one read.
  void sketch() {
    const rules::SketchedView vector{x_.front(), case_.d, case_.dtype, 1};
    const Memory summary = cuda::allocate(rules::kSummaryValues * sizeof(double), stream_);
    const Memory scratch = cuda::allocate(kernels::sketch_scratch_bytes(vector), stream_);
    measure({memory_need(case_, 1)},
            [&] { kernels::summarize(vector, summary.get(), scratch.get(), stream_); });
  }

  /// Measures a fused all-reduce whose ranks share the device. Each rank is a stream with its own
  /// SMs. The floor is reading every vector and writing every output.
  template <kernels::FusedShape kShape>
  void fused() {
    const auto streams = test::rank_streams(n_);
    std::vector<Memory> memory;
    const auto allocate = [&](std::size_t bytes) {
      return memory.emplace_back(zeros(std::max<std::size_t>(bytes, 1), stream_)).get();
    };
    std::vector<void*> out(n_);
    std::vector<void*> control(n_);
    for (void*& each : out) each = allocate(case_.vector_bytes());
    for (void*& each : control) each = allocate(kernels::control_bytes());
    std::vector<kernels::FusedCall> calls;
    for (int rank = 0; rank < n_; ++rank) {
      kernels::FusedCall call{.plan = case_.plan(),
                              .shape = kShape,
                              .rank = rank,
                              .d = case_.d,
                              .dtype = case_.dtype,
                              .x = x_,
                              .out = out,
                              .control = control,
                              .most_blocks = most_blocks(n_),
                              .limit = std::chrono::seconds(5)};
      call.memory = allocate(kernels::fused_bytes(call));
      call.outcome = static_cast<rules::Outcome*>(allocate(sizeof(rules::Outcome)));
      calls.push_back(call);
    }
    cuda::Event begin;
    std::vector<cuda::Event> ends(n_);
    measure({memory_need(case_, 2 * n_)}, [&] {
      begin.record(stream_);
      for (int rank = 0; rank < n_; ++rank) {
        begin.hold(streams[rank].get());
        kernels::fused_all_reduce(calls[rank], streams[rank].get());
        ends[rank].record(streams[rank].get());
      }
      for (const cuda::Event& end : ends) end.hold(stream_);
    });
    // A kernel that timed out waiting for another invalidates the times.
    for (int rank = 0; rank < n_; ++rank) {
      const unsigned fault = download<unsigned>(kernels::fault_word(control[rank]), 1, stream_)[0];
      BYZCCL_CHECK(fault == 0, "rank ", rank, " missed rank ", kernels::Fault::of(fault).rank,
                   ": the kernels of ranks on one GPU did not run side by side");
    }
  }

  /// Measures a rule's selection, which has no floor.
  void select() {
    Plan plan = case_.plan();
    plan.own = 0;
    const Selection selection(plan, {x_, case_.d, case_.dtype}, stream_);
    // A fast selection runs several times in a row, to amortize the launch cost.
    const int calls = setup_.timer.time_calls(1, [&] { selection.select(); }).best < 1e-3 ? 8 : 1;
    const auto work = [&] {
      for (int i = 0; i < calls; ++i) selection.select();
    };
    add_goal(state_, case_, time(work, calls));
  }

  /// Measures a rule end to end. The counter enqueue_seconds is the host time of one call, and the
  /// counter `failed` is set if the rule failed closed.
  void aggregate() {
    const Rule rule = Rule::parse(case_.rule);
    const Caller caller{.own = case_.plan().needs_own ? 0 : -1};
    const Report report =
        cuda::explain(x_, case_.d, case_.dtype, rule, nullptr, stream_, caller).read();
    auto enqueue = std::chrono::steady_clock::duration::max();
    measure(rule_needs(case_, report.weights), [&] {
      const auto begin = std::chrono::steady_clock::now();
      cuda::aggregate(x_, case_.d, case_.dtype, rule, out_, stream_, caller);
      enqueue = std::min(enqueue, std::chrono::steady_clock::now() - begin);
    });
    state_.counters["enqueue_seconds"] = std::chrono::duration<double>(enqueue).count();
    if (report.failed) state_.counters["failed"] = 1;
  }

 private:
  /// @param sums  1 if the block has evidence, and else 0
  void read_result(const rules::CheckedBlock& block, int sums) {
    rules::ResultCheck check{.results = 1, .sums = sums};
    const Memory record = zeros(sizeof(double) * check.record_values(), stream_);
    check.records = doubles(record);
    const Memory digest = cuda::allocate(sizeof(std::uint64_t), stream_);
    const std::span blocks(&block, 1);
    const Memory scratch =
        cuda::allocate(kernels::read_results_scratch_bytes(blocks, sums), stream_);
    measure({memory_need(case_, 1)}, [&] {
      kernels::read_results(check, blocks, static_cast<std::uint64_t*>(digest.get()), scratch.get(),
                            stream_);
    });
  }

  Memory allocate_sums(int shards) const {
    return cuda::allocate(sizeof(double) * pairs_ * shards, stream_);
  }

  /// Returns the work of computing the pairwise distance sums [shards, pairs].
  std::function<void()> pairwise_sums(const Memory& sums) const {
    const std::int64_t tile = rules::grid(case_.d, n_).tile;
    const Memory scratch =
        cuda::allocate(kernels::distance_scratch_bytes(n_, case_.d, tile), stream_);
    return [this, tile, sums, scratch] {
      kernels::pairwise_distances(vectors_, tile, n_, doubles(sums), scratch.get(), stream_);
    };
  }

  /// Reports and returns the median seconds of an operation that `work` performs `calls` times, and
  /// sets the counter best_seconds.
  double time(const std::function<void()>& work, int calls = 1) {
    return run_batch(state_, 1, [&](std::int64_t count) {
      const Times times = setup_.timer.time_calls(count, work);
      state_.counters["best_seconds"] = times.best / calls;
      return times.median / calls;
    });
  }

  /// Times the work, and compares it with the floor of the passes and with its goal. The counter
  /// copy_share is the achieved bandwidth over the copy rate.
  void measure(std::vector<Need> passes, const std::function<void()>& work) {
    const double seconds = time(work);
    for (Need& need : passes) need = on_device(need, case_.dtype);
    add_floor(state_, seconds, passes, setup_.rates);
    state_.counters["copy_share"] = state_.counters["bytes"] / seconds / setup_.rates.bytes;
    add_goal(state_, case_, seconds);
  }

  State& state_;
  const Case& case_;
  const DeviceSetup& setup_;
  const int n_ = case_.n;
  const std::size_t pairs_ = rules::pair_count(n_);
  const cudaStream_t stream_ = setup_.timer.stream();
  const std::span<const void* const> x_ = setup_.vectors.x;
  const kernels::Vectors vectors_{x_, case_.d, case_.dtype};
  void* const out_ = setup_.vectors.out;
};

bool has_selection(const Plan& plan) { return plan.rows > 0; }
bool is_bulyan(const Plan& plan) { return plan.kind == RuleKind::kBulyan; }
bool is_clipped_mean(const Plan& plan) { return plan.kind == RuleKind::kClippedMean; }

}  // namespace

std::size_t device_bytes(const Shape& shape) { return (shape.n + 1) * row_bytes(shape); }

void add_steps(const Shape& shape, DeviceSetup& setup) {
  const auto add = [&](const char* step, void (Measuring::*measure)(),
                       const std::string& rule = "") {
    add_case({shape, step, rule}, [&setup, measure](State& state, const Case& which) {
      prepare(setup.vectors, which, setup.timer.stream());
      (Measuring(state, which, setup).*measure)();
    });
  };
  const bool is_float32 = shape.dtype == DType::kFloat32;
  if (shape.n > 1) add("distances", &Measuring::distances);
  if (shape.n > 1 && is_float32) add("peer", &Measuring::peer);
  add("weighted_sum", &Measuring::weighted_sum);
  for (const std::string& rule : rule_texts(shape, is_coordinate_wise)) {
    add("columns", &Measuring::columns, rule);
  }
  if (shape.n > 2) {
    add("columns", &Measuring::selected_columns, rule_texts(shape, is_bulyan).front());
    add("decide_bucket", &Measuring::decide_bucket, rule_texts(shape, is_clipped_mean).front());
  }
  add("digests", &Measuring::digests);
  add("sketch", &Measuring::sketch);
  add("weight_pass", &Measuring::weight_pass);
  add("result_digest", &Measuring::result_digest);
  add("result_sketch", &Measuring::result_sketch);
  add("projection", &Measuring::projection);
  for (const std::string rule : {"median", "krum(f=0)", "nnm+trimmed_mean(f=1)"}) {
    if (shape.n == 1 || (shape.n == 2 && rule != "median")) continue;
    if (!kernels::fuses(plan(Rule::parse(rule), shape.n), shape.dtype)) continue;
    add("fused", &Measuring::fused<kernels::FusedShape::kSharded>, rule);
    // In the fused ring every rank stores all vectors, which limits the size.
    if (shape.n <= 4 || shape.d <= 1'000'000) {
      add("fused_ring", &Measuring::fused<kernels::FusedShape::kRing>, rule);
    }
  }
  for (const std::string& rule : rule_texts(shape, has_selection)) {
    add("select", &Measuring::select, rule);
  }
  for (const std::string& rule : rule_texts(shape, any_rule)) {
    add("aggregate", &Measuring::aggregate, rule);
  }
}

}  // namespace byzccl::bench
