// SPDX-License-Identifier: MIT
// Several consecutive ranks vote as one (CommunicatorOptions::ranks_per_voter). Only one vector per
// voter is sent to the other voters, and each of its ranks sends one part of that vector.
//
//   add, for each bucket:
//     1. Norm.      Each rank computes the norm of its own vector, for the report.
//     2. Average.   A reduce-scatter inside the voter leaves part k of its mean on its k-th rank.
//     3. Vote.      The k-th ranks of all voters run the call's algorithm on part k. Distances are
//                   added over the parts, as with CommunicatorOptions::parts, so there is one
//                   decision.
//   finish, once:
//     4. Norms.     Every rank gets the norms of all ranks.
//     5. Spread.    An all-gather inside the voter gives each rank all parts of the result.
//     6. Count.     Every rank gets the NaN counts of all parts.
//
// If the algorithm does not defer its results, 5 follows 3 in each add. Under `sharded` on the
// host, 2 runs in slices, each of which is sent while the next one is averaged. If results are
// deferred, the slices stay in flight during the next header, and 5 spreads a result while later
// ones are in flight.
//
// With `integrity`, 3 is checked and audited as it is with parts. The ranks of a voter trust each
// other, so the messages of 2 and 5 only have checksums. A repair in 3 makes them repeat 5.

#include <algorithm>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/voter_claims.hpp"
#include "csrc/collective/algorithms/ring_sum.hpp"
#include "csrc/collective/reduction.hpp"

namespace byzccl::collective {
namespace {

class Voters final : public Reduction {
 public:
  Voters(const Tools& tools, const Call& call, const Plan& plan, const Votes& votes,
         const Votes& members, bool participates)
      : Reduction(tools, call, plan, votes),
        members_(tools.parts),
        inside_(tools.parts, tools.device),
        across_(make_reduction(tools, call, plan, votes)),
        claims_(members_),
        spreading_(members_, checks_of_parts_, reader_),
        participates_(participates),
        norms_(allocate_zeros(tools.device, sizeof(double) * votes.ranks * members_.size())) {
    inside_.use_weight(
        decide_mean(members.voters.empty() ? plain_votes(members_.size()) : members, tools.device),
        members.place_of(members_.rank()));
  }

  bool expect_buckets(std::size_t buckets) override {
    expects_buckets_ = across_->expect_buckets(buckets);
    return expects_buckets_;
  }

  void add(const Bucket& bucket) override {
    count(bucket);
    const Range own = ring_shard(bucket.d, members_.size(), members_.rank());
    const std::size_t offset = static_cast<std::size_t>(own.begin) * size_of(bucket.dtype);
    std::byte* const mean = static_cast<std::byte*>(bucket.out) + offset;
    const auto* const previous = static_cast<const std::byte*>(bucket.previous);
    const Bucket part{mean, mean, own.size(), bucket.dtype, previous ? previous + offset : nullptr};
    const bool is_sliced = slices(bucket);
    {
      const Timed timed(tools_.phases.exchange, static_cast<int>(adds_.size()));
      add_norm(bucket);  // 1.
      if (call_.checks_result && call_.algorithm == Algorithm::kSketched) {
        summarize_input(bucket, part.previous, own);
      }
    }
    tools_.echoes.settle();
    if (!expects_buckets_) across_->drain();
    if (!is_sliced) {
      const Timed timed(tools_.phases.exchange, static_cast<int>(adds_.size()));
      average(bucket);  // 2.
    }
    adds_.push_back(bucket);
    members_.transport().await_device();
    if (is_sliced) {
      across_->add_by_shards(part, [&](int owner) { average(bucket, owner); });  // 2. and 3.
    } else {
      across_->add(part);  // 3.
    }
    if (!defers_results()) spread_next();
  }

  /// The echoes come first, because ranks whose headers differ send their receipts only after them.
  void drain() override {
    tools_.echoes.settle();
    across_->drain();
  }

  void forget_previous() override { across_->forget_previous(); }
  bool defers_results() const override { return checks_.on() || across_->defers_results(); }

  void finish() override {
    drain();
    share_ = inside_.applied_share();
    gather_norms();  // 4.
    if (tools_.device.enqueues()) {
      across_->finish();
    } else {
      across_->finish_by_buckets([this] { spread_next(); });
    }
    if (checks_.on() && spread_ > 0 && any_part_was_repaired()) spread_ = 0;
    while (spread_ < adds_.size()) spread_next();  // 5.
    const Timed timed(tools_.phases.gather);
    if (spreading_.has_batch()) {
      spreading_.batch().send_checksums();
      spreading_.batch().compare_checksums();
      spreading_.run({});
    }
    if (checks_.on()) compare_norms();
    if (plan_.combiner == Combiner::kColumns) gather_nan_counts();  // 6.
    if (checks_.on()) barrier(tools_.vectors);  // A fault in one voter fails the call in all.
  }

