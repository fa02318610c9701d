// SPDX-License-Identifier: MIT
// Every rank sees every vector, and decides and combines by itself. Each rank sends (n-1) d, and
// there is no aggregator to lie.
//
//   add, for each bucket of d columns:
//     1. Pass on.   The grid of n shards (rules::Grid) cuts the columns into segments of whole
//                   shards, as many as it takes to fill a message. Segment by segment, n - 1
//                   rounds: in round s this rank sends the columns of rank r - s + 1 to its right,
//                   and gets those of rank r - s from its left. They travel in messages of
//                   chunk_bytes, and each is passed on as soon as it has come.
//     2. Measure.   Norms or distances, shard by shard: beside the worker while the next add
//                   travels, or on a device that enqueues while the next segment does.
//   finish, once:
//     3. Decide.    Every rank has the same sums, so all decide alike.
//     4. Combine.   Each rank combines the columns that it wants.
//     5. Count.     NaN columns for the report, where no rank has combined all.
//     6. Compare.   Vectors and results by digest, if the option `integrity` asks for it.
//
// A rule without norms or distances has decided before the first add; 4 then follows 1 in each add.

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
      add.hold({0, bucket.d}, tools_.messenger, tools_.device);
      for (int shard = 0; shard < add.grid.n;) {
        const int end = segment_end(add, shard);
        pass_on(add, {add.grid.first_column(shard), add.grid.first_column(end)});  // 1.
        if (tools_.device.enqueues() && keeps_vectors()) measure_shards(add, end, {});
        shard = end;
      }
    }
    if (keeps_vectors()) {
      measuring_.start([this, &add] { measure(add, {}); });  // 2.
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
    int summed = 0;              ///< shards that are in them
  };

  /// The shard behind the segment that begins with shard `first`. n - 1 messages that wait for each
  /// other go round for each segment, so small shards go together.
  int segment_end(const Add& add, int first) const {
    const std::size_t least = worthwhile_bytes(tools_.device);
    int end = first + 1;
    while (end < add.grid.n &&
           add.bytes(add.grid.first_column(end) - add.grid.first_column(first)) < least) {
      ++end;
    }
    return end;
  }

  void pass_on(const Add& add, Range columns) {
    Subgroup& messenger = tools_.messenger;
    const int left = messenger.peer(-1);
    const int right = messenger.peer(1);
    const std::size_t bytes = add.bytes(columns.size());
    const std::size_t chunk = messenger.options().chunk_bytes;
    std::vector<std::size_t> sent;
    std::vector<std::size_t> arriving;  // messages of the round before
    for (int round = 1; round < messenger.size(); ++round) {
      if (round > 1) tools_.echoes.settle();  // before the first wait
      const ContentTag tag{round == 1 ? Content::kOwn : Content::kRelayed, add.bucket.dtype};
      const std::byte* const out = add.place(messenger.peer(1 - round), columns.begin);
      std::byte* const in = add.place(messenger.peer(-round), columns.begin);
      std::vector<std::size_t> next;
      for (std::size_t at = 0; at < bytes; at += chunk) {
        const std::size_t size = std::min(chunk, bytes - at);
        if (round > 1) messenger.wait(arriving[next.size()]);
        const auto posted =
            messenger.post_pair(tag, {right, out + at, size}, {left, in + at, size});
        next.push_back(posted.in);
        sent.push_back(posted.out);
      }
      arriving = std::move(next);
      if (round == 1) post_digests(add, columns);
    }
    tools_.echoes.settle();
    for (const std::size_t posted : arriving) messenger.wait(posted);
    for (const std::size_t posted : sent) messenger.wait(posted);
    if (messenger.size() > 1) checks_.verify();
    messenger.clear();
  }

  /// Of the own columns, to every rank directly: so it does not matter who passes them on.
  void post_digests(const Add& add, Range columns) {
    Subgroup& messenger = tools_.messenger;
    const std::size_t bytes = add.bytes(columns.size());
    std::vector<Outgoing> out;
    std::vector<Incoming> in;
    for (int offset = 1; offset < messenger.size(); ++offset) {
      const int from = messenger.peer(-offset);
      in.push_back({from, add.place(from, columns.begin), bytes});
      out.push_back({messenger.peer(offset), add.own(columns.begin), bytes});
    }
    checks_.post({Content::kOwn, add.bucket.dtype}, out, in, true);
  }

  /// From now on the total is of these sums.
  void begin_total(Squares squares) {
    total_squares_ = squares;
    total_ = allocate_zeros(tools_.device, sums_count(plan_, squares) * sizeof(double));
  }

  /// Adds an add to the total, in the order in which `sharded` does: its shards first.
  void measure(Add& add, const rules::Decision& decision) {
    const Timed timed(tools_.phases.distances, add.index);
    measure_shards(add, votes_.ranks, decision);
    tools_.device.add_shards(static_cast<const double*>(add.sums.get()), votes_.ranks,
                             sums_count(plan_, total_squares_), static_cast<double*>(total_.get()));
    add.sums.reset();
    add.summed = 0;
  }

  /// Sums the shards up to `end`, from where it was left off.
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
    combine(add, wanted(call_, add.grid, tools_.messenger.rank()), add.bucket.out);
    if (call_.operation == Operation::kAllReduce) {
      comparison_.add(0, add.bucket.out, add.bytes(add.bucket.d), add.bucket.dtype);
    }
    add.release();
  }

  std::deque<Add> adds_;
  Squares total_squares_ = Squares::kDistances;
  std::shared_ptr<void> total_;  // [sums_count()] float64 over all adds, in their order
  Measuring measuring_;          // last: it ends before what it measures goes
};

}  // namespace

std::unique_ptr<Reduction> make_ring(const Tools& tools, const Call& call, const Plan& plan,
                                     Votes votes) {
  return std::make_unique<Ring>(tools, call, plan, std::move(votes));
}

}  // namespace byzccl::collective
