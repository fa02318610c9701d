// SPDX-License-Identifier: MIT
// The algorithm `sketched`: the rule selects on sketches of the vectors (rules/sketch.hpp), and an
// ordinary sum does the rest. Each rank sends what a plain all-reduce sends, plus one summary to
// each other rank.
//
//   add, for each bucket:
//     1. Summarize. This rank reads its vector once, to compute its sketch and its norm.
//     2. Gather.    Every rank gets all summaries.
//     3. Measure.   Distances between the sketches are computed as for any other vectors.
//   finish, once:
//     4. Decide.    Every rank has measured the same bytes, so all make the same decision.
//     5. Sum.       Each rank applies its own weight, and the vectors are summed (ring_sum.hpp).
//     6. Check.     With `integrity`, the ranks compare their results by digest. The sketch of the
//                   result must then be the weighted sum of the sketches.
//
// A separable rule decides per bucket, so 4 and 5 follow 3 immediately. If the rule is not
// enforced, 5 does. The plain mean needs no summary, unless it is checked.
//
// On the host, the next bucket's summaries are exchanged during this bucket's sum, and the sum's
// last messages stay in flight while the next one starts. That hides the latency of the links.

#include <algorithm>
#include <byzccl/rules/sketch.hpp>
#include <cmath>
#include <cstring>
#include <deque>
#include <limits>
#include <utility>
#include <vector>

#include "csrc/collective/reduction.hpp"
#include "csrc/collective/ring_sum.hpp"

namespace byzccl::collective {
namespace {

/// The smallest tile size of a grid. A summary spans only a few tiles.
constexpr std::int64_t kTile = 1024;
/// The maximum number of buckets whose results are checked in one round of messages.
constexpr std::size_t kCheckedTogether = 16;

/// The type of the values of a summary.
DType summary_dtype(DType dtype) { return dtype == DType::kFloat64 ? dtype : DType::kFloat32; }

std::size_t summary_bytes(DType dtype) {
  return rules::kSummaryValues * size_of(summary_dtype(dtype));
}

/// Returns the number of consecutive ranks per node by the headers of `sketched`, or 1 if the
/// layout is not uniform.
int ranks_per_node(const std::vector<Header>& headers) {
  std::size_t size = 1;
  while (size < headers.size() && headers[size].place == headers.front().place) ++size;
  if (headers.size() % size != 0) return 1;
  for (std::size_t rank = 0; rank < headers.size(); ++rank) {
    if (headers[rank].place != headers[rank - rank % size].place) return 1;
  }
  return static_cast<int>(size);
}

/// One rounding to a dtype changes a number by at most `relative` times itself, or by `absolute`.
struct Rounding {
  double relative;
  double absolute;
};

Rounding rounding_of(DType dtype) {
  switch (dtype) {
    case DType::kFloat16:
      return {0x1p-11, 0x1p-25};
    case DType::kBFloat16:
      return {0x1p-8, 0x1p-134};
    case DType::kFloat64:
      return {0x1p-53, std::numeric_limits<double>::denorm_min()};
    case DType::kFloat32:
      break;
  }
  return {0x1p-24, 0x1p-150};
}

/// The values are scaled, so that their squares neither overflow nor underflow.
double norm_of(std::span<const double> values) {
  double scale = std::numeric_limits<double>::min();
  for (const double value : values) scale = std::max(scale, std::fabs(value));
  double squares = 0;
  for (const double value : values) squares += (value / scale) * (value / scale);
  return scale * std::sqrt(squares);
}

/// Summaries that were read to the host.
class Summaries {
 public:
  Summaries(std::vector<std::byte> bytes, DType dtype)
      : bytes_(std::move(bytes)), dtype_(summary_dtype(dtype)) {}

  double at(std::size_t row, int value) const {
    const std::size_t index = row * rules::kSummaryValues + static_cast<std::size_t>(value);
    return dtype_ == DType::kFloat64 ? read<double>(index)
                                     : static_cast<double>(read<float>(index));
  }

  /// Adds `weight` times the sketch in `row` to `sum` [rules::kSketchValues].
  void add_to(std::span<double> sum, std::size_t row, double weight) const {
    for (int i = 0; i < rules::kSketchValues; ++i) sum[i] += weight * at(row, i);
  }

 private:
  template <class C>
  C read(std::size_t index) const {
    C value;
    std::memcpy(&value, bytes_.data() + index * sizeof(C), sizeof(C));
    return value;
  }

