// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/rank.hpp"

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <byzccl/nccl.hpp>
#include <chrono>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "benchmarks/all_reduce_perf/plain_sum.hpp"
#include "benchmarks/all_reduce_perf/vectors.hpp"
#include "benchmarks/gpu/graph.hpp"
#include "csrc/device/cuda/owners.hpp"

namespace byzccl::bench {
namespace {

using cuda::check;

CommunicatorOptions communicator_options(const Options& options) {
  CommunicatorOptions chosen = options.setting().options;
  chosen.algorithm = options.algorithm;
  chosen.fused = options.fused;
  chosen.fused_table = options.fused_table;
  chosen.integrity = options.integrity;
  chosen.timeout = std::chrono::seconds(options.timeout_seconds);
  chosen.planned = options.planned;
  chosen.expects_reduce_scatter = options.scatters;
  return chosen;
}

/// What a new training job would pass with its gradients.
Ballot new_ballot(const Options& options) {
  const Setting setting = options.setting();
  Ballot ballot = setting.make_ballot();
  if (setting.widens) ballot.budget = std::make_shared<StepBudget>();
  ballot.discards_input = options.scatters;  // as under FSDP2
  return ballot;
}

double seconds_since(std::chrono::steady_clock::time_point begin) {
  return std::chrono::duration<double>(std::chrono::steady_clock::now() - begin).count();
}

double combine_times(const std::vector<Figures>& ranks, double Figures::*time, Average average) {
  double sum = 0;
  double least = ranks.front().*time;
  double most = least;
  for (const Figures& figures : ranks) {
    sum += figures.*time;
    least = std::min(least, figures.*time);
    most = std::max(most, figures.*time);
  }
  if (average == Average::kFirstRank) return ranks.front().*time;
  if (average == Average::kMean) return sum / static_cast<double>(ranks.size());
  return average == Average::kFastest ? least : most;
}

/// The device memory of one call.
struct Buffers {
  DType dtype = DType::kFloat32;
  std::int64_t d = 0;
  std::byte* input = nullptr;   ///< [d]
  std::byte* output = nullptr;  ///< [columns], which are the result's from `first` on
  std::int64_t columns = 0;
  std::int64_t first = 0;

  std::size_t bytes(std::int64_t elements) const {
    return static_cast<std::size_t>(elements) * size_of(dtype);
  }
};

/// A call overwrites its input with a result that all ranks share, in which a rule would find no
/// attacker. So the timed calls come in rounds, in which each has buffers of its own.
struct Round {
  int iterations = 1;
  std::vector<Buffers> calls = {};
  std::vector<std::shared_ptr<void>> owners = {};
};

using Call = std::function<void(const Buffers&)>;

}  // namespace

class Rank::Impl {
 public:
  Impl(const Options& options, Meeting& meeting, std::int64_t spare_bytes)
      : options_(options),
        meeting_(meeting),
        spare_bytes_(spare_bytes),
        rank_(options.rank_in_group(meeting.job_rank())),
        rule_(Rule::parse(options.rule)),
        stream_(options.null_stream ? nullptr : own_stream_.get()),
        communicator_(connect(), communicator_options(options)),
        sum_(shared_id(), rank_, options.ranks(), options.baseline_averages ? ncclAvg : ncclSum),
        word_(cuda::allocate(sizeof(float), stream_)) {
    communicator_.use_stream(stream_);
    check(cudaMemsetAsync(word_.get(), 0, sizeof(float), stream_), "cudaMemsetAsync");
    if (options.registration > 0) {
      std::int64_t most = 0;
      for (const std::int64_t bytes : options.sizes()) {
        most = std::max(most,
                        stride(bytes) * iterations_per_round(bytes) * options.calls_per_iteration);
      }
      registered_ = communicator_.allocate(static_cast<std::size_t>(most));
    }
    start_together();  // NCCL connects in its first call.
  }
  ~Impl() { expect("the closing of the communicators", connect_seconds()); }
  Impl(const Impl&) = delete;
  Impl& operator=(const Impl&) = delete;

