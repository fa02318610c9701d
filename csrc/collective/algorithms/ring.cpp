// SPDX-License-Identifier: MIT
// The algorithm `ring`: every rank receives every vector, and decides and combines locally. Each
// rank sends (n-1) d elements, and there is no owner that could falsify a result.
//
//   add, for each bucket of d columns:
//     1. Relay.     The grid of n shards (rules::Grid) splits the columns into segments of whole
//                   shards, as many as it takes to fill a message. On GPUs, a segment is one
//                   all-gather of NCCL, whose rings use all NICs of a node. Otherwise it takes
//                   n - 1 rounds: in round s this rank sends the columns of rank r - s + 1 to its
//                   right, and receives those of rank r - s from its left. They are sent in
//                   messages of chunk_bytes, and each message is forwarded as soon as it arrives.
//     2. Measure.   The norms or distances of a segment are computed shard by shard while the next
//                   segment is in flight, on a background thread or on the device.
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

  /// On the host, only a header shows which rank of a ring is late.
  bool expect_buckets(std::size_t /*buckets*/) override {
    return uses_all_gather() && defers_results() && !checks_.on();
  }

  void add(const Bucket& bucket) override {
    count(bucket);
    const int index = segments_.empty() ? 0 : segments_.back().index + 1;
    const std::size_t first = segments_.size();
    {
      const Timed timed(tools_.phases.exchange, index);
      for (int shard = 0; shard < votes_.ranks; shard = segments_.back().end_shard) {
        Segment& segment = begin_segment(index, bucket, shard);
        if (uses_all_gather() && bucket.d > 0) {
          all_gather(segment);  // 1., and 2. for the segment before
        } else {
          pass_on(segment);                   // 1.
          start_measuring(segments_.size());  // 2.
        }
      }
    }
    if (!keeps_vectors()) combine_wanted(first);  // 4.
  }

  void finish() override {
    start_measuring(segments_.size());
    measuring_.wait();
    tools_.echoes.settle();
    if (keeps_vectors()) {
      decide([&](Squares squares, const rules::Decision& decision) -> Sums {  // 3.
        if (!is_measured(squares)) {
          begin_total(squares);
          for (const Segment& segment : segments_) measure(segment, decision);
        }
        if (adds_buckets_first(squares)) add_to_total(by_shard_.get());
        return {total_};
      });
      combine_wanted(0);  // 4.
    }
    if (plan_.combiner == Combiner::kColumns && call_.operation != Operation::kAllReduce) {
      gather_nan_columns([&](int rank) {  // 5.
        return std::ranges::any_of(segments_, [&](const Segment& segment) {
          return wanted(call_, segment.grid, rank).size() > 0;
        });
      });
    }
    comparison_.run();  // 6.
    await_other_parts();
  }

 private:
  /// Consecutive shards of one bucket, of all vectors.
  struct Segment : BucketState {
    using BucketState::BucketState;
    int first_shard = 0;
    int end_shard = 0;

    Range columns() const { return {grid.first_column(first_shard), grid.first_column(end_shard)}; }
    bool ends_bucket() const { return end_shard == grid.n; }
  };

  bool uses_all_gather() const { return tools_.vectors.size() > 1 && tools_.vectors.has_sum(); }

  /// Each segment costs the latency of n - 1 sequential messages, so small shards are grouped.
  Segment& begin_segment(int index, const Bucket& bucket, int first_shard) {
    const std::size_t least = uses_all_gather() ? tools_.vectors.path().chunk_bytes
                                                : worthwhile_bytes(tools_.device.enqueues());
    Segment& segment = segments_.emplace_back(index, bucket, votes_.ranks);
    segment.first_shard = segment.end_shard = first_shard;
    while (!segment.ends_bucket() && segment.bytes(segment.columns().size()) < least) {
      ++segment.end_shard;
    }
    return segment;
  }

  /// The all-gather waits for the device's work before await_device(), and the work after the
  /// all-gather waits for it. So only what is enqueued between the two runs at the same time.
  void all_gather(Segment& segment) {
    Subgroup& group = tools_.vectors;
    tools_.echoes.settle();  // Only they show that all ranks will enter the collective.
    const std::size_t row_bytes = segment.hold_as_table(segment.columns(), group, tools_.device);
    group.transport().await_device();
    start_measuring(segments_.size() - 1);
    group.all_gather(segment.received.get(), row_bytes);
    post_digests(segment);
    checks_.verify();
    group.clear();
  }

  void pass_on(Segment& segment) {
    Subgroup& group = tools_.vectors;
    const Range columns = segment.columns();
    segment.hold(columns, group, tools_.device);
    const int left = group.peer(-1);
    const int right = group.peer(1);
    const std::size_t bytes = segment.bytes(columns.size());
    const std::size_t chunk = group.path().chunk_bytes;
    std::vector<std::size_t> sent;
    std::vector<std::size_t> arriving;  // messages of the previous round
    for (int round = 1; round < group.size(); ++round) {
      if (round > 1) tools_.echoes.settle();  // before the first wait
      const ContentTag tag{round == 1 ? Content::kOwn : Content::kRelayed, segment.bucket.dtype};
      const std::byte* const out = segment.place(group.peer(1 - round), columns.begin);
      std::byte* const in = segment.place(group.peer(-round), columns.begin);
      std::vector<std::size_t> next;
      for (std::size_t at = 0; at < bytes; at += chunk) {
        const std::size_t size = std::min(chunk, bytes - at);
        if (round > 1) group.wait(arriving[next.size()]);
        const auto posted = group.post_pair(tag, {right, out + at, size}, {left, in + at, size});
        next.push_back(posted.in);
        sent.push_back(posted.out);
      }
      arriving = std::move(next);
      if (round == 1) post_digests(segment);
    }
    tools_.echoes.settle();
    for (const std::size_t posted : arriving) group.wait(posted);
    for (const std::size_t posted : sent) group.wait(posted);
    if (group.size() > 1) checks_.verify();
    group.clear();
  }

  /// Sends the digest of this rank's columns directly to every rank, so relays need not be trusted.
  void post_digests(const Segment& segment) {
    Subgroup& group = tools_.vectors;
    const Range columns = segment.held;
    const std::size_t bytes = segment.bytes(columns.size());
    Transfers transfers;
    for (const auto [to, from] : group.peers()) {
      transfers.receive(from, segment.place(from, columns.begin), bytes);
      transfers.send(to, segment.own(columns.begin), bytes);
    }
    checks_.post({Content::kOwn, segment.bucket.dtype}, transfers, true);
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

  /// Starts to measure the segments before `end`, as far as that has not been done.
  void start_measuring(std::size_t end) {
    for (; keeps_vectors() && started_ < end; ++started_) {
      measuring_.start([this, &segment = segments_[started_]] {
        measure(segment, {});
        sketch_for_history(segment);
      });
    }
  }

  /// Call it for all segments in order. It adds the sums in the same order as `sharded`.
  void measure(const Segment& segment, const rules::Decision& decision) {
    const Timed timed(tools_.phases.distances, segment.index);
    if (!of_bucket_) of_bucket_ = tools_.device.allocate(count_by_shard() * sizeof(double));
    auto* const sums = static_cast<double*>(of_bucket_.get());
    for (int k = segment.first_shard; k < segment.end_shard; ++k) {
      sum_squares(segment, shard(segment.grid, k), total_squares_, decision,
                  sums + k * sums_count(plan_, total_squares_));
    }
    if (!segment.ends_bucket()) return;
    if (adds_buckets_first(total_squares_)) {
      tools_.device.add_shards(sums, 1, count_by_shard(), static_cast<double*>(by_shard_.get()));
    } else {
      add_to_total(sums);
    }
    of_bucket_.reset();
  }

  /// Combines and releases the segments from `first` on.
  void combine_wanted(std::size_t first) {
    for (std::size_t i = first; i < segments_.size(); ++i) {
      Segment& segment = segments_[i];
      const Bucket& bucket = segment.bucket;
      const Range all = wanted(call_, segment.grid, tools_.vectors.rank());
      if (const Range columns = intersect(all, segment.held); columns.size() > 0) {
        combine(segment, columns,
                static_cast<std::byte*>(bucket.out) + segment.bytes(columns.begin - all.begin));
      }
      if (segment.ends_bucket() && call_.operation == Operation::kAllReduce) {
        comparison_.add(Held::kNobody, bucket.out, segment.bytes(bucket.d), bucket.dtype);
      }
      segment.release();
    }
  }

  std::deque<Segment> segments_;
  std::size_t started_ = 0;          // the number of segments that start_measuring() has passed
  std::shared_ptr<void> of_bucket_;  // [shards, sums_count()] of the bucket that is being measured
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
