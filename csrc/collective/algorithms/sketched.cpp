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
//     6. Check.     With `integrity`, the ranks compare their results, and the sketch of the result
//                   must be the weighted sum of the sketches (sum_checks.hpp).
//                   Without it, the executor may check the same (result_checker.hpp).
//
// A separable rule decides per bucket, so 4 and 5 follow 3 immediately. If the rule is not
// enforced, 5 does. The plain mean needs no summary, unless it is checked.
// With Path::subgroups, 2 to 4 stay within a subgroup, and each weight is scaled before 5.
// A history filter runs 3 and 4 for itself first, over all buckets, and adds up the same sketches.
//
// On the host, the next bucket's summaries are exchanged during this bucket's sum, and the sum's
// last messages stay in flight while the next one starts. The sum is also checked during the next
// one. That hides the latency of the links.
//
// A weight of 0 contributes zeros, even if the bucket holds NaN. The result has the same bits on
// all ranks. On the CPU they depend only on the inputs, n, the nodes, the buckets and
// `sketch_seed`.
//
// If the transport applies the weight of a reduce-scatter, the weight is rounded to the dtype, as
// the factor of ncclAvg is. Since 0 times NaN is NaN, the decision then clears a vector that is
// excluded and not finite. It works on a copy unless the caller discards its input.

#include <algorithm>
#include <byzccl/rules/sketch.hpp>
#include <byzccl/rules/subgroup_share.hpp>
#include <cstring>
#include <deque>
#include <utility>
#include <vector>

#include "csrc/collective/algorithms/ring_sum.hpp"
#include "csrc/collective/checks/sum_checks.hpp"
#include "csrc/collective/reduction.hpp"
#include "csrc/transport/sum_factors.hpp"

namespace byzccl::collective {
namespace {

/// The smallest tile size of a grid. A summary spans only a few tiles.
constexpr std::int64_t kTile = 1024;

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

class Sketched final : public Reduction {
 public:
  Sketched(const Tools& tools, const Call& call, const Plan& plan, Votes votes)
      : Reduction(tools, call, plan, std::move(votes)),
        of_voters_(byzccl::plan(Rule(), plan.ranks)),
        sum_(tools.vectors, tools.device),
        sum_checks_(*this, sum_) {
    plan_.has_wide_distances = decides_per_bucket() && !plan.has_pre_aggregations();
    if (compares_all_ranks()) sum_.use_nodes(ranks_per_node(tools.headers));
  }

  bool defers_results() const override { return call_.enforces && Reduction::defers_results(); }

  /// On the host a header costs no round, because the summary travels beside it.
  bool expect_buckets(std::size_t /*buckets*/) override {
    return tools_.device.enqueues() && defers_results() && !checks_.on();
  }

  bool takes_summaries(const Bucket& bucket) const override {
    return keeps_vectors() && compares_all_ranks() && can_send_summary_early(bucket);
  }

  /// On a device, the usual rules take a shorter way than the general pipeline.
  bool takes_measures() const override {
    return tools_.device.enqueues() && plan_.has_wide_distances;
  }

  void use_summaries(const CheckTable& summaries) override { given_ = summaries; }

  void add(const Bucket& bucket) override {
    count(bucket);
    const int index = static_cast<int>(adds_.size());
    Add& add =
        adds_.emplace_back(Add{index, bucket,
                               sketched_view(bucket, index, tools_.seeding, tools_.parts.rank(),
                                             step_of_seed(call_, plan_.step), tools_.device_step)});
    add.summaries = std::exchange(given_, {});
    if (!add.summaries.memory) {
      if (keeps_vectors() || checks_.on()) gather_summaries(add);  // 1. and 2.
    } else if (checks_.on() && !is_same_on_all_ranks(add.summaries, index)) {
      replace_summaries(add);
    }
    if (call_.checks_result && !tools_.vectors.path().has_voters()) keep_own_summary(add);
    if (takes_measures()) {
      decide_on_device(add);  // 3. and 4.
    } else if (decides_per_bucket()) {
      decide_for(add);  // 3. and 4.
    } else if (keeps_vectors()) {
      accumulate(measure(add, first_squares_, {}), first_squares_, total_);  // 3.
      sketch_for_history({values_from(add, 0), rules::kSketchValues, summary_dtype(bucket.dtype)},
                         index);
    }
    if (!defers_results()) sum(add);  // 5.
    const bool is_measured_again = plan_.needs_norms || plan_.needs_previous || call_.has_history;
    if (!is_measured_again && !checks_.on()) add.summaries = {};
  }