  const std::vector<std::byte> bytes_;
  const DType dtype_;
};

class Sketched final : public Reduction {
 public:
  Sketched(const Tools& tools, const Call& call, const Plan& plan, Votes votes)
      : Reduction(tools, call, plan, std::move(votes)),
        of_voters_(byzccl::plan(Rule(), plan.ranks)),
        sum_(tools.vectors, tools.device) {
    if (tools.parts.size() == 1) sum_.use_nodes(ranks_per_node(tools.headers));
  }

  bool defers_results() const override { return call_.enforces && Reduction::defers_results(); }

  bool takes_summaries(const Bucket& bucket) const override {
    return keeps_vectors() && tools_.parts.size() == 1 && can_send_summary_early(bucket);
  }

  /// On a device, the usual rules take a shorter way than the general pipeline.
  bool takes_measures() const override {
    return tools_.device.enqueues() && decides_per_bucket() && !plan_.has_pre_aggregations();
  }

  void use_summaries(const CheckTable& summaries) override { given_ = summaries; }

  void add(const Bucket& bucket) override {
    count(bucket);
    const int index = static_cast<int>(adds_.size());
    Add& add =
        adds_.emplace_back(Add{index, bucket,
                               sketched_view(bucket, index, tools_.headers, tools_.parts.rank(),
                                             plan_.step, tools_.device_step)});
    add.summaries = std::exchange(given_, {});
    if (!add.summaries.memory && (keeps_vectors() || checks_.on()))
      gather_summaries(add);  // 1. and 2.
    if (takes_measures()) {
      decide_on_device(add);  // 3. and 4.
    } else if (decides_per_bucket()) {
      decide_for(add);  // 3. and 4.
    } else if (keeps_vectors()) {
      accumulate(measure(add, first_squares_, {}), first_squares_, total_);  // 3.
    }
    if (!defers_results()) sum(add);  // 5.
    if (!plan_.needs_norms && !plan_.needs_previous && !checks_.on()) add.summaries = {};
  }

  void drain() override { sum_.drain(); }

  void finish() override {
    if (!of_adds_.empty()) {
      take_decision(with_all_distances(of_adds_.front().selection));
    } else if (keeps_vectors()) {
      decide_by(narrowest(), [&](Squares squares, const rules::Decision& decision) {  // 4.
        if (total_ && is_measured(squares)) return total_;
        std::shared_ptr<void> total = allocate_sums(squares);
        for (const Add& add : adds_) accumulate(measure(add, squares, decision), squares, total);
        return total;
      });
    }
    tools_.echoes.settle();
    if (defers_results()) {
      for (Add& add : adds_) sum(add);  // 5.
    }
    if (tools_.vectors.path().overlaps_sums) {
      const Timed timed(tools_.phases.exchange);
      sum_.drain();
    }
    if (checks_.on() && votes_.ranks > 1) {  // 6.
      comparison_.run();
      for (std::size_t next = 0; next < adds_.size();) next = check_sums(next);
    }
    await_other_parts();
  }

 private:
  struct Add {
    int index;
    Bucket bucket;
    rules::SketchedView view;
    /// [ranks + 1] the summary of each rank, then that of the previous output if there is one
    CheckTable summaries = {};
    Selection applied = {};                 ///< the weights of its sum, kept for the check
    std::shared_ptr<void> share = nullptr;  ///< rules::Share, if the decision has included it
  };

  bool has_previous(const Add& add) const {
    return add.bucket.previous != nullptr && !forgets_previous();
  }

  /// Gives every rank the summaries of each rank's `own`, in `table` [ranks, own.size()].
  void share_summaries(std::span<const rules::SketchedView> own, void* table, int index) {
    Subgroup& group = tools_.vectors;
    const DType dtype = summary_dtype(own.front().dtype);
    const std::size_t row_bytes = own.size() * summary_bytes(dtype);
    auto* next = static_cast<std::byte*>(table) + group.rank() * row_bytes;
    for (const rules::SketchedView& view : own) {
      const Timed timed(tools_.phases.distances, index);
      tools_.device.summarize(view, std::exchange(next, next + summary_bytes(dtype)));
    }
    const Timed timed(tools_.phases.gather, index);
    gather(group, checks_, {Content::kSketch, dtype}, table, row_bytes);
  }

  void gather_summaries(Add& add) {
    const Bucket& bucket = add.bucket;
    const std::size_t bytes = summary_bytes(bucket.dtype);
    const auto ranks = static_cast<std::size_t>(votes_.ranks);
    add.summaries = {tools_.device.allocate((ranks + 1) * bytes), bytes, votes_.ranks};
    share_summaries({&add.view, 1}, add.summaries.row_of(0), add.index);
    if (bucket.previous == nullptr) return;
    rules::SketchedView previous = add.view;
    previous.x = bucket.previous;
    tools_.device.summarize(previous, add.summaries.row_of(votes_.ranks));
  }

