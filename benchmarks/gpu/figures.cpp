// SPDX-License-Identifier: MIT
#include "benchmarks/gpu/figures.hpp"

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
#include <span>
#include <utility>
#include <vector>

#include "benchmarks/common/cases.hpp"
#include "benchmarks/gpu/device.hpp"
#include "benchmarks/gpu/goals.hpp"
#include "benchmarks/gpu/loops.hpp"
#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/device.hpp"
#include "kernels/fused/launch_fused.hpp"
#include "kernels/integrity/launch_integrity.hpp"
#include "kernels/launch.hpp"
#include "tests/cuda/support/rank_streams.hpp"

namespace byzccl::bench {
namespace {

// A plan's selection on the device, with the distance matrix D precomputed so that it can repeat.

class Selection {
 public:
  Selection(const Plan& plan, const Rows& rows, cudaStream_t stream);

  /// Enqueues the selection kernel.
  void select() const;
  const rules::Decision& decision() const { return decision_; }

 private:
  const Plan plan_;
  const DType dtype_;
  const cudaStream_t stream_;
  std::shared_ptr<void> memory_;     // backs decision_
  std::shared_ptr<void> distances_;  // D [lines, n]
  std::shared_ptr<void> scratch_;
  rules::Decision decision_;
};

Selection::Selection(const Plan& plan, const Rows& rows, cudaStream_t stream)
    : plan_(plan),
      dtype_(rows.dtype),
      stream_(stream),
      memory_(cuda::allocate(rules::decision_bytes(plan), stream)),
      scratch_(cuda::allocate(rules::select_scratch_bytes(plan), stream)),
      decision_(rules::decision_at(plan, memory_.get())) {
  const auto device = cuda::make_device(stream);
  device->clear(memory_.get(), rules::decision_bytes(plan));
  const std::int64_t tile = rules::grid(rows.columns, plan.ranks).tile;
  const std::size_t n = static_cast<std::size_t>(plan.n);
  if (plan.needs_norms) {
    const auto norms = device->allocate(n * sizeof(double));
    device->norms(plan, rows, tile, static_cast<double*>(norms.get()));
    device->scale(plan, static_cast<double*>(norms.get()), decision_);
  }
  if (!plan.needs_distances) return;
  const std::size_t pairs = static_cast<std::size_t>(rules::pair_count(plan.lines));
  const auto sums = device->allocate((pairs + 1) * sizeof(double));
  distances_ = device->allocate(static_cast<std::size_t>(plan.lines) * n * sizeof(double));
  device->pairwise_distances(plan, decision_, rows, tile, static_cast<double*>(sums.get()));
  device->assemble(static_cast<const double*>(sums.get()), 1, plan.lines, plan.n,
                   static_cast<double*>(distances_.get()));
}

void Selection::select() const {
  kernels::select(plan_, {static_cast<const double*>(distances_.get()), dtype_}, decision_,
                  scratch_.get(), stream_);
}

// A fused all-reduce whose ranks share one GPU. Each rank is a stream with its own SMs.

class FusedRanks {
 public:
  /// @param x       [plan.n] the ranks' vectors, which are not modified
  /// @param stream  the stream on which all work is ordered
  FusedRanks(const Plan& plan, kernels::FusedShape shape, std::span<const void* const> x,
             std::int64_t d, DType dtype, cudaStream_t stream);

  /// Enqueues the kernels of all ranks.
  void reduce();
  /// @throws Error if a rank's kernel timed out waiting for another, which invalidates the times
  void check() const;

 private:
  void* allocate(std::size_t bytes);