  bool is_final(std::int64_t add) const override {
    return !checks_.on() || std::cmp_less(add, sum_checks_.verified());
  }

  Term term_of(std::size_t index) const override {
    if (!call_.checks_result) return {};
    const Add& add = adds_[index];
    return {add.view,
            {.share = static_cast<const rules::Share*>(add.share.get()),
             .summary = add.own_summary.get(),
             .previous = has_previous(add) ? add.summaries.row_of(votes_.ranks) : nullptr,
             .returned = static_cast<const float*>(add.returned_summary.get()),
             .returned_values = add.returned_values}};
  }

  void drain() override { sum_.drain(); }

  void finish() override {
    if (!of_adds_.empty()) {
      take_decision(with_all_distances(of_adds_.front().selection));
    } else if (keeps_vectors()) {
      decide_for_all();  // 4.
    }
    tools_.echoes.settle();
    if (defers_results()) {
      for (Add& add : adds_) sum(add);  // 5.
    }
    if (tools_.vectors.path().overlaps_sums) {
      const Timed timed(tools_.phases.exchange);
      sum_.drain();
    }
    sum_checks_.finish();  // 6.
    await_other_parts();
  }

  PendingReport pending_report() const override {
    PendingReport report = Reduction::pending_report();
    for (const Add& add : adds_) report.shares.push_back(add.share);
    return report;
  }

 private:
  struct Add {
    int index;
    Bucket bucket;
    rules::SketchedView view;
    /// [ranks + 1] the summary of each rank, then that of the previous output if there is one
    CheckTable summaries = {};
    std::shared_ptr<void> share = nullptr;   ///< rules::Share, from the decision or the sum
    std::shared_ptr<void> factor = nullptr;  ///< PlainSum::factor, if the decision has included it
    std::shared_ptr<void> copy = nullptr;    ///< of a vector that the decision must not clear
    // These are kept for Call::checks_result, as rules::OwnTerm describes them.
    std::shared_ptr<void> own_summary = nullptr;
    std::shared_ptr<void> returned_summary = nullptr;
    int returned_values = 0;
  };

  bool compares_all_ranks() const { return tools_.compared.size() == tools_.everybody.size(); }

  bool has_previous(const Add& add) const {
    return add.bucket.previous != nullptr && !forgets_previous();
  }

  void keep_own_summary(Add& add) {
    const CheckTable& table = add.summaries;
    if (!table.memory) {
      add.own_summary = tools_.device.allocate(summary_bytes(add.bucket.dtype));
      return tools_.device.summarize(add.view, add.own_summary.get());
    }
    add.own_summary = keep_own_row(table.sent ? table.sent : table.memory, table.row_bytes);
    if (!table.sent) return;
    add.returned_summary = keep_own_row(table.memory, table.row_bytes);
    add.returned_values = static_cast<int>(table.row_bytes / sizeof(float));
  }

  /// A small table is kept whole, which saves a device a copy for each bucket.
  std::shared_ptr<void> keep_own_row(const std::shared_ptr<void>& table, std::size_t row_bytes) {
    constexpr int kMostKeptRows = 16;
    std::byte* const row =
        static_cast<std::byte*>(table.get()) + row_bytes * tools_.compared.rank();
    if (votes_.ranks <= kMostKeptRows) return {table, row};
    std::shared_ptr<void> copy = tools_.device.allocate(row_bytes);
    tools_.device.copy(copy.get(), row, row_bytes);
    return copy;
  }

