// SPDX-License-Identifier: MIT
// Rank k owns shard k of every add: the columns that rules::Grid gives it. It has them of all n
// vectors, measures them, and combines them. Each rank sends (n-1)/n d to spread the shards, and as
// much to bring the result together.
//
//   add, for each bucket:
//     1. Exchange.  Shard k of this rank's vector goes to rank k, and the other ranks' columns of
//                   this rank's own shard come back.
//     2. Measure.   Norms or distances over the own shard, beside the worker while the next add
//                   travels.
//   finish, once:
//     3. Gather.    Every rank gets the sums of all ranks, and adds the same bytes in the same
//                   order: shards first, then adds.
//     4. Decide.    So all decide alike.
//     5. Combine.   The owner combines its shard, and sends each rank the part that the rank wants.
//     6. Count.     NaN columns of all owners, for the report.
//     7. Compare.   What the ranks got, by digest, if the option `integrity` asks for it.
//     8. Audit.     Now and then each rank repeats the work of one owner, likewise.
//
// A rule without norms or distances has decided before the first add; 5 then follows 1 in each add.

#include <algorithm>
#include <deque>
#include <utility>
#include <vector>

#include "csrc/collective/audits.hpp"
#include "csrc/collective/measuring.hpp"
#include "csrc/collective/reduction.hpp"

namespace byzccl::collective {
namespace {

/// Most bytes of sums that are gathered at a time; a single add may need more.
constexpr std::size_t kGatherBytes = std::size_t{64} << 20;

class Sharded final : public Reduction {
 public:
  Sharded(const Tools& tools, const Call& call, const Plan& plan, Votes votes)
      : Reduction(tools, call, plan, std::move(votes)),
        audits_(tools.messenger, call, plan, tools.device, reader_),
        measuring_(!tools.device.enqueues()) {}

  void add(const Bucket& bucket) override {
    count(bucket);
    Add& add = adds_.emplace_back(static_cast<int>(adds_.size()), bucket, votes_.ranks);
    exchange_shards(add);  // 1.
    if (keeps_vectors()) {
      measuring_.start([this, &add] { measure(add, first_squares_, {}); });  // 2.
    } else {
      send_result(add);  // 5.
      await_result(add);
      tools_.messenger.clear();
    }
  }

  void finish() override {
    measuring_.wait();
    if (keeps_vectors()) {
      decide([&](Squares squares, const rules::Decision& decision) -> Sums {  // 4.
        if (!is_measured(squares)) {
          for (Add& add : adds_) measure(add, squares, decision);
        }
        return {gather_total(squares)};  // 3.
      });
      tools_.echoes.settle();
      // 5. One result travels while the next is combined.
      for (Add& add : adds_) send_result(add);
      for (Add& add : adds_) await_result(add);
      tools_.messenger.clear();
    }
    tools_.echoes.settle();
    if (plan_.combiner == Combiner::kColumns) {
      gather_nan_columns([&](int rank) {  // 6.
        return std::any_of(adds_.begin(), adds_.end(),
                           [&](const Add& add) { return add.grid.columns(rank) > 0; });
      });
    }
    audit(audits_);  // 7. and 8.
    await_other_parts();
  }

 private:
  struct Add : BucketState {
    using BucketState::BucketState;
    std::shared_ptr<void> sums;      ///< [sums_count()] float64 over the own shard
    std::shared_ptr<void> combined;  ///< the own shard's result where it has no place in `out`
    std::size_t sent = 0;            ///< what wait_through() takes to await the result
  };

  /// The own columns of the own shard are read where they lie.
  void exchange_shards(Add& add) {
    const Timed timed(tools_.phases.exchange, add.index);
    Subgroup& messenger = tools_.messenger;
    add.hold(shard(add.grid, messenger.rank()), messenger, tools_.device,
             audits_.on() ? OwnColumns::kCopied : OwnColumns::kStay);
    audits_.seal(add);
    std::vector<Outgoing> out;
    std::vector<Incoming> in;
    for (int offset = 1; offset < messenger.size(); ++offset) {
      const int from = messenger.peer(-offset);
      in.push_back({from, add.place(from, add.held.begin), add.bytes(add.held.size())});
      const int to = messenger.peer(offset);
      const Range theirs = shard(add.grid, to);
      out.push_back({to, add.own(theirs.begin), add.bytes(theirs.size())});
    }
    audits_.send_own(add, out, in);
    exchange({Content::kOwn, add.bucket.dtype}, out, in, false);
    audits_.project(add);
  }