  /// The number of sums: those that the rule asks for, then the exact squared norm of each voter.
  std::size_t count_of(Squares squares) const {
    return sums_count(plan_, squares) + votes_.voters.size();
  }
  std::shared_ptr<void> allocate_sums(Squares squares) {
    return allocate_zeros(tools_.device, count_of(squares) * sizeof(double));
  }
  std::shared_ptr<void> norms_in(const std::shared_ptr<void>& sums, Squares squares) const {
    return {sums, static_cast<double*>(sums.get()) + sums_count(plan_, squares)};
  }

  /// Adds `sums` to `total`. If that is null it takes their memory, which saves two launches.
  void accumulate(const std::shared_ptr<void>& sums, Squares squares,
                  std::shared_ptr<void>& total) {
    if (!total) {
      total = sums;
      return;
    }
    tools_.device.add_shards(static_cast<const double*>(sums.get()), 1, count_of(squares),
                             static_cast<double*>(total.get()));
  }

  /// Returns the sums [count_of(squares)] of one bucket.
  std::shared_ptr<void> measure(const Add& add, Squares squares, const rules::Decision& decision) {
    const Timed timed(tools_.phases.distances, add.index);
    Device& device = tools_.device;
    const DType dtype = summary_dtype(add.bucket.dtype);
    const auto values_from = [&](int first) {
      std::vector<const void*> x;
      x.reserve(static_cast<std::size_t>(votes_.ranks) + 1);
      for (int row = 0; row < votes_.ranks + (has_previous(add) ? 1 : 0); ++row) {
        x.push_back(add.summaries.row_of(row) + first * size_of(dtype));
      }
      return votes_.pick(x);
    };
    std::shared_ptr<void> memory = device.allocate(count_of(squares) * sizeof(double));
    auto* const sums = static_cast<double*>(memory.get());
    const std::vector<const void*> sketches = values_from(0);
    const Rows rows{sketches, rules::kLostAt + 1, dtype};
    if (squares == Squares::kNorms) {
      device.norms(plan_, rows, kTile, sums);
    } else {
      device.pairwise_distances(plan_, decision, rows, kTile, sums);
    }
    const std::vector<const void*> norms = values_from(rules::kNormAt);
    device.norms(of_voters_, {std::span(norms).first(votes_.voters.size()), 1, dtype}, kTile,
                 sums + sums_count(plan_, squares));
    return memory;
  }

  /// Decides from the sums that `of_this_part` returns, using exact norms wherever the rule asks
  /// for the norms of the original vectors. Returns the last sums, totaled over all parts.
  template <class Measure>
  std::shared_ptr<void> decide_by(DType dtype, const Measure& of_this_part) {
    std::shared_ptr<void> total;
    std::shared_ptr<void> norms;
    const auto source = [&](Squares squares, const rules::Decision& decision) -> Sums {
      const Sums parts = gather_parts({of_this_part(squares, decision)}, count_of(squares));
      total = parts.memory;
      if (parts.shards > 1) {
        total = allocate_sums(squares);
        tools_.device.add_shards(static_cast<const double*>(parts.memory.get()), parts.shards,
                                 count_of(squares), static_cast<double*>(total.get()));
      }
      norms = norms_in(total, squares);
      if (squares == Squares::kNorms && plan_.bucket == 0) return {norms};
      return {total, 1, plan_.has_pre_aggregations() ? nullptr : norms};
    };
    Selection selection =
        byzccl::decide(plan_, votes_, dtype, tools_.device, source, tools_.phases, &tools_.budget);
    selection.norms = std::move(norms);
    take_decision(std::move(selection));
    return total;
  }

  /// Decides for a single bucket. In this mode total_ accumulates the sums over all parts, for the
  /// report.
  void decide_for(const Add& add) {
    const auto total =
        decide_by(add.bucket.dtype, [&](Squares squares, const rules::Decision& decision) {
          return measure(add, squares, decision);
        });
    accumulate(total, first_squares_, total_);
    of_adds_.push_back({selection().without_distances(), add.bucket.d});
  }