  Measurement measure(std::int64_t bytes, DType dtype) {
    Measurement result;
    const std::int64_t d = options_.elements(bytes, dtype);
    period_ = make_period(options_, dtype, d, rank_);
    for (const bool in_place : {false, true}) {
      const bool is_usual = in_place != options_.scatters;
      if (!is_usual && !options_.has_both_placements()) continue;
      const Round round = allocate(bytes, dtype, in_place);
      const auto begin = std::chrono::steady_clock::now();
      (in_place ? result.in_place : result.out_of_place) = combine(measure_rule(round));
      if (is_usual) result.sum = combine(measure_sum(round, seconds_since(begin)));
    }
    return result;
  }

 private:
  double connect_seconds() const {
    return std::chrono::duration<double>(kNcclTimeout).count() + options_.timeout_seconds;
  }

  double timed_calls() const {
    const double iterations = options_.iterations;
    return iterations * options_.calls_per_iteration * std::max(1, options_.graph_launches);
  }

  void expect(const std::string& work, double seconds) {
    meeting_.watchdog().expect(work, seconds);
  }

  /// Limits the calls of one measurement to the time of -T, or else to `seconds`.
  void expect_calls(const char* work, const Buffers& buffers, double seconds) {
    expect(concat(work, " of ", buffers.bytes(buffers.d), " bytes"),
           options_.test_seconds > 0 ? options_.test_seconds : seconds);
  }

  /// Returns a new ID from the first rank of this rank's group.
  UniqueId shared_id() {
    expect("the set-up of NCCL", connect_seconds());
    const std::vector<UniqueId> ids = meeting_.gather(rank_ == 0 ? unique_id() : UniqueId{});
    int first = 0;
    while (options_.group_of(first) != options_.group_of(meeting_.job_rank())) ++first;
    return ids[first];
  }

  std::shared_ptr<Transport> connect() {
    return nccl_transport(shared_id(), rank_, options_.ranks(), kNcclTimeout,
                          communicator_options(options_));
  }

  /// The distance between the vectors of two calls, which have the same alignment.
  std::int64_t stride(std::int64_t bytes) const {
    constexpr std::int64_t kAlignment = 256;
    const std::int64_t shifted = bytes + options_.misalignment * std::int64_t{sizeof(double)};
    return (std::max<std::int64_t>(shifted, 1) + kAlignment - 1) / kAlignment * kAlignment;
  }

  /// Returns the largest divisor of the iterations whose inputs fit into the memory.
  int iterations_per_round(std::int64_t bytes) const {
    const std::int64_t fitting = 1 + spare_bytes_ / stride(bytes) / options_.calls_per_iteration;
    auto count = static_cast<int>(std::min<std::int64_t>(fitting, options_.iterations));
    while (options_.iterations % count != 0) --count;
    return count;
  }

  /// The registered memory goes to the vectors that the communicator reads.
  Round allocate(std::int64_t bytes, DType dtype, bool in_place) const {
    Round round{.iterations = iterations_per_round(bytes)};
    const std::int64_t calls = std::int64_t{round.iterations} * options_.calls_per_iteration;
    Buffers buffers{.dtype = dtype, .d = options_.elements(bytes, dtype)};
    buffers.columns = options_.scatters ? buffers.d / options_.ranks() : buffers.d;
    buffers.first = options_.scatters ? rank_ * buffers.columns : 0;
    const auto take = [&](bool is_read) {
      const auto size = static_cast<std::size_t>(calls * stride(bytes));
      round.owners.push_back(is_read && registered_ ? registered_ : cuda::allocate(size, stream_));
      return static_cast<std::byte*>(round.owners.back().get()) +
             buffers.bytes(options_.misalignment);
    };
    std::byte* const inputs = take(in_place || options_.scatters);
    std::byte* const outputs =
        in_place ? inputs + buffers.bytes(buffers.first) : take(!options_.scatters);
    for (std::int64_t call = 0; call < calls; ++call) {
      buffers.input = inputs + call * stride(bytes);
      buffers.output = outputs + call * stride(bytes);
      round.calls.push_back(buffers);
    }
    return round;
  }