  PendingReport pending_report() const override {
    PendingReport report = across_->pending_report();
    report.columns = Reduction::pending_report().columns;
    for (std::size_t i = 0; i < report.adds.size(); ++i) report.adds[i].columns = adds_[i].d;
    report.ranks_per_voter = members_.size();
    report.norms_of_ranks = norms_;
    report.share_in_voter = share_;
    report.nan_columns = nan_counts_;
    report.nan_counts = nan_counts_of_part_ * static_cast<std::size_t>(members_.size());
    return report;
  }

  /// The term is this rank's own vector, so the check also covers the messages inside the voter.
  Term term_of(std::size_t add) const override {
    if (inputs_.empty()) return {};
    const auto& [view, summaries] = inputs_[add];
    const rules::OwnTerm of_voter = across_->term_of(add).own;
    return {view,
            {of_voter.share, static_cast<const rules::Share*>(share_.get()), summaries.row_of(0),
             of_voter.previous != nullptr ? summaries.row_of(1) : nullptr}};
  }

 private:
  struct Input {
    rules::SketchedView view;
    CheckTable summaries;  ///< of this rank's vector, and of its part of the previous output
  };

  /// The seed must be the same on all ranks, and they know different nonces, so it uses none.
  void summarize_input(const Bucket& bucket, const void* previous, Range part) {
    const std::size_t bytes = summary_bytes(bucket.dtype);
    const int index = static_cast<int>(inputs_.size());
    rules::SketchedView view = sketched_view(bucket, index, {}, 0, plan_.step, tools_.device_step);
    const CheckTable summaries{tools_.device.allocate(2 * bytes), bytes};
    inputs_.push_back({view, summaries});
    share_ = inside_.applied_share();
    tools_.device.summarize(view, summaries.row_of(0));
    if (previous == nullptr) return;
    view.x = previous;
    view.first = part.begin;
    view.columns = part.size();
    tools_.device.summarize(view, summaries.row_of(1));
  }

  double* norm_of(int member) const {
    const int index = tools_.compared.rank() * members_.size() + member;
    return static_cast<double*>(norms_.get()) + index;
  }

  void add_norm(const Bucket& bucket) {
    if (!participates_ || bucket.d == 0) return;
    Device& device = tools_.device;
    const std::shared_ptr<void> square = device.allocate(sizeof(double));
    device.norms(plan(Rule(), 1), {std::span(&bucket.x, 1), bucket.d, bucket.dtype},
                 rules::grid(bucket.d, 1).tile, static_cast<double*>(square.get()));
    device.add_shards(static_cast<const double*>(square.get()), 1, 1, norm_of(members_.rank()));
  }

  bool slices(const Bucket& bucket) const {
    const auto columns = static_cast<std::size_t>(bucket.d / tools_.everybody.size());
    return call_.algorithm == Algorithm::kSharded && !tools_.device.enqueues() &&
           is_worth_slicing(columns * size_of(bucket.dtype), members_.path());
  }

  /// Averages all columns, or in each part those that the voter `owner` owns.
  void average(Bucket bucket, std::optional<int> owner = std::nullopt) {
    bucket.previous = nullptr;
    if (!owner && !checks_.on()) return inside_.scatter_in_place(bucket);
    const auto columns_of = [&](int member) -> Range {
      const Range part = ring_shard(bucket.d, members_.size(), member);
      if (!owner) return part;
      const Range owned = shard(rules::grid(part.size(), votes_.ranks), *owner);
      return {part.begin + owned.begin, part.begin + owned.end};
    };
    inside_.scatter_in_place(bucket, columns_of, [&](const Outgoing& out, const Incoming& in) {
      Transfers step;
      step.send(out.peer, out.data, out.bytes);
      step.receive(in.peer, in.data, in.bytes);
      exchange(members_, checks_of_parts_, {Content::kOwn, bucket.dtype}, step, false);
    });
  }