  /// Like decide_for(), in two launches. In this mode total_ is rules::BucketDecision::totals.
  void decide_on_device(Add& add) {
    Device& device = tools_.device;
    CheckTable& table = add.summaries;
    if (!table.measures) {
      const Timed timed(tools_.phases.distances, add.index);
      table.measures = device.measure_summaries(table.row_of(0), table.row_bytes, votes_.ranks,
                                                summary_dtype(add.bucket.dtype));
    }
    const Sums measures = gather_parts({table.measures}, rules::measure_count(votes_.ranks));
    const Timed timed(tools_.phases.select);
    const bool is_first = !total_;
    if (is_first) total_ = device.allocate(sizeof(double) * (plan_.n + 1) * plan_.n);
    add.share = device.allocate(sizeof(rules::Share));
    Selection selection{plan_, votes_, device.allocate(rules::decision_bytes(plan_))};
    const auto& on_device = votes_.on_device;
    device.decide_bucket(
        {.plan = plan_,
         .dtype = add.bucket.dtype,
         .measures = static_cast<const double*>(measures.memory.get()),
         .parts = measures.shards,
         .weighs = votes_.differ(),
         .counted = on_device ? static_cast<const double*>(on_device->weights.get()) : nullptr,
         .plans = on_device ? on_device->of_rule.plans : nullptr,
         .decision = selection.decision(),
         .totals = static_cast<double*>(total_.get()),
         .is_first = is_first,
         .own = votes_.place_of(tools_.vectors.rank()),
         .share = static_cast<rules::Share*>(add.share.get())},
        tools_.budget.next(plan_, votes_, selection.budget_record).value_or(list_voters(votes_)));
    of_adds_.push_back({selection, add.bucket.d});
    take_decision(std::move(selection));
  }

  Selection with_all_distances(Selection selection) {
    if (takes_measures()) {
      selection.distances = total_;
      selection.norms = {total_,
                         static_cast<double*>(total_.get()) + std::ptrdiff_t{plan_.n} * plan_.n};
      return selection;
    }
    const auto entries = static_cast<std::size_t>(plan_.lines) * static_cast<std::size_t>(plan_.n);
    selection.distances = tools_.device.allocate(entries * sizeof(double));
    tools_.device.assemble(static_cast<const double*>(total_.get()), 1, plan_.lines, plan_.n,
                           static_cast<double*>(selection.distances.get()));
    selection.norms = norms_in(total_, first_squares_);
    return selection;
  }

  void sum(Add& add) {
    tools_.echoes.settle();
    const Timed timed(tools_.phases.exchange, add.index);
    const int rank = tools_.vectors.rank();
    add.applied = {applied().plan, votes_, applied().memory};
    sum_.use_weight(add.applied, votes_.place_of(rank), call_.enforces ? add.share : nullptr);
    Bucket bucket = add.bucket;
    if (!has_previous(add)) bucket.previous = nullptr;
    if (call_.operation == Operation::kReduceScatter) return sum_.reduce_scatter(bucket);
    if (call_.operation == Operation::kReduce && rank != call_.root) bucket.out = nullptr;
    sum_.all_reduce(bucket, tools_.send_next_header);
    if (!tools_.vectors.path().overlaps_sums) sum_.drain();
    if (call_.operation != Operation::kAllReduce) return;
    const std::size_t size = size_of(bucket.dtype);
    if (tools_.vectors.has_sum()) {  // NCCL does not say which rank completes a column.
      return comparison_.add(Held::kNobody, bucket.out, bucket.d * size, bucket.dtype);
    }
    for (int owner = 0; owner < votes_.ranks; ++owner) {
      const Range columns = sum_.owned_by(bucket.d, owner);
      comparison_.add(owner, static_cast<std::byte*>(bucket.out) + columns.begin * size,
                      columns.size() * size, bucket.dtype);
    }
  }

  /// The columns of the result that this rank sketches. Across all ranks they partition the result.
  rules::SketchedView own_result(const Add& add) const {
    const Bucket& bucket = add.bucket;
    const int rank = tools_.vectors.rank();
    const Range held = wanted(call_, rules::grid(bucket.d, votes_.ranks), rank);
    const Range own =
        call_.operation == Operation::kAllReduce ? ring_shard(bucket.d, votes_.ranks, rank) : held;
    const auto* const x = static_cast<const std::byte*>(bucket.out) +
                          (own.begin - held.begin) * size_of(bucket.dtype);
    return {x, own.size(), bucket.dtype, add.view.seed, own.begin};
  }