  void copy(void* to, const void* from, std::size_t bytes, cudaMemcpyKind kind) const {
    if (bytes > 0) check(cudaMemcpyAsync(to, from, bytes, kind, stream_), "cudaMemcpyAsync");
  }

  void synchronize() const { check(cudaStreamSynchronize(stream_), "cudaStreamSynchronize"); }

  /// Repeats the period over the input, and sets the output to NaN so that no old result passes.
  void fill(const Buffers& buffers) const {
    if (buffers.d == 0) return;
    check(cudaMemsetAsync(buffers.output, 0xff, buffers.bytes(buffers.columns), stream_),
          "cudaMemsetAsync");
    copy(buffers.input, period_.data(), period_.size(), cudaMemcpyHostToDevice);
    const std::size_t bytes = buffers.bytes(buffers.d);
    for (std::size_t filled = period_.size(); filled < bytes; filled *= 2) {
      copy(buffers.input + filled, buffers.input, std::min(filled, bytes - filled),
           cudaMemcpyDeviceToDevice);
    }
    synchronize();
  }

  long long count_wrong(const Buffers& buffers, const Report& report) const {
    constexpr std::int64_t kChunk = 256 * kPeriod;
    const Expected expected(options_, buffers.dtype, buffers.d, report);
    Vector got;
    long long wrong = 0;
    for (std::int64_t column = 0; column < buffers.columns; column += kChunk) {
      got.resize(buffers.bytes(std::min(kChunk, buffers.columns - column)));
      copy(got.data(), buffers.output + buffers.bytes(column), got.size(), cudaMemcpyDeviceToHost);
      synchronize();
      wrong += expected.count_wrong(got, buffers.first + column);
    }
    return wrong;
  }

  /// An all-reduce works only in place, so one that is out of place copies its input first.
  Pending reduce(const Buffers& buffers, const Ballot& ballot) {
    if (ballot.budget) ballot.budget->begin_step();
    if (!options_.scatters && buffers.output != buffers.input)
      copy(buffers.output, buffers.input, buffers.bytes(buffers.d), cudaMemcpyDeviceToDevice);
    Pending call = options_.scatters
                       ? communicator_.reduce_scatter(buffers.input, buffers.output, buffers.d,
                                                      buffers.dtype, rule_, ballot)
                       : communicator_.all_reduce(buffers.output, buffers.d, buffers.dtype, rule_,
                                                  nullptr, ballot);
    call.wait();
    return call;
  }

  Figures measure_rule(const Round& round) {
    const Buffers& buffers = round.calls.front();
    Figures figures;
    for (; figures.checks < options_.checks; ++figures.checks) {
      expect_calls("a check", buffers, 3.0 * options_.timeout_seconds);
      fill(buffers);
      // The CPU's history filter is new in each check, so this one must be too.
      figures.wrong += count_wrong(buffers, reduce(buffers, new_ballot(options_)).report());
    }
    // Each call has the communicator's timeout, whose error names the rank that is late.
    const double calls = timed_calls() + options_.warmup;
    expect_calls("the robust reductions", buffers, (calls + 3) * options_.timeout_seconds);
    const Ballot ballot = new_ballot(options_);
    std::optional<Pending> last;
    time(round, [&](const Buffers& own) { last.emplace(reduce(own, ballot)); }, false, figures);
    if (options_.graph_launches == 0)
      figures.outliers = static_cast<int>(last->report().flagged.size());
    return figures;
  }

  /// @param rule_seconds  the duration of measure_rule(), from which the timeout follows
  Figures measure_sum(const Round& round, double rule_seconds) {
    expect_calls("NCCL's reductions", round.calls.front(),
                 2.0 * options_.timeout_seconds + 10 * rule_seconds);
    const auto call = [&](const Buffers& buffers) {
      if (options_.scatters) {
        sum_.reduce_scatter(buffers.input, buffers.output, buffers.columns, buffers.dtype, stream_);
      } else {
        sum_.all_reduce(buffers.input, buffers.d, buffers.dtype, stream_);
      }
    };
    Figures figures;
    time(round, call, true, figures);
    return figures;
  }

