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
//                   A reduce or reduce-scatter then releases the columns that it will not combine.
//   finish, once:
//     3. Decide.    Every rank has the same sums, so all make the same decision.
//     4. Combine.   Each rank combines the columns that it wants.
//     5. Count.     If not all ranks combine all columns, they gather NaN counts for the report.
//     6. Compare.   With the option `integrity`, the ranks compare vectors and results by digest.
//
// A rule without norms or distances decides before the first bucket; 4 then follows 1 in each add.
// A history filter runs 2 and 3 for itself first, and may leave the rule fewer vectors.
// All columns are kept if the rule's sums depend on a decision: see measures_once().

#include <algorithm>
#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "csrc/collective/measuring.hpp"
#include "csrc/collective/reduction.hpp"
#include "csrc/device/row_counts.hpp"
#include "csrc/pipeline/ring_memory.hpp"

namespace byzccl::collective {
namespace {

class Ring final : public Reduction {
 public:
  Ring(const Tools& tools, const Call& call, const Plan& plan, Votes votes)
      : Reduction(tools, call, plan, std::move(votes)),
        trims_(call.operation != Operation::kAllReduce && measures_once()),
        measuring_(!tools.device.enqueues()) {
    if (keeps_vectors()) total_ = begin_total(first_squares_);
    if (trims_ && tools.history != nullptr && (plan.needs_norms || plan.needs_distances)) {
      const Squares squares = plan.needs_norms ? Squares::kNorms : Squares::kDistances;
      before_filter_ = BeforeFilter{begin_total(squares), votes_};
    }
  }

  /// On the host, only a header shows which rank of a ring is late.
  bool expect_buckets(std::size_t /*buckets*/) override {
    return uses_all_gather() && defers_results() && !checks_.on();
  }