  bool any_part_was_repaired() {
    const Timed timed(tools_.phases.gather);
    repaired_.assign(static_cast<std::size_t>(members_.size()), 0);
    repaired_[members_.rank()] = across_->pending_report().healed.empty() ? 0 : 1;
    exchange(members_, checks_of_parts_, {Content::kHeld},
             members_.gathering(repaired_.data(), sizeof(std::int32_t)), false);
    return std::ranges::any_of(repaired_, [](std::int32_t flag) { return flag != 0; });
  }

  void spread_next() {
    const Timed timed(tools_.phases.gather, static_cast<int>(spread_));
    const Bucket& bucket = adds_[spread_++];
    if (!checks_.on()) return inside_.all_gather(bucket);
    const std::size_t size = size_of(bucket.dtype);
    auto* const out = static_cast<std::byte*>(bucket.out);
    const Range own = ring_shard(bucket.d, members_.size(), members_.rank());
    Transfers parts;
    for (const auto [to, from] : members_.peers()) {
      const Range theirs = ring_shard(bucket.d, members_.size(), from);
      parts.receive(from, out + theirs.begin * size, theirs.size() * size);
      parts.send(to, out + own.begin * size, own.size() * size);
    }
    members_.transport().await_device();
    const ContentTag tag{Content::kCombined, bucket.dtype};
    if (!expects_buckets_) return exchange(members_, checks_of_parts_, tag, parts, false);
    const std::size_t end = members_.post(tag, parts);
    spreading_.batch().add(tag, parts);
    members_.wait_through(end);
    spreading_.batch().hash_next_arrivals();
    members_.clear();
  }

  /// It uses the algorithm's checks, so that the algorithm's comparison covers the norms too.
  void gather_norms() {
    const Timed timed(tools_.phases.gather);
    if (!participates_) {
      tools_.device.fill(norm_of(members_.rank()), PendingReport::kAbsent, sizeof(double));
    }
    gather(members_, checks_of_parts_, {Content::kSums}, norm_of(0), sizeof(double));
    gather(tools_.compared, across_->checks(), {Content::kSums}, norms_.get(),
           sizeof(double) * members_.size());
  }

  /// The watch acts on the norms, so all ranks must have the same.
  void compare_norms() {
    const std::size_t row_bytes = sizeof(double) * members_.size();
    const std::vector<std::byte> norms = reader_.read(norms_.get(), row_bytes * votes_.ranks);
    std::vector<integrity::Sha256> rows;
    for (std::size_t at = 0; at < norms.size(); at += row_bytes) {
      rows.push_back(integrity::sha256(std::span(norms).subspan(at, row_bytes)));
    }
    claims_.compare(rows, "norms");
    members_.clear();
  }

  /// `sharded` has one count per voter; `ring` has a single count for all columns of the part.
  void gather_nan_counts() {
    const PendingReport part = across_->pending_report();
    const void* const counts =
        part.nan_columns ? part.nan_columns.get() : &part.selection.decision().outcome->nan_columns;
    nan_counts_of_part_ = part.nan_columns ? static_cast<std::size_t>(votes_.ranks) : 1;
    const std::size_t bytes = nan_counts_of_part_ * sizeof(std::int64_t);
    nan_counts_ = tools_.device.allocate(bytes * members_.size());
    tools_.device.copy(static_cast<std::byte*>(nan_counts_.get()) + bytes * members_.rank(), counts,
                       bytes);
    gather(members_, checks_of_parts_, {Content::kCount}, nan_counts_.get(), bytes);
  }

  Subgroup& members_;
  RingSum inside_;
  const std::unique_ptr<Reduction> across_;
  VoterClaims claims_;
  SealedGather spreading_;
  const bool participates_;
  bool expects_buckets_ = false;  // If so, the spread results are verified as one batch.
  std::vector<Bucket> adds_;
  std::vector<Input> inputs_;           // They are kept for Call::checks_result.
  std::size_t spread_ = 0;              // the number of buckets whose results have been spread
  std::vector<std::int32_t> repaired_;  // [members] whether its part has been repaired
  const std::shared_ptr<void> norms_;   // [voters, members] float64, squared
  std::shared_ptr<void> share_;         // rules::Share of this rank in its voter's mean
  std::shared_ptr<void> nan_counts_;    // [members, nan_counts_of_part_] int64
  std::size_t nan_counts_of_part_ = 0;
};

}  // namespace

std::unique_ptr<Reduction> make_voters(const Tools& tools, const Call& call, const Plan& plan,
                                       const Votes& votes, const Votes& members,
                                       bool participates) {
  return std::make_unique<Voters>(tools, call, plan, votes, members, participates);
}

}  // namespace byzccl::collective
