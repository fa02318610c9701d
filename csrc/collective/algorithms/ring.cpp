// SPDX-License-Identifier: MIT
// The algorithm `ring`: every rank receives every vector, and decides and combines locally. Each
// rank sends (n-1) d elements, and there is no owner that could falsify a result.
//
//   add, for each bucket of d columns:
//     1. Relay.     The grid of n shards (rules::Grid) splits the columns into segments of whole
//                   shards, as many as it takes to fill a message. Each segment takes n - 1
//                   rounds: in round s this rank sends the columns of rank r - s + 1 to its right,
//                   and receives those of rank r - s from its left. They are sent in messages of
//                   chunk_bytes, and each message is forwarded as soon as it arrives.
//     2. Measure.   Norms or distances are computed shard by shard: on a background thread while
//                   the next bucket is in flight, or on a device while the next segment is.
//   finish, once:
//     3. Decide.    Every rank has the same sums, so all make the same decision.
//     4. Combine.   Each rank combines the columns that it wants.
//     5. Count.     If not all ranks combine all columns, they gather NaN counts for the report.
//     6. Compare.   With the option `integrity`, the ranks compare vectors and results by digest.
//
// A rule without norms or distances decides before the first bucket; 4 then follows 1 in each add.
// A history filter runs 2 and 3 for itself first, and may leave the rule fewer vectors.

#include <algorithm>
#include <deque>
#include <utility>
#include <vector>

#include "csrc/collective/measuring.hpp"
#include "csrc/collective/reduction.hpp"

namespace byzccl::collective {
namespace {

class Ring final : public Reduction {
 public:
  Ring(const Tools& tools, const Call& call, const Plan& plan, Votes votes)
      : Reduction(tools, call, plan, std::move(votes)), measuring_(!tools.device.enqueues()) {
    if (keeps_vectors()) begin_total(first_squares_);
  }

  void add(const Bucket& bucket) override {
    count(bucket);
    Add& add = adds_.emplace_back(static_cast<int>(adds_.size()), bucket, votes_.ranks);
    {
      const Timed timed(tools_.phases.exchange, add.index);
      add.hold({0, bucket.d}, tools_.vectors, tools_.device);
      for (int shard = 0; shard < add.grid.n;) {
        const int end = segment_end(add, shard);
        pass_on(add, {add.grid.first_column(shard), add.grid.first_column(end)});  // 1.
        if (tools_.device.enqueues() && keeps_vectors()) measure_shards(add, end, {});
        shard = end;
      }
    }
    if (keeps_vectors()) {
      measuring_.start([this, &add] {
        measure(add, {});  // 2.
        sketch_for_history(add);
      });
    } else {
      combine_wanted(add);  // 4.
    }
  }

  void finish() override {
    measuring_.wait();
    tools_.echoes.settle();
    if (keeps_vectors()) {
      decide([&](Squares squares, const rules::Decision& decision) -> Sums {  // 3.
        if (!is_measured(squares)) {
          begin_total(squares);
          for (Add& add : adds_) measure(add, decision);
        }
        if (adds_buckets_first(squares)) add_to_total(by_shard_.get());
        return {total_};
      });
      for (Add& add : adds_) combine_wanted(add);  // 4.
    }
    if (plan_.combiner == Combiner::kColumns && call_.operation != Operation::kAllReduce) {
      gather_nan_columns([&](int rank) {  // 5.
        return std::any_of(adds_.begin(), adds_.end(), [&](const Add& add) {
          return wanted(call_, add.grid, rank).size() > 0;
        });
      });
    }
    comparison_.run();  // 6.
    await_other_parts();
  }

 private:
  struct Add : BucketState {
    using BucketState::BucketState;
    std::shared_ptr<void> sums;  ///< [shards, sums_count()] float64
    int summed = 0;              ///< number of shards already in `sums`
  };

  /// Returns the end of the segment that starts at shard `first`. Each segment costs n - 1
  /// sequential messages, so small shards are grouped.
  int segment_end(const Add& add, int first) const {
    const std::size_t least = worthwhile_bytes(tools_.device.enqueues());
    int end = first + 1;
    while (end < add.grid.n &&
           add.bytes(add.grid.first_column(end) - add.grid.first_column(first)) < least) {
      ++end;
    }
    return end;
  }