  /// Across hosts, the ranks leave a sum closer together than they leave the meeting's barrier.
  void start_together() {
    meeting_.barrier();
    sum_.all_reduce(word_.get(), 1, DType::kFloat32, stream_);
    synchronize();
  }

  /// Makes the calls of one iteration.
  void iterate(std::span<const Buffers> calls, const Call& call, bool may_group) {
    const Blocking blocking = options_.blocking;
    const bool waits = blocking == Blocking::kCall || blocking == Blocking::kCallAndBarrier;
    const bool groups = may_group && !waits && options_.calls_per_iteration > 1;
    if (groups) check_nccl(ncclGroupStart(), "ncclGroupStart");
    for (const Buffers& buffers : calls) {
      call(buffers);
      if (waits) synchronize();
      if (blocking == Blocking::kCallAndBarrier) meeting_.barrier();
    }
    if (groups) check_nccl(ncclGroupEnd(), "ncclGroupEnd");
  }

  /// Sets the times per call. In each round all ranks start together, and by default enqueue back
  /// to back. The inputs are filled between the rounds, which is not timed.
  /// @param may_group  whether the calls of an iteration may form an NCCL group
  void time(const Round& round, const Call& call, bool may_group, Figures& figures) {
    for (int i = 0; i < options_.warmup; ++i) {
      fill(round.calls.front());
      call(round.calls.front());
    }
    synchronize();
    double untimed = 0;
    const auto iterations = [&] {
      const auto count = static_cast<std::size_t>(options_.calls_per_iteration);
      for (std::size_t first = 0; first < round.calls.size(); first += count) {
        iterate(std::span(round.calls).subspan(first, count), call, may_group);
        if (options_.blocking != Blocking::kIteration) continue;
        synchronize();
        const auto arrival = std::chrono::steady_clock::now();
        meeting_.barrier();
        untimed += seconds_since(arrival);
      }
    };
    std::optional<Graph> graph;
    if (options_.graph_launches > 0) graph.emplace(stream_, iterations);
    const std::int64_t rounds =
        std::int64_t{options_.iterations / round.iterations} * std::max(1, options_.graph_launches);
    for (std::int64_t i = 0; i < rounds; ++i) {
      for (const Buffers& buffers : round.calls) fill(buffers);
      start_together();
      untimed = 0;
      const auto begin = std::chrono::steady_clock::now();
      graph ? graph->launch(stream_) : iterations();
      figures.cpu_seconds += (seconds_since(begin) - untimed) / timed_calls();
      synchronize();
      figures.seconds += (seconds_since(begin) - untimed) / timed_calls();
      communicator_.poll();
    }
  }

  Figures combine(const Figures& own) {
    const std::vector<Figures> ranks = meeting_.gather(own);
    Figures all{.seconds = combine_times(ranks, &Figures::seconds, options_.average),
                .cpu_seconds = combine_times(ranks, &Figures::cpu_seconds, options_.average),
                .checks = own.checks,
                .outliers = own.outliers};
    for (const Figures& figures : ranks) all.wrong += figures.wrong;
    return all;
  }

  const Options& options_;
  Meeting& meeting_;
  const std::int64_t spare_bytes_;
  const int rank_;  // in its group
  const Rule rule_;
  const cuda::Stream own_stream_;
  cudaStream_t stream_;
  Communicator communicator_;
  const PlainSum sum_;
  const std::shared_ptr<void> word_;  // what start_together() sums
  std::shared_ptr<void> registered_;  // one buffer for all sizes; null: each size uses plain memory
  Vector period_;                     // of this rank's vector, for the current size
};

Rank::Rank(const Options& options, Meeting& meeting, std::int64_t spare_bytes)
    : impl_(std::make_unique<Impl>(options, meeting, spare_bytes)) {}

Rank::~Rank() = default;

Measurement Rank::measure(std::int64_t bytes, DType dtype) { return impl_->measure(bytes, dtype); }

}  // namespace byzccl::bench