  void add(const Bucket& bucket) override {
    count(bucket);
    if (!keeps_vectors()) vector_bytes_ = 0;
    vector_bytes_ += static_cast<std::size_t>(bucket.d) * size_of(bucket.dtype);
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
        if (before_filter_ && squares == before_filter_->total.squares) {
          return {sums_of_remaining_voters(*before_filter_)};
        }
        if (!is_measured(squares)) {
          total_ = begin_total(squares);
          for (const Segment& segment : segments_) measure(segment, decision, total_);
        }
        if (adds_buckets_first(squares)) add_shards(total_.by_shard.get(), total_);
        return {total_.sums};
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

  /// The sums of one kind.
  struct Total {
    Squares squares = Squares::kDistances;
    std::size_t count = 0;                      ///< sums_count()
    std::shared_ptr<void> sums = nullptr;       ///< [count] float64, over all buckets in order
    std::shared_ptr<void> by_shard = nullptr;   ///< [shards, count] if adds_buckets_first()
    std::shared_ptr<void> of_bucket = nullptr;  ///< [shards, count] of the bucket being measured
  };

  /// The rule's sums for all voters, of which a history filter may then remove some.
  struct BeforeFilter {
    Total total;
    Votes votes;
  };

  /// Whether all sums can be taken as the segments arrive, with the bits of a later pass.
  bool measures_once() const {
    if (plan_.needs_norms && plan_.needs_distances) return false;  // The norms scale the rows.
    if (tools_.history == nullptr || !(plan_.needs_norms || plan_.needs_distances)) return true;
    // Buckets and centres change with the voters that the filter leaves.
    if (plan_.bucket > 0 || plan_.needs_centre) return false;
    const int most_removed = std::max(plan_.f, plan_.nnm_f);
    return plan_.needs_norms ||
           sums_pairs_alike(tools_.device, plan_.lines - most_removed, plan_.lines);
  }

  /// The size of the buffers that exist at once, once the buckets so far have arrived.
  std::size_t buffer_bytes(const Segment& segment) const {
    const std::size_t all = vector_bytes_ * votes_.ranks;
    const std::size_t of_segment = segment.bytes(segment.columns().size()) * votes_.ranks;
    return trims_ ? std::min(all, vector_bytes_ + 2 * of_segment) : all;
  }

  bool uses_all_gather() const { return tools_.vectors.size() > 1 && tools_.vectors.has_sum(); }

  /// Each segment costs the latency of n - 1 sequential messages, so small shards are grouped. The
  /// filter's sketches depend on the segments, which thus must not depend on Bucket::widens.
  Segment& begin_segment(int index, const Bucket& bucket, int first_shard) {
    const std::size_t least = uses_all_gather() ? tools_.vectors.path().chunk_bytes
                                                : worthwhile_bytes(tools_.device.enqueues());
    Segment& segment = segments_.emplace_back(index, bucket, votes_.ranks);
    segment.first_shard = segment.end_shard = first_shard;
    while (!segment.ends_bucket() && segment.result_bytes(segment.columns().size()) < least) {
      ++segment.end_shard;
    }
    return segment;
  }

  /// The all-gather waits for the device's work before await_device(), and the work after the
  /// all-gather waits for it. So only what is enqueued between the two runs at the same time.
  void all_gather(Segment& segment) {
    Subgroup& group = tools_.vectors;
    tools_.echoes.settle();  // Only they show that all ranks will enter the collective.
    const std::size_t row_bytes = allocate_for_ring(buffer_bytes(segment), [&] {
      return segment.hold_as_table(segment.columns(), group, tools_.device);
    });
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
    allocate_for_ring(buffer_bytes(segment), [&] { segment.hold(columns, group, tools_.device); });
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

  Total begin_total(Squares squares) const {
    Total total{squares, sums_count(plan_, squares)};
    const std::size_t bytes = total.count * sizeof(double);
    total.sums = allocate_zeros(tools_.device, bytes);
    if (adds_buckets_first(squares)) {
      total.by_shard = allocate_zeros(tools_.device, votes_.ranks * bytes);
    }
    return total;
  }

  void add_shards(const void* by_shard, const Total& total) const {
    tools_.device.add_shards(static_cast<const double*>(by_shard), votes_.ranks, total.count,
                             static_cast<double*>(total.sums.get()));
  }

  /// Starts to measure and trim the segments before `end`, as far as that has not been done.
  void start_measuring(std::size_t end) {
    for (; started_ < end; ++started_) {
      Segment& segment = segments_[started_];
      if (!keeps_vectors()) {
        trim(segment);
        continue;
      }
      if (trims_) measuring_.wait();  // Otherwise segments would pile up while they wait for it.
      measuring_.start([this, &segment] {
        measure(segment, {}, total_);
        if (before_filter_) measure(segment, {}, before_filter_->total);
        sketch_for_history(segment);
        trim(segment);
      });
    }
  }

  /// Call it for all segments in order. It adds the sums in the same order as `sharded`.
  void measure(const Segment& segment, const rules::Decision& decision, Total& total) {
    const Timed timed(tools_.phases.distances, segment.index);
    const std::size_t of_all_shards = votes_.ranks * total.count;
    if (!total.of_bucket) total.of_bucket = tools_.device.allocate(of_all_shards * sizeof(double));
    auto* const sums = static_cast<double*>(total.of_bucket.get());
    for (int k = segment.first_shard; k < segment.end_shard; ++k) {
      sum_squares(segment, shard(segment.grid, k), total.squares, decision, sums + k * total.count);
    }
    if (!segment.ends_bucket()) return;
    if (adds_buckets_first(total.squares)) {
      tools_.device.add_shards(sums, 1, of_all_shards, static_cast<double*>(total.by_shard.get()));
    } else {
      add_shards(sums, total);
    }
    total.of_bucket.reset();
  }

  /// Picks the sums that plan_ takes. The filter has just waited for the device.
  std::shared_ptr<void> sums_of_remaining_voters(const BeforeFilter& before) const {
    if (votes_.voters == before.votes.voters) return before.total.sums;
    std::vector<double> all(before.total.count);
    tools_.device.read(all.data(), before.total.sums.get(), all.size() * sizeof(double));
    const auto removed = static_cast<int>(before.votes.voters.size() - votes_.voters.size());
    const auto line_before = [&](int line) {
      return line < plan_.n ? before.votes.place_of(votes_.voters[line]) : line + removed;
    };
    std::vector<double> picked;
    for (int i = 0; i < plan_.n; ++i) {
      if (before.total.squares == Squares::kNorms) {
        picked.push_back(all[line_before(i)]);
        continue;
      }
      for (int j = i + 1; j < plan_.lines; ++j) {
        picked.push_back(
            all[rules::pair_index(line_before(i), line_before(j), plan_.lines + removed)]);
      }
    }
    const std::size_t bytes = picked.size() * sizeof(double);
    std::shared_ptr<void> sums = tools_.device.allocate(bytes);
    if (bytes > 0) tools_.device.write(sums.get(), picked.data(), bytes);
    return sums;
  }

  /// Keeps only the columns that this rank combines. That is not worth a copy if they are most of
  /// the segment, or if it is the last one, which is combined next.
  void trim(Segment& segment) const {
    if (!trims_ || segment.ends_bucket()) return;
    const int rank = tools_.vectors.rank();
    const Range kept = intersect(wanted(call_, segment.grid, rank), segment.held);
    if (kept.size() == 0) return segment.release();
    if (2 * kept.size() > segment.held.size()) return;
    const std::size_t bytes = segment.bytes(kept.size());
    std::shared_ptr<void> memory = allocate_for_ring(
        buffer_bytes(segment), [&] { return tools_.device.allocate(bytes * votes_.ranks); });
    for (int other = 0; other < votes_.ranks; ++other) {
      std::byte* const row = static_cast<std::byte*>(memory.get()) + other * bytes;
      tools_.device.copy(row, segment.place(other, kept.begin), bytes);
      segment.rows[other] = row;
    }
    segment.held = kept;
    segment.received = std::move(memory);
  }

  /// Combines and releases the segments from `first` on.
  void combine_wanted(std::size_t first) {
    for (std::size_t i = first; i < segments_.size(); ++i) {
      Segment& segment = segments_[i];
      const Bucket& bucket = segment.bucket;
      const Range all = wanted(call_, segment.grid, tools_.vectors.rank());
      if (const Range columns = intersect(all, segment.held); columns.size() > 0) {
        combine(
            segment, columns,
            static_cast<std::byte*>(bucket.out) + segment.result_bytes(columns.begin - all.begin));
      }
      if (segment.ends_bucket() && call_.operation == Operation::kAllReduce) {
        comparison_.add(Held::kNobody, bucket.out, segment.bytes(bucket.d), bucket.dtype);
      }
      segment.release();
    }
  }

  const bool trims_;  // Such a call has a single bucket, and no previous output.
  std::deque<Segment> segments_;
  std::size_t started_ = 0;       // the number of segments that start_measuring() has passed
  std::size_t vector_bytes_ = 0;  // the total size of the buckets that wait to be combined
  Total total_;
  std::optional<BeforeFilter> before_filter_;
  Measuring measuring_;  // declared last, so that it stops before its data is destroyed
};

}  // namespace

std::unique_ptr<Reduction> make_ring(const Tools& tools, const Call& call, const Plan& plan,
                                     Votes votes) {
  return std::make_unique<Ring>(tools, call, plan, std::move(votes));
}

}  // namespace byzccl::collective
