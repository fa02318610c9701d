// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/witnesses.hpp"

#include <algorithm>
#include <cmath>
#include <iterator>
#include <utility>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {
namespace {

/// How many times larger than the other ranks' whole vectors a shard of the result may be without
/// an audit. An honest owner exceeds that only if its own vector dominates the sum.
constexpr double kMaxNormRatio = 3;

double squares_of(std::span<const integrity::Projection> projections) {
  double squares = 0;
  for (const integrity::Projection& projection : projections) squares += projection.squares;
  return squares;
}

}  // namespace

void Witnesses::post_seeds() {
  if (!seeds_.empty()) return;
  const auto n = static_cast<std::size_t>(group_.size());
  seeds_.assign(n, 0);
  sent_.resize(n);
  received_.resize(n);
  std::uint64_t& drawn = seeds_[static_cast<std::size_t>(owner())];
  drawn = Scheduler::current().draw_secret();
  Transfers transfers;
  for (const auto [to, from] : group_.peers()) {
    const int of = owner_for(from);
    if (of != group_.rank()) transfers.receive(from, &seeds_[of], sizeof drawn);
    if (to != owner()) transfers.send(to, &drawn, sizeof drawn);
  }
  posted_seeds_ = group_.post_uncut(Channel::kDigests, transfers);
}

/// @param x  the first column of that owner's shard, in a vector or in the result
MessageReader::Columns Witnesses::columns_of(int shard_owner, const BucketState& add,
                                             const void* x) const {
  return {integrity::Projector(seeds_[static_cast<std::size_t>(shard_owner)]),
          static_cast<std::uint64_t>(add.index), x, shard(add.grid, shard_owner).size()};
}

void Witnesses::project(const BucketState& add) {
  if (adds_.empty()) group_.wait_for(posted_seeds_);
  adds_.push_back(&add);
  std::vector<MessageReader::Columns> all;
  for (int offset = 1; offset < group_.size(); ++offset) {
    const int of = group_.peer(offset);
    all.push_back(columns_of(of, add, add.own(shard(add.grid, of).begin)));
  }
  int offset = 0;
  for (const Projection& found : reader_.projections(all, add.bucket.dtype)) {
    sent_[static_cast<std::size_t>(group_.peer(++offset))].push_back(found);
  }
}

void Witnesses::project_result(const BucketState& add) {
  const auto* const out = static_cast<const std::byte*>(add.bucket.out);
  const MessageReader::Columns result =
      columns_of(owner(), add, out + add.bytes(shard(add.grid, owner()).begin));
  results_.push_back(reader_.projections({&result, 1}, add.bucket.dtype).front());
}

void Witnesses::project_own_columns() {
  const int rank = group_.rank();
  Transfers transfers;
  transfers.send(owner(), &seeds_[owner()], sizeof(std::uint64_t));
  transfers.receive(group_.peer(1), &seeds_[rank], sizeof(std::uint64_t));
  group_.exchange_uncut(Channel::kDigests, transfers);
  // A device is waited for once for each run of buckets with the same dtype.
  std::vector<Projection>& sent = sent_[static_cast<std::size_t>(rank)];
  for (auto add = adds_.begin(); add != adds_.end();) {
    const DType dtype = (*add)->bucket.dtype;
    std::vector<MessageReader::Columns> all;
    for (; add != adds_.end() && (*add)->bucket.dtype == dtype; ++add) {
      all.push_back(columns_of(rank, **add, (*add)->rows[static_cast<std::size_t>(rank)]));
    }
    std::ranges::copy(reader_.projections(all, dtype), std::back_inserter(sent));
  }
}

void Witnesses::exchange_projections() {
  Projection whole;
  for (const std::vector<Projection>& of_shard : sent_) whole.squares += squares_of(of_shard);
  for (std::vector<Projection>& of_shard : sent_) of_shard.push_back(whole);
  const std::size_t bytes = (adds_.size() + 1) * sizeof(Projection);
  Transfers transfers;
  for (const auto [to, from] : group_.peers()) {
    received_[from].resize(adds_.size() + 1);
    transfers.receive(from, received_[from].data(), bytes);
    transfers.send(to, sent_[owner_for(to)].data(), bytes);
  }
  group_.exchange_uncut(Channel::kDigests, transfers);
  received_[static_cast<std::size_t>(group_.rank())] = sent_[static_cast<std::size_t>(owner())];
}

bool Witnesses::doubts(std::span<const double> weights) {
  if (adds_.empty()) return false;
  project_own_columns();
  exchange_projections();
  // If no vector has any weight, the result is NaN by design.
  if (std::all_of(weights.begin(), weights.end(), [](double w) { return w == 0; })) return false;
  for (std::size_t add = 0; add < adds_.size(); ++add) {
    if (!is_weighted_sum(add, weights)) return true;
  }
  return is_too_large(weights);
}

bool Witnesses::is_weighted_sum(std::size_t add, std::span<const double> weights) const {
  double along = 0;
  double norms = 0;
  for (std::size_t rank = 0; rank < weights.size(); ++rank) {
    if (weights[rank] == 0) continue;
    const Projection& x = received_[rank][add];
    along += weights[rank] * x.along;
    norms += std::fabs(weights[rank]) * std::sqrt(x.squares);
  }
  const Projection& y = results_[add];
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
bool Witnesses::is_too_large(std::span<const double> weights) const {
  if (weights[static_cast<std::size_t>(owner())] == 0) return false;
  double terms = 0;
  std::vector<double> norms;
  for (std::size_t rank = 0; rank < weights.size(); ++rank) {
    if (std::cmp_equal(rank, owner())) continue;
    const double norm = std::sqrt(received_[rank].back().squares);
    if (weights[rank] != 0) terms += std::fabs(weights[rank]) * norm;
    if (std::isfinite(norm)) norms.push_back(norm);
  }
  if (!std::isfinite(terms)) return false;  // That explains a result that is not finite.
  std::ranges::sort(norms);
  const double median = norms.empty() ? 0 : norms[(norms.size() - 1) / 2];
  return !(std::sqrt(squares_of(results_)) <= kMaxNormRatio * std::max(terms, median));
}

}  // namespace byzccl::collective
