// SPDX-License-Identifier: MIT
// r is uniform, and no vector of signs, which would miss an equal change in two columns half of the
// time. A rule that needs the previous output has no witnesses, because that output is not
// projected. Lies within the limits of a witness, and collusion, are left to the random audits.

#include "csrc/collective/checks/witnesses.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {
namespace {

/// How many times larger than the other ranks' whole vectors a shard of the result may be without
/// an audit. An honest owner exceeds that only if its own vector dominates the sum.
constexpr double kMaxNormRatio = 3;

}  // namespace

Witnesses::Witnesses(Subgroup& group, const MessageReader& reader, std::int64_t step)
    : group_(group),
      public_seed_(static_cast<std::uint64_t>(step)),
      secret_(Scheduler::current().draw_secret()),
      own_(reader),
      results_(reader) {}

void Witnesses::begin(std::vector<double> weights) {
  weights_ = std::move(weights);
  if (!seeds_.empty()) return;
  seeds_.resize(static_cast<std::size_t>(group_.size()));
  seeds_[group_.rank()] = secret_;
  Transfers transfers;
  for (const auto [to, from] : group_.peers()) {
    if (from != witness_of(group_.rank())) transfers.receive(from, &seeds_[from], sizeof secret_);
    if (to != owner()) transfers.send(to, &secret_, sizeof secret_);
  }
  group_.exchange_uncut(Channel::kDigests, transfers);
}

PendingProjections::Columns Witnesses::columns_of(int shard_owner, const BucketState& add,
                                                  const void* vector) const {
  const Range columns = shard(add.grid, shard_owner);
  const bool is_secret = weights_[shard_owner] == 0;
  return {integrity::Projector(is_secret ? seeds_[witness_of(shard_owner)] : public_seed_),
          static_cast<std::uint64_t>(add.index),
          static_cast<const std::byte*>(vector) + add.bytes(columns.begin), columns.size()};
}

void Witnesses::project(const BucketState& add) {
  adds_.push_back(&add);
  std::vector<PendingProjections::Columns> all;
  all.reserve(weights_.size());
  for (int of = 0; of < group_.size(); ++of) all.push_back(columns_of(of, add, add.bucket.x));
  own_.add(all, add.bucket.dtype);
}

void Witnesses::project_result(const BucketState& add) {
  const PendingProjections::Columns result = columns_of(owner(), add, add.bucket.out);
  results_.add({&result, 1}, add.bucket.dtype);
}

Witnesses::Table Witnesses::projections() const {
  Table by_witness(static_cast<std::size_t>(group_.size()));
  Projection whole;
  int shards = 0;
  for (const Projection& projection : own_.read()) {
    by_witness[witness_of(shards++ % group_.size())].push_back(projection);
    whole.squares += projection.squares;
  }
  for (std::vector<Projection>& row : by_witness) row.push_back(whole);
  return by_witness;
}

bool Witnesses::doubts(const Table& received) const {
  // If no vector has any weight, the result is NaN by design.
  if (std::ranges::all_of(weights_, [](double w) { return w == 0; })) return false;
  double squares = 0;
  std::size_t add = 0;
  for (const Projection& y : results_.read()) {
    if (!is_weighted_sum(add++, y, received)) return true;
    squares += y.squares;
  }
  return is_too_large(squares, received);
}

bool Witnesses::is_weighted_sum(std::size_t add, const Projection& y, const Table& received) const {
  double along = 0;
  double norms = 0;
  for (std::size_t rank = 0; rank < weights_.size(); ++rank) {
    if (weights_[rank] == 0) continue;
    const Projection& x = received[rank][add];
    along += weights_[rank] * x.along;
    norms += std::fabs(weights_[rank]) * std::sqrt(x.squares);
  }
  // The result must be finite exactly if the vectors are.
  const bool x_is_finite = std::isfinite(along) && std::isfinite(norms);
  const bool y_is_finite = std::isfinite(y.along) && std::isfinite(y.squares);
  if (!x_is_finite || !y_is_finite) return x_is_finite == y_is_finite;
  const BucketState& state = *adds_[add];
  const double bound =
      integrity::rounding_bound(state.bucket.dtype, group_.size(),
                                shard(state.grid, owner()).size(), norms, std::sqrt(y.squares));
  return std::fabs(y.along - along) <= bound;
}

/// Compares the shard with the other ranks' terms of the sum, or with their median if that is
/// larger. So an outlier that the rule has left out does not raise the limit. Their whole vectors
/// count, because the owner may be the only rank with data in its shard.
bool Witnesses::is_too_large(double squares, const Table& received) const {
  if (weights_[static_cast<std::size_t>(owner())] == 0) return false;
  double terms = 0;
  std::vector<double> norms;
  for (std::size_t rank = 0; rank < weights_.size(); ++rank) {
    if (std::cmp_equal(rank, owner())) continue;
    const double norm = std::sqrt(received[rank].back().squares);
    if (weights_[rank] != 0) terms += std::fabs(weights_[rank]) * norm;
    if (std::isfinite(norm)) norms.push_back(norm);
  }
  if (!std::isfinite(terms)) return false;  // That explains a result that is not finite.
  std::ranges::sort(norms);
  const double median = norms.empty() ? 0 : norms[(norms.size() - 1) / 2];
  return !(std::sqrt(squares) <= kMaxNormRatio * std::max(terms, median));
}

}  // namespace byzccl::collective