  void pass_on(const Add& add, Range columns) {
    Subgroup& group = tools_.vectors;
    const int left = group.peer(-1);
    const int right = group.peer(1);
    const std::size_t bytes = add.bytes(columns.size());
    const std::size_t chunk = group.path().chunk_bytes;
    std::vector<std::size_t> sent;
    std::vector<std::size_t> arriving;  // messages of the previous round
    for (int round = 1; round < group.size(); ++round) {
      if (round > 1) tools_.echoes.settle();  // before the first wait
      const ContentTag tag{round == 1 ? Content::kOwn : Content::kRelayed, add.bucket.dtype};
      const std::byte* const out = add.place(group.peer(1 - round), columns.begin);
      std::byte* const in = add.place(group.peer(-round), columns.begin);
      std::vector<std::size_t> next;
      for (std::size_t at = 0; at < bytes; at += chunk) {
        const std::size_t size = std::min(chunk, bytes - at);
        if (round > 1) group.wait(arriving[next.size()]);
        const auto posted = group.post_pair(tag, {right, out + at, size}, {left, in + at, size});
        next.push_back(posted.in);
        sent.push_back(posted.out);
      }
      arriving = std::move(next);
      if (round == 1) post_digests(add, columns);
    }
    tools_.echoes.settle();
    for (const std::size_t posted : arriving) group.wait(posted);
    for (const std::size_t posted : sent) group.wait(posted);
    if (group.size() > 1) checks_.verify();
    group.clear();
  }

  /// Sends the digest of this rank's columns directly to every rank, so relays need not be trusted.
  void post_digests(const Add& add, Range columns) {
    Subgroup& group = tools_.vectors;
    const std::size_t bytes = add.bytes(columns.size());
    Transfers transfers;
    for (const auto [to, from] : group.peers()) {
      transfers.receive(from, add.place(from, columns.begin), bytes);
      transfers.send(to, add.own(columns.begin), bytes);
    }
    checks_.post({Content::kOwn, add.bucket.dtype}, transfers, true);
  }

  /// Starts a new total for sums of the kind `squares`.
  void begin_total(Squares squares) {
    total_squares_ = squares;
    total_ = allocate_zeros(tools_.device, sums_count(plan_, squares) * sizeof(double));
    if (adds_buckets_first(squares))
      by_shard_ = allocate_zeros(tools_.device, count_by_shard() * sizeof(double));
  }

  std::size_t count_by_shard() const { return votes_.ranks * sums_count(plan_, total_squares_); }

  void add_to_total(const void* by_shard) {
    tools_.device.add_shards(static_cast<const double*>(by_shard), votes_.ranks,
                             sums_count(plan_, total_squares_), static_cast<double*>(total_.get()));
  }

  /// Adds a bucket's sums in the same order as `sharded`.
  void measure(Add& add, const rules::Decision& decision) {
    const Timed timed(tools_.phases.distances, add.index);
    measure_shards(add, votes_.ranks, decision);
    if (adds_buckets_first(total_squares_)) {
      tools_.device.add_shards(static_cast<const double*>(add.sums.get()), 1, count_by_shard(),
                               static_cast<double*>(by_shard_.get()));
    } else {
      add_to_total(add.sums.get());
    }
    add.sums.reset();
    add.summed = 0;
  }

  /// Measures the shards before `end` that have not been measured yet.
  void measure_shards(Add& add, int end, const rules::Decision& decision) {
    const std::size_t sums = sums_count(plan_, total_squares_);
    if (!add.sums) {
      add.sums =
          tools_.device.allocate(static_cast<std::size_t>(votes_.ranks) * sums * sizeof(double));
    }
    double* const shards = static_cast<double*>(add.sums.get());
    for (int& k = add.summed; k < end; ++k) {
      sum_squares(add, shard(add.grid, k), total_squares_, decision,
                  shards + static_cast<std::size_t>(k) * sums);
    }
  }

  void combine_wanted(Add& add) {
    combine(add, wanted(call_, add.grid, tools_.vectors.rank()), add.bucket.out);
    if (call_.operation == Operation::kAllReduce) {
      comparison_.add(Held::kNobody, add.bucket.out, add.bytes(add.bucket.d), add.bucket.dtype);
    }
    add.release();
  }

  std::deque<Add> adds_;
  Squares total_squares_ = Squares::kDistances;
  std::shared_ptr<void> total_;     // [sums_count()] float64, summed over all buckets in order
  std::shared_ptr<void> by_shard_;  // [shards, sums_count()] the same, if adds_buckets_first()
  Measuring measuring_;             // declared last, so that it stops before its data is destroyed
};

}  // namespace

std::unique_ptr<Reduction> make_ring(const Tools& tools, const Call& call, const Plan& plan,
                                     Votes votes) {
  return std::make_unique<Ring>(tools, call, plan, std::move(votes));
}

}  // namespace byzccl::collective