  /// Whether all ranks hold the same summaries, which have traveled without checksums.
  bool is_same_on_all_ranks(const CheckTable& summaries, int index) {
    const Timed timed(tools_.phases.gather, index);
    const Checks::Finding own =
        checks_.digest(summaries.row_of(0), summaries.row_bytes * summaries.ranks);
    const std::vector<Checks::Finding> all =
        checks_.gather_findings(own, [this] { tools_.echoes.settle(); });
    return std::ranges::count(all, own) == std::ssize(all);
  }

  /// Gathers the summaries again, with checksums, and warns of those that had been altered.
  void replace_summaries(Add& add) {
    const CheckTable first = add.summaries;
    gather_summaries(add);
    for (int rank = 0; rank < votes_.ranks; ++rank) {
      if (std::memcmp(first.row_of(rank), add.summaries.row_of(rank), first.row_bytes) != 0) {
        checks_.warn_of_link(rank, tools_.vectors.rank(), rank);
      }
    }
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
  /// The history filter derives inner products from its sums, so it takes the norms of the
  /// sketches.
  std::size_t count_of(Squares squares) const {
    if (squares == Squares::kUnfiltered) return sums_count(plan_, squares);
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

  /// Returns the voters' summaries from value `first` on, and then that of the previous output.
  std::vector<const void*> values_from(const Add& add, int first) const {
    std::vector<const void*> x;
    x.reserve(static_cast<std::size_t>(votes_.ranks) + 1);
    for (int row = 0; row < votes_.ranks + (has_previous(add) ? 1 : 0); ++row) {
      x.push_back(add.summaries.row_of(row) + first * size_of(summary_dtype(add.bucket.dtype)));
    }
    return votes_.pick(x);
  }

  /// Returns the sums [count_of(squares)] of one bucket.
  std::shared_ptr<void> measure(const Add& add, Squares squares, const rules::Decision& decision) {
    const Timed timed(tools_.phases.distances, add.index);
    Device& device = tools_.device;
    const DType dtype = summary_dtype(add.bucket.dtype);
    std::shared_ptr<void> memory = device.allocate(count_of(squares) * sizeof(double));
    auto* const sums = static_cast<double*>(memory.get());
    const std::vector<const void*> sketches = values_from(add, 0);
    const Rows rows{sketches, rules::kLostAt + 1, dtype};
    if (squares == Squares::kUnfiltered) {
      measure_for_history(rows, kTile, sums);
      return memory;
    }
    if (squares == Squares::kNorms) {
      device.norms(plan_, rows, kTile, sums);
    } else {
      device.pairwise_distances(plan_, decision, rows, kTile, sums);
      if (plan_.has_wide_distances && dtype == DType::kFloat32) widen_distances(sketches, sums);
    }
    const std::vector<const void*> norms = values_from(add, rules::kNormAt);
    device.norms(of_voters_, {std::span(norms).first(votes_.voters.size()), 1, dtype}, kTile,
                 sums + sums_count(plan_, squares));
    return memory;
  }

  /// It is for the host. Device::measure_summaries() does the same on a device.
  void widen_distances(const std::vector<const void*>& sketches, double* sums) const {
    for (int i = 0; i < plan_.n; ++i) {
      for (int j = i + 1; j < plan_.n; ++j) {
        double& sum = sums[rules::pair_index(i, j, plan_.lines)];
        if (rules::is_finite(sum)) continue;
        sum = rules::wide_distance(static_cast<const float*>(sketches[i]),
                                   static_cast<const float*>(sketches[j]));
      }
    }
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
    Selection selection = byzccl::decide(plan_, votes_, dtype, tools_.device, source, tools_.phases,
                                         &tools_.budget, &selection_agreement_);
    selection.norms = std::move(norms);
    take_decision(std::move(selection));
    return total;
  }

  void decide_for_all() {
    const auto total_of = [&](Squares squares, const rules::Decision& decision) {
      if (total_ && is_measured(squares)) return total_;
      std::shared_ptr<void> total = allocate_sums(squares);
      for (const Add& add : adds_) accumulate(measure(add, squares, decision), squares, total);
      return total;
    };
    if (call_.has_history) {
      tools_.echoes.settle();
      sum_.drain();  // Sums that are not enforced share their channel with the filter's records.
      filter_by_history([&](Squares squares, const rules::Decision& decision) -> Sums {
        return {total_of(squares, decision)};
      });
      of_voters_ = byzccl::plan(Rule(), plan_.ranks);
    }
    decide_by(narrowest(), total_of);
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

  /// Lets the transport's reduce-scatter apply the weight, which saves a pass over the vector. An
  /// all-reduce would lose its sum in the switches, and a small weight would underflow in float16.
  /// All ranks must choose alike, so the choice does not depend on Bucket::is_discarded.
  rules::Premultiplied premultiply(Add& add) {
    Bucket& bucket = add.bucket;
    if (call_.operation != Operation::kReduceScatter || !call_.enforces || checks_.on() ||
        bucket.dtype == DType::kFloat16 || bucket.d == 0 || tools_.vectors.size() == 1 ||
        !tools_.vectors.has_sum() || !transport::sums_take_factors || votes_.subgroups.totals) {
      return {};
    }
    const std::size_t bytes = static_cast<std::size_t>(bucket.d) * size_of(bucket.dtype);
    if (!bucket.is_discarded) {
      add.copy = tools_.device.allocate(bytes);
      tools_.device.copy(add.copy.get(), bucket.x, bytes);
      bucket.x = add.copy.get();
    }
    add.factor = tools_.device.allocate(sizeof(double));
    return {add.factor.get(), const_cast<void*>(bucket.x), bytes, tools_.vectors.rank()};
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
         .own = votes_.place_of(tools_.compared.rank()),
         .share = static_cast<rules::Share*>(add.share.get()),
         .premultiplied = premultiply(add)},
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

  void scale_for_subgroup(rules::Share* share) const {
    const SubgroupWeights& all = votes_.subgroups;
    if (votes_.on_device) return votes_.on_device->device->scale_share(all, share);
    rules::scale_share(all.data(), all.count, all.own, *share);
  }

  void sum(Add& add) {
    tools_.echoes.settle();
    const Timed timed(tools_.phases.exchange, add.index);
    const int rank = tools_.vectors.rank();
    const Selection weights{applied().plan, votes_, applied().memory};
    sum_.use_weight(weights, votes_.place_of(tools_.compared.rank()),
                    call_.enforces ? add.share : nullptr);
    add.share = sum_.applied_share();
    if (votes_.subgroups.totals) scale_for_subgroup(static_cast<rules::Share*>(add.share.get()));
    Bucket bucket = add.bucket;
    if (!has_previous(add)) bucket.previous = nullptr;
    const SumChecks::Sum checked{bucket, add.view.seed, add.summaries, weights};
    if (call_.operation == Operation::kReduceScatter) {
      sum_.reduce_scatter(bucket, add.factor.get());
    } else {
      if (call_.operation == Operation::kReduce && rank != call_.root) bucket.out = nullptr;
      sum_.all_reduce(bucket, tools_.send_next_header, [this] { sum_checks_.post_row(); });
      if (!tools_.vectors.path().overlaps_sums) sum_.drain();
    }
    sum_checks_.await_rows();
    sum_checks_.add(checked);
  }

  Plan of_voters_;  // a plan for the original vectors, without the rule's pre-aggregations
  RingSum sum_;
  SumChecks sum_checks_;
  std::deque<Add> adds_;
  CheckTable given_;             // from use_summaries()
  std::shared_ptr<void> total_;  // [count_of(first_squares_)] over the buckets so far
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