  void measure(Add& add, Squares squares, const rules::Decision& decision) {
    const Timed timed(tools_.phases.distances, add.index);
    add.sums = tools_.device.allocate(sums_count(plan_, squares) * sizeof(double));
    sum_squares(add, add.held, squares, decision, static_cast<double*>(add.sums.get()));
  }

  /// The total [sums_count()] over all ranks and adds. Sums are gathered for many adds at a time.
  std::shared_ptr<void> gather_total(Squares squares) {
    const std::size_t count = sums_count(plan_, squares);
    const std::shared_ptr<void> total = allocate_zeros(tools_.device, count * sizeof(double));
    if (count == 0) return total;
    audits_.begin_sums(squares, count * sizeof(double));
    const std::size_t of_add = static_cast<std::size_t>(votes_.ranks) * count * sizeof(double);
    const std::size_t batch = std::max<std::size_t>(1, kGatherBytes / (2 * of_add));
    const std::size_t most = std::min(batch, adds_.size());
    gathered_ = tools_.device.allocate(most * of_add);
    // The sums of a single add arrive where they are added up.
    packets_ = most == 1 ? gathered_ : tools_.device.allocate(most * of_add);
    for (std::size_t first = 0; first < adds_.size(); first += batch) {
      const std::size_t adds = std::min(batch, adds_.size() - first);
      gather_sums(first, adds, count * sizeof(double));
      const Timed timed(tools_.phases.distances);
      for (std::size_t i = 0; i < adds; ++i) {
        const double* const sums =
            static_cast<const double*>(gathered_.get()) + i * of_add / sizeof(double);
        audits_.hold_sums(adds_[first + i], sums);
        tools_.device.add_shards(sums, votes_.ranks, count, static_cast<double*>(total.get()));
      }
    }
    return total;
  }

  /// Fills gathered_ [adds, n, bytes] for the adds from `first` on. A rank sends its sums of all of
  /// them in one packet. Those of a shard without columns are zero, as everyone knows, and are in
  /// none.
  void gather_sums(std::size_t first, std::size_t adds, std::size_t bytes) {
    const Timed timed(tools_.phases.gather);
    Subgroup& messenger = tools_.messenger;
    const std::size_t n = static_cast<std::size_t>(messenger.size());
    const int rank = messenger.rank();
    const auto owns = [&](int k, std::size_t i) { return adds_[first + i].grid.columns(k) > 0; };
    const auto sums_at = [&](std::size_t i, int k) {
      return static_cast<std::byte*>(gathered_.get()) +
             (i * n + static_cast<std::size_t>(k)) * bytes;
    };
    const auto packet = [&](int k) {
      return static_cast<std::byte*>(adds == 1 ? gathered_.get() : packets_.get()) +
             static_cast<std::size_t>(k) * adds * bytes;
    };
    std::vector<std::size_t> packed(n);  // bytes of each rank's packet
    for (std::size_t i = 0; i < adds; ++i) {
      for (int k = 0; k < messenger.size(); ++k) {
        if (!owns(k, i)) {
          tools_.device.clear(sums_at(i, k), bytes);
          continue;
        }
        if (k == rank) {
          const void* const own = adds_[first + i].sums.get();
          tools_.device.copy(sums_at(i, k), own, bytes);
          if (adds > 1) tools_.device.copy(packet(k) + packed[k], own, bytes);
        }
        packed[k] += bytes;
      }
    }
    std::vector<Outgoing> out;
    std::vector<Incoming> in;
    for (int offset = 1; offset < messenger.size(); ++offset) {
      const int from = messenger.peer(-offset);
      if (packed[from] > 0) in.push_back({from, packet(from), packed[from]});
      if (packed[rank] > 0) out.push_back({messenger.peer(offset), packet(rank), packed[rank]});
    }
    messenger.transport().await_device();
    exchange({.content = Content::kSums}, out, in, true);
    if (adds == 1) return;
    for (int k = 0; k < messenger.size(); ++k) {
      const std::byte* next = packet(k);
      for (std::size_t i = 0; i < adds; ++i) {
        if (k == rank || !owns(k, i)) continue;
        tools_.device.copy(sums_at(i, k), next, bytes);
        next += bytes;
      }
    }
  }

