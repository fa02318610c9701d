// SPDX-License-Identifier: MIT
#include "csrc/collective/algorithms/fused.hpp"

#include <algorithm>
#include <utility>

namespace byzccl::collective {
namespace {

/// Shared memory lies outside the framework's allocator and never shrinks. DDP's first step has
/// one bucket with the whole gradient, which must not determine its size.
constexpr std::size_t kMaxSharedBytes = std::size_t{512} << 20;

}  // namespace

FusedReduction::FusedReduction(const Tools& tools, const Call& call, const Plan& plan,
                               FusedReducer& reducer, bool whole)
    : Reduction(tools, call, plan, plain_votes(plan.ranks)), reducer_(reducer), whole_(whole) {}

std::string FusedReduction::prepare(const Bucket& bucket, FusedPath path,
                                    std::vector<std::uint64_t> places, const Gather& gather) {
  const bool scatters = call_.operation == Operation::kReduceScatter;
  const bool all = !scatters && std::count(places.begin(), places.end(), 0) == 0;
  next_ = {.plan = plan_,
           .algorithm = call_.algorithm,
           .path = path,
           .x = const_cast<void*>(bucket.x),
           .d = bucket.d,
           .dtype = bucket.result_dtype(),
           .previous = bucket.previous,
           .whole = whole_ || decides_per_bucket(),
           .places = all ? std::move(places) : std::vector<std::uint64_t>(),
           .part = scatters ? bucket.d / plan_.ranks : 0,
           .out = bucket.out};
  if (tools_.vectors.path().fused != Fused::kRequire) next_.most_shared = kMaxSharedBytes;
  const auto when_idle = [&](std::span<const std::byte> own) {
    tools_.drain();
    return gather(own);
  };
  return reducer_.prepare(next_, {when_idle, tools_.everybody.path().job_ranks});
}

/// The reducer widens into the rows that it keeps for the distances. A narrow ring decides outside
/// of its kernel, which it does only in finish(). `sharded` has no such rows if it measures apart.
bool FusedReduction::sends_narrow() const {
  if (!Reduction::sends_narrow() || !plan_.needs_distances) return false;
  if (call_.algorithm == Algorithm::kRing) return !decides_per_bucket();
  return whole_ || decides_per_bucket();
}

void FusedReduction::add(const Bucket& bucket) {
  count(bucket);
  next_.x = const_cast<void*>(bucket.x);  // It may have been widened since prepare().
  if (bucket.widens) next_.narrow = bucket.dtype;
  if (bucket.widens && call_.algorithm == Algorithm::kRing) whole_ = false;
  next_.previous = bucket.previous;  // A planned call has copied it since prepare().
  Add& add = adds_.emplace_back(Add{bucket, next_, nullptr});
  if (!keeps_vectors()) {
    const Timed timed(tools_.phases.combine, static_cast<int>(adds_.size()) - 1);
    reducer_.combine(add.vector, nullptr, decision());
  } else if (decides_per_bucket()) {
    reduce_whole(add.vector);
    keep_bucket_decision(bucket.d);
  } else if (!whole_) {
    measure(add);
  }
  // Messages of later exchanges wait for this kernel, so their kernels never run concurrently with
  // it.
  tools_.vectors.transport().await_device();
}

void FusedReduction::measure(Add& add) {
  const Timed timed(tools_.phases.distances, static_cast<int>(&add - &adds_.front()));
  if (!total_) {
    total_ = allocate_zeros(tools_.device, sums_count(plan_, Squares::kDistances) * sizeof(double));
  }
  if (forgets_previous()) add.vector.previous = nullptr;
  add.kept = reducer_.measure(add.vector, static_cast<double*>(total_.get()));
}

void FusedReduction::reduce_whole(FusedVector& vector) {
  const Timed timed(tools_.phases.combine);
  if (forgets_previous()) vector.previous = nullptr;
  std::shared_ptr<void> record;
  const std::optional<rules::BudgetCall> budget = tools_.budget.next(plan_, votes_, record);
  FusedDecision decision = reducer_.all_reduce(vector, budget ? &*budget : nullptr);
  take_decision({plan_, votes_, std::move(decision.memory), std::move(decision.distances), nullptr,
                 std::move(record)});
}

void FusedReduction::finish() {
  if (!defers_results()) return;
  if (whole_) {
    reduce_whole(adds_.front().vector);
  } else {
    decide([&](Squares squares, const rules::Decision&) -> Sums {
      if (!total_ || !is_measured(squares)) {
        total_ = allocate_zeros(tools_.device, sums_count(plan_, squares) * sizeof(double));
        for (Add& add : adds_) measure(add);
      }
      return {total_};
    });
    for (std::size_t i = 0; i < adds_.size(); ++i) {
      const Timed timed(tools_.phases.combine, static_cast<int>(i));
      reducer_.combine(adds_[i].vector, std::move(adds_[i].kept), decision());
    }
  }
  tools_.vectors.transport().await_device();
}

std::unique_ptr<Reduction> FusedReduction::by_messages() const {
  return make_reduction(tools_, call_, plan_, votes_);
}

void FusedReduction::repeat(Reduction& by_messages) const {
  if (decides_per_bucket()) return by_messages.continue_after(*this);
  if (forgets_previous()) by_messages.forget_previous();
  for (const Add& add : adds_) by_messages.add(add.bucket);
}

}  // namespace byzccl::collective