  const cudaStream_t stream_;
  const std::vector<std::shared_ptr<CUstream_st>> streams_;
  const std::vector<const void*> x_;
  std::vector<std::shared_ptr<void>> memory_;
  std::vector<void*> out_;
  std::vector<void*> control_;
  std::vector<kernels::FusedCall> calls_;
  cuda::Event begin_;
  std::vector<cuda::Event> ends_;
};

/// The most blocks per rank for which all ranks' blocks run concurrently. An SM fits two blocks of
/// any fused kernel.
int most_blocks(int ranks) {
  const int share = static_cast<int>(2 * multiprocessors()) / ranks;
  return std::clamp(share, 1, kernels::kFusedBlocks);
}

FusedRanks::FusedRanks(const Plan& plan, kernels::FusedShape shape, std::span<const void* const> x,
                       std::int64_t d, DType dtype, cudaStream_t stream)
    : stream_(stream),
      streams_(test::rank_streams(plan.n)),
      x_(x.begin(), x.end()),
      ends_(x.size()) {
  for (std::size_t rank = 0; rank < x_.size(); ++rank) {
    out_.push_back(allocate(static_cast<std::size_t>(d) * size_of(dtype)));
    control_.push_back(allocate(kernels::control_bytes()));
    cuda::check(cudaMemsetAsync(control_.back(), 0, kernels::control_bytes(), stream),
                "cudaMemsetAsync");
  }
  for (int rank = 0; rank < plan.n; ++rank) {
    kernels::FusedCall call{.plan = plan,
                            .shape = shape,
                            .rank = rank,
                            .d = d,
                            .dtype = dtype,
                            .x = x_,
                            .out = out_,
                            .control = control_,
                            .most_blocks = most_blocks(plan.n),
                            .limit = std::chrono::seconds(5)};
    call.memory = allocate(kernels::fused_bytes(call));
    call.outcome = static_cast<rules::Outcome*>(allocate(sizeof(rules::Outcome)));
    cuda::check(cudaMemsetAsync(call.outcome, 0, sizeof(rules::Outcome), stream),
                "cudaMemsetAsync");
    calls_.push_back(call);
  }
}

void* FusedRanks::allocate(std::size_t bytes) {
  memory_.push_back(cuda::allocate(std::max<std::size_t>(bytes, 1), stream_));
  return memory_.back().get();
}

void FusedRanks::reduce() {
  begin_.record(stream_);
  for (std::size_t rank = 0; rank < calls_.size(); ++rank) {
    begin_.hold(streams_[rank].get());
    kernels::fused_all_reduce(calls_[rank], streams_[rank].get());
    ends_[rank].record(streams_[rank].get());
  }
  for (const cuda::Event& end : ends_) end.hold(stream_);
}

void FusedRanks::check() const {
  for (std::size_t rank = 0; rank < calls_.size(); ++rank) {
    unsigned fault = 0;
    cuda::check(cudaMemcpyAsync(&fault, kernels::fault_word(control_[rank]), sizeof fault,
                                cudaMemcpyDeviceToHost, stream_),
                "cudaMemcpyAsync");
    cuda::synchronize(stream_);
    if (fault == 0) continue;
    throw Error(concat("rank ", rank, " missed rank ", kernels::Fault::of(fault).rank,
                       ": the kernels of ranks on one GPU did not run side by side"));
  }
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

class Measuring {
 public:
  Measuring(const Group& group, const DeviceSetup& setup, const std::function<void(Json)>& found)
      : group_(group), setup_(setup), found_(found), x_(setup.vectors.first(group.n)) {}

  void distances() {
    const Times times = setup_.timer.time_of([&] { pairs(); });
    distance_seconds_ = times.median;
    add("distances", "", times, {distances_need(group_.n, group_.n, group_.d, group_.dtype)});
  }

  void peer() {
    if (group_.dtype != DType::kFloat32) return;
    const auto scratch = doubles(static_cast<std::size_t>(pair_blocks(group_.d)));
    const auto sums = doubles(pair_count());
    const Times times = setup_.timer.time_of([&] {
      distances_by_pairs(x_, group_.d, static_cast<double*>(sums.get()),
                         static_cast<double*>(scratch.get()), stream());
    });
    if (distance_seconds_ == 0) distance_seconds_ = setup_.timer.time_of([&] { pairs(); }).median;
    const double error = relative_error(download(sums.get()), total(download_ours()));
    Json figure = begin_figure("peer", "krum", group_);
    figure["peer"] = "one launch per pair";
    figure["name"] = "distances";
    figure["part"] = "distances";
    figure["seconds"] = times.median;
    figure["repetitions"] = times.repetitions;
    figure["byzccl_seconds"] = distance_seconds_;
    figure["ratio"] = times.median / distance_seconds_;
    figure["relative_error"] = error;
    found_(std::move(figure));
    BYZCCL_CHECK(error < 1e-4, "the distances are wrong by ", error, " at n = ", group_.n,
                 ", d = ", group_.d);
  }

  void weighted_sum() {
    const Plan plan = byzccl::plan(Rule::parse("mean"), group_.n);
    const Selection selection(plan, {x_, group_.d, group_.dtype}, stream());
    selection.select();
    const auto mixes = cuda::allocate(kernels::mix_bytes(plan.rows), stream());
    kernels::list_selected(plan, selection.decision(), false, mixes.get(), stream());
    const Times times = setup_.timer.time_of([&] {
      kernels::weighted_sum(vectors(), mixes.get(), selection.decision().outcome,
                            setup_.vectors.out(), stream());
    });
    add("weighted_sum", "", times, {sum_need(group_.n, group_.d, group_.dtype)});
  }

  void columns(const std::string& text) {
    const Window window = plan(Rule::parse(text), group_.n).window;
    const auto outcome = cuda::allocate(sizeof(rules::Outcome), stream());
    cuda::check(cudaMemsetAsync(outcome.get(), 0, sizeof(rules::Outcome), stream()),
                "cudaMemsetAsync");
    const Times times = setup_.timer.time_of([&] {
      kernels::combine_columns(vectors(), 0, window, nullptr, {nullptr, 0, group_.d},
                               static_cast<rules::Outcome*>(outcome.get()), setup_.vectors.out(),
                               stream());
    });
    add("columns", text, times, {columns_need(group_.n, group_.n, group_.d, group_.dtype)});
  }

  /// Measures the checksums of one message per vector.
  void digests() {
    if (group_.dtype != DType::kFloat32) return;  // Checksums do not depend on the dtype.
    const std::int64_t bytes = group_.d * static_cast<std::int64_t>(size_of(group_.dtype));
    std::vector<rules::MessageView> messages;
    for (const void* const x : x_) messages.push_back({x, bytes, messages.size()});
    const auto hashes = cuda::allocate(messages.size() * sizeof(rules::ChunkHashes), stream());
    cuda::check(
        cudaMemsetAsync(hashes.get(), 0, messages.size() * sizeof(rules::ChunkHashes), stream()),
        "cudaMemsetAsync");
    const Times times = setup_.timer.time_of([&] {
      kernels::message_digests(messages, static_cast<rules::ChunkHashes*>(hashes.get()), stream());
    });
    add("digests", "", times, {{.bytes = static_cast<double>(bytes) * group_.n}});
  }

  /// Measures the summary (sketch and norm) of one vector. Its floor is one read.
  void sketch() {
    const rules::SketchedView vector{x_.front(), group_.d, group_.dtype, 1};
    const auto summary = cuda::allocate(rules::kSummaryValues * sizeof(double), stream());
    const auto scratch = cuda::allocate(kernels::sketch_scratch_bytes(vector), stream());
    const Times times = setup_.timer.time_of(
        [&] { kernels::summarize(vector, summary.get(), scratch.get(), stream()); });
    const double bytes = static_cast<double>(group_.d) * static_cast<double>(size_of(group_.dtype));
    add("sketch", "", times, {{.bytes = bytes}});
  }

  /// Measures a fused all-reduce. Its floor is reading every vector and writing every output.
  void fused(const std::string& step, kernels::FusedShape shape, const std::string& text) {
    const Plan plan = byzccl::plan(Rule::parse(text), group_.n);
    if (!kernels::fuses(plan, group_.dtype)) return;
    FusedRanks ranks(plan, shape, x_, group_.d, group_.dtype, stream());
    const Times times = setup_.timer.time_of([&] { ranks.reduce(); });
    ranks.check();
    const double vectors =
        static_cast<double>(group_.d) * static_cast<double>(size_of(group_.dtype)) * group_.n;
    add(step, text, times, {{.bytes = 2 * vectors}});
  }

  void select(const std::string& text) {
    Plan plan = byzccl::plan(Rule::parse(text), group_.n);
    if (plan.rows == 0) return;
    plan.own = 0;
    const Selection selection(plan, {x_, group_.d, group_.dtype}, stream());
    const double begin = now();
    selection.select();
    cuda::check(cudaStreamSynchronize(stream()), "cudaStreamSynchronize");
    // A fast selection runs several times in a row, to amortize the launch cost.
    const int calls = now() - begin < 1e-3 ? 8 : 1;
    const Times times = setup_.timer.time_of(
        [&] {
          for (int i = 0; i < calls; ++i) selection.select();
        },
        calls);
    Json figure = begin_figure("select", text, group_);
    figure["seconds"] = times.median;
    finish(std::move(figure), times);
  }

  void aggregate(const std::string& text) {
    const Rule rule = Rule::parse(text);
    const Plan plan = byzccl::plan(rule, group_.n);
    const Caller caller{.own = plan.needs_own ? 0 : -1};
    const Report report =
        cuda::explain(x_, group_.d, group_.dtype, rule, nullptr, stream(), caller).read();
    double enqueue_seconds = 1e9;
    const Times times = setup_.timer.time_of([&] {
      const double begin = now();
      cuda::aggregate(x_, group_.d, group_.dtype, rule, setup_.vectors.out(), stream(), caller);
      enqueue_seconds = std::min(enqueue_seconds, now() - begin);
    });
    Json figure =
        with_floor("aggregate", text, times,
                   rule_needs(plan, selected_count(report.weights), group_.d, group_.dtype));
    figure["enqueue_seconds"] = enqueue_seconds;
    if (report.failed) figure["failed"] = true;
    finish(std::move(figure), times);
  }

 private:
  cudaStream_t stream() const { return setup_.timer.stream(); }
  kernels::Vectors vectors() const { return {x_, group_.d, group_.dtype}; }
  rules::Grid grid() const { return rules::grid(group_.d, group_.n); }
  std::size_t pair_count() const { return static_cast<std::size_t>(rules::pair_count(group_.n)); }
  std::shared_ptr<void> doubles(std::size_t count) const {
    return cuda::allocate(count * sizeof(double), stream());
  }

  /// Enqueues the pairwise distance sums of all shards.
  void pairs() {
    if (!sums_) {
      sums_ = doubles(pair_count() * static_cast<std::size_t>(group_.n));
      scratch_ = cuda::allocate(kernels::distance_scratch_bytes(group_.n, group_.d, grid().tile),
                                stream());
    }
    kernels::pairwise_distances(vectors(), grid().tile, group_.n, static_cast<double*>(sums_.get()),
                                scratch_.get(), stream());
  }

  std::vector<double> download(const void* from, std::size_t lines = 1) const {
    std::vector<double> host(pair_count() * lines);
    cuda::check(cudaMemcpyAsync(host.data(), from, host.size() * sizeof(double),
                                cudaMemcpyDeviceToHost, stream()),
                "cudaMemcpyAsync");
    cuda::check(cudaStreamSynchronize(stream()), "cudaStreamSynchronize");
    return host;
  }
  std::vector<double> download_ours() const {
    return download(sums_.get(), static_cast<std::size_t>(group_.n));
  }

  /// Sums an array [shards, pairs] over the shards.
  std::vector<double> total(const std::vector<double>& shards) const {
    std::vector<double> sums(pair_count());
    for (std::size_t k = 0; k < shards.size(); ++k) sums[k % sums.size()] += shards[k];
    return sums;
  }

  static double relative_error(const std::vector<double>& want, const std::vector<double>& got) {
    double worst = 0;
    for (std::size_t k = 0; k < want.size(); ++k) {
      const double error = std::fabs(got[k] - want[k]) / want[k];
      worst = error <= worst ? worst : error;  // propagates NaN
    }
    return worst;
  }

  Json with_floor(const std::string& step, const std::string& rule, const Times& times,
                  std::vector<Need> passes) const {
    for (Need& need : passes) need = on_device(need, group_.dtype);
    Json figure = begin_figure(step, rule, group_);
    add_floor(figure, times.median, passes, setup_.rates.rates, setup_.rates.copy);
    const double rate = figure["bytes"].get<double>() / times.median;
    figure["bytes_per_second"] = rate;
    figure["copy_share"] = rate / setup_.rates.copy;
    return figure;
  }

  void add(const std::string& step, const std::string& rule, const Times& times,
           const std::vector<Need>& passes) const {
    finish(with_floor(step, rule, times, passes), times);
  }

  void finish(Json figure, const Times& times) const {
    figure["best_seconds"] = times.best;
    figure["repetitions"] = times.repetitions;
    add_goal(figure);
    found_(std::move(figure));
  }

  const Group& group_;
  const DeviceSetup& setup_;
  const std::function<void(Json)>& found_;
  const std::span<const void* const> x_;
  std::shared_ptr<void> sums_;  // [shards, pairs]
  std::shared_ptr<void> scratch_;
  double distance_seconds_ = 0;
};

}  // namespace

void measure_on_device(const Group& group, const DeviceSetup& setup,
                       const std::function<void(Json)>& found) {
  Measuring measuring(group, setup, found);
  const auto wanted = [&](const char* step) { return setup.steps.count(step) > 0; };
  const std::vector<std::string> texts = rule_texts(group.n, group.d);
  if (wanted("distances") && group.n > 1) measuring.distances();
  if (wanted("peer") && group.n > 1) measuring.peer();
  if (wanted("weighted_sum")) measuring.weighted_sum();
  if (wanted("columns")) {
    for (const std::string& text : column_rule_texts(group.n)) measuring.columns(text);
  }
  if (wanted("digests")) measuring.digests();
  if (wanted("sketch")) measuring.sketch();
  for (const char* const text : {"median", "krum(f=0)", "nnm+trimmed_mean(f=1)"}) {
    if (group.n == 1 || (group.n == 2 && text != std::string("median"))) continue;
    if (wanted("fused")) measuring.fused("fused", kernels::FusedShape::kSharded, text);
    // In the fused ring every rank stores all vectors, which limits the size.
    if (wanted("fused_ring") && (group.n <= 4 || group.d <= 1'000'000)) {
      measuring.fused("fused_ring", kernels::FusedShape::kRing, text);
    }
  }
  if (wanted("select")) {
    for (const std::string& text : texts) measuring.select(text);
  }
  if (wanted("aggregate")) {
    for (const std::string& text : texts) measuring.aggregate(text);
  }
}

}  // namespace byzccl::bench