  /// All ranks get the same result. Then its digests are compared at the end, and no others taken.
  bool all_compare() const { return call_.operation == Operation::kAllReduce; }

  /// Combines the own shard, in `out` where all of it is wanted here, and posts what others want.
  void send_result(Add& add) {
    Subgroup& messenger = tools_.messenger;
    const Range owned = add.held;
    const Range mine = wanted(call_, add.grid, messenger.rank());
    const Range kept = intersect(owned, mine);
    const auto place = [&](Range part) {
      return static_cast<std::byte*>(add.bucket.out) + add.bytes(part.begin - mine.begin);
    };
    std::byte* combined = nullptr;
    if (kept.size() == owned.size()) {
      combined = owned.size() > 0 ? place(owned) : nullptr;
    } else {
      add.combined = tools_.device.allocate(add.bytes(owned.size()));
      combined = static_cast<std::byte*>(add.combined.get());
    }
    combine(add, owned, combined);
    const auto at = [&](Range part) { return combined + add.bytes(part.begin - owned.begin); };
    if (kept.size() > 0 && at(kept) != place(kept)) {
      tools_.device.copy(place(kept), at(kept), add.bytes(kept.size()));
    }

    std::vector<Outgoing> out;
    std::vector<Incoming> in;
    for (int offset = 1; offset < messenger.size(); ++offset) {
      const int from = messenger.peer(-offset);
      const Range theirs = intersect(shard(add.grid, from), mine);
      if (theirs.size() > 0) in.push_back({from, place(theirs), add.bytes(theirs.size())});
      const int to = messenger.peer(offset);
      const Range part = intersect(owned, wanted(call_, add.grid, to));
      if (part.size() > 0) out.push_back({to, at(part), add.bytes(part.size())});
    }
    messenger.transport().await_device();
    const ContentTag tag{Content::kCombined, add.bucket.dtype};
    add.sent = messenger.post(tag, out, in);
    if (!all_compare()) checks_.post(tag, out, in, false);
  }

  /// Afterwards nothing that the add held is needed, but for an audit.
  void await_result(Add& add) {
    const Timed timed(tools_.phases.gather, add.index);
    tools_.messenger.wait_through(add.sent);
    if (all_compare()) {
      auto* const out = static_cast<std::byte*>(add.bucket.out);
      for (int owner = 0; owner < votes_.ranks; ++owner) {
        const Range theirs = shard(add.grid, owner);
        comparison_.add(owner, out + add.bytes(theirs.begin), add.bytes(theirs.size()),
                        add.bucket.dtype);
      }
    } else {
      checks_.verify();
    }
    if (!audits_.on()) add.release();
    add.combined.reset();
  }

  std::deque<Add> adds_;
  Audits audits_;
  // Members, as messages may still arrive in them after a failure.
  std::shared_ptr<void> gathered_;  // sums [adds of a batch, n, sums_count()] float64
  std::shared_ptr<void> packets_;   // the same by rank: [n, adds of a batch, sums_count()]
  Measuring measuring_;             // last: it ends before what it measures goes
};

}  // namespace

std::unique_ptr<Reduction> make_sharded(const Tools& tools, const Call& call, const Plan& plan,
                                        Votes votes) {
  return std::make_unique<Sharded>(tools, call, plan, std::move(votes));
}

}  // namespace byzccl::collective