  /// Checks the results of one or more buckets from `first` on, whose summaries are gathered
  /// together. Returns the index of the next bucket.
  std::size_t check_sums(std::size_t first) {
    const DType dtype = summary_dtype(adds_[first].bucket.dtype);
    std::vector<rules::SketchedView> own;
    for (std::size_t i = first; i < adds_.size() && own.size() < kCheckedTogether; ++i) {
      if (summary_dtype(adds_[i].bucket.dtype) != dtype) break;
      own.push_back(own_result(adds_[i]));
    }
    const std::size_t bytes = votes_.ranks * own.size() * summary_bytes(dtype);
    of_results_ = tools_.device.allocate(bytes);
    share_summaries(own, of_results_.get(), adds_[first].index);
    const Summaries parts(reader_.read(of_results_.get(), bytes), dtype);
    for (std::size_t i = 0; i < own.size(); ++i) {
      std::vector<double> sketch(rules::kSketchValues);
      for (int rank = 0; rank < votes_.ranks; ++rank)
        parts.add_to(sketch, rank * own.size() + i, 1);
      check_sum(adds_[first + i], std::move(sketch));
    }
    return first + own.size();
  }

  /// Checks the sketch of a bucket's result. All ranks compare the same numbers, so they agree.
  /// @throws ContradictionError that blames all ranks, since any of them may have altered a sum
  void check_sum(const Add& add, std::vector<double> sketch) {
    const DType dtype = add.bucket.dtype;
    const auto ranks = static_cast<std::size_t>(votes_.ranks);
    const std::size_t rows = ranks + (has_previous(add) ? 1 : 0);
    const Summaries terms(reader_.read(add.summaries.row_of(0), rows * summary_bytes(dtype)),
                          dtype);
    Report decided;
    decided.d = add.bucket.d;
    add.applied.describe(call_.rule, tools_.device, decided);
    if (decided.failed || decided.nan_columns > 0) return;  // The result is meant to be NaN.
    std::vector<double> weights = std::move(decided.weights);
    weights.push_back(decided.previous_weight);

    double size = 0;  // It bounds the norm of every partial sum.
    for (std::size_t row = 0; row < rows; ++row) {
      if (weights[row] == 0) continue;
      terms.add_to(sketch, row, -weights[row]);
      std::vector<double> term(rules::kSketchValues);
      terms.add_to(term, row, 1);
      // The exact norm is 0 if the squares underflow.
      size += weights[row] * std::max(norm_of(term), terms.at(row, rules::kNormAt));
    }
    if (!std::isfinite(size)) return;  // The plain mean propagates non-finite values.
    const double error = norm_of(sketch);
    const double allowed = allowed_error(add.bucket, size);
    if (error <= allowed) return;
    std::vector<int> all;
    all.reserve(static_cast<std::size_t>(votes_.ranks));
    for (int rank = 0; rank < votes_.ranks; ++rank) all.push_back(tools_.vectors.rank_of(rank));
    throw ContradictionError(std::move(all), concat("a rank or a link has altered the sum of add ",
                                                    add.index, ": its sketch is off by ", error,
                                                    ", and rounding explains ", allowed));
  }

  /// A column is rounded twice by each rank at most, and a value of a sketch once for each row. The
  /// random signs make the errors of the rows add up as a random walk. The factors leave room for
  /// the error of the sketch itself.
  double allowed_error(const Bucket& bucket, double size) const {
    const Rounding ring = rounding_of(bucket.dtype);
    const Rounding sketch = rounding_of(summary_dtype(bucket.dtype));
    const auto d = static_cast<double>(bucket.d);
    const double of_ring =
        (votes_.ranks + 2) * (ring.relative * size + ring.absolute * std::sqrt(d));
    const double of_sketches = sketch.relative * size * std::sqrt(d / rules::kSketchValues + 1);
    return 2 * of_ring + 8 * of_sketches;
  }

  const Plan of_voters_;  // a plan for the original vectors, without the rule's pre-aggregations
  RingSum sum_;
  std::deque<Add> adds_;
  CheckTable given_;                  // from use_summaries()
  std::shared_ptr<void> total_;       // [count_of(first_squares_)] over the buckets so far
  std::shared_ptr<void> of_results_;  // summaries; messages may arrive after a failure
};

}  // namespace

/// The ranks that exchange sketches have the same headers, and so the same seed.
rules::SketchedView sketched_view(const Bucket& bucket, int index,
                                  const std::vector<Header>& headers, int part, std::int64_t step,
                                  const std::int64_t* device_step) {
  std::uint64_t seed = 0;
  for (const Header& header : headers) seed = rules::draw(seed, header.nonce);
  seed = rules::draw(seed, static_cast<std::uint64_t>(part));
  if (device_step == nullptr) seed = rules::bucket_seed(seed, step, index);
  return {bucket.x, bucket.d, bucket.dtype, seed, 0, device_step, index};
}

std::unique_ptr<Reduction> make_sketched(const Tools& tools, const Call& call, const Plan& plan,
                                         Votes votes) {
  return std::make_unique<Sketched>(tools, call, plan, std::move(votes));
}

}  // namespace byzccl::collective
