// SPDX-License-Identifier: MIT
#include "csrc/collective/witnesses.hpp"

#include <algorithm>
#include <cmath>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {

void Witnesses::send_own(const BucketState& add, std::vector<Outgoing>& out,
                         std::vector<Incoming>& in) {
  const Range mine = shard(add.grid, among_.rank());
  const Range theirs = shard(add.grid, owner());
  owners_columns_ = device_.allocate_receive_buffer(add.bytes(theirs.size()));
  in.push_back({owner(), owners_columns_.get(), add.bytes(theirs.size())});
  out.push_back({among_.peer(1), add.own(mine.begin), add.bytes(mine.size())});
}

void Witnesses::exchange_seeds() {
  const auto n = static_cast<std::size_t>(among_.size());
  seeds_.assign(n, 0);
  sent_.resize(n);
  received_.resize(n);
  std::uint64_t& drawn = seeds_[static_cast<std::size_t>(owner())];
  drawn = Scheduler::current().draw_secret();
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  for (int offset = 1; offset < among_.size(); ++offset) {
    const int witness = among_.peer(-offset);
    if (witness != among_.peer(1)) {
      in.push_back(
          {witness, &seeds_[static_cast<std::size_t>(among_.peer(-offset - 1))], sizeof drawn});
    }
    const int to = among_.peer(offset);
    if (to != owner()) out.push_back({to, &drawn, sizeof drawn});
  }
  among_.wait_for(among_.post_uncut(Channel::kDigests, out, in));
}

void Witnesses::project(const BucketState& add) {
  if (seeds_.empty()) exchange_seeds();
  adds_.push_back(&add);
  std::vector<MessageReader::Columns> all;
  const auto take = [&](int of, const void* x) {
    all.push_back({integrity::Projector(seeds_[static_cast<std::size_t>(of)]),
                   static_cast<std::uint64_t>(add.index), x, shard(add.grid, of).size()});
  };
  for (int of = 0; of < among_.size(); ++of) {
    if (of != among_.rank()) take(of, add.own(shard(add.grid, of).begin));
  }
  take(owner(), owners_columns_.get());
  const std::vector<Projection> found = reader_.projections(all, add.bucket.dtype);
  auto next = found.begin();
  for (int of = 0; of < among_.size(); ++of) {
    sent_[static_cast<std::size_t>(of)].push_back(of == among_.rank() ? Projection{} : *next++);
  }
  received_[static_cast<std::size_t>(owner())].push_back(*next);
  owners_columns_.reset();
}

bool Witnesses::doubts(std::span<const double> weights) {
  if (adds_.empty()) return false;
  const std::size_t bytes = adds_.size() * sizeof(Projection);
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  for (int offset = 1; offset < among_.size(); ++offset) {
    const int from = among_.peer(-offset);
    if (from != owner()) {
      received_[static_cast<std::size_t>(from)].resize(adds_.size());
      in.push_back({from, received_[static_cast<std::size_t>(from)].data(), bytes});
    }
    const int witness = among_.peer(offset);
    const int of = among_.peer(offset - 1);
    if (of != among_.rank()) {
      out.push_back({witness, sent_[static_cast<std::size_t>(of)].data(), bytes});
    }
  }
  among_.wait_for(among_.post_uncut(Channel::kDigests, out, in));
  received_[static_cast<std::size_t>(among_.rank())] = sent_[static_cast<std::size_t>(owner())];
  // If no vector has any weight, the result is NaN by design.
  if (std::all_of(weights.begin(), weights.end(), [](double w) { return w == 0; })) return false;
  for (std::size_t add = 0; add < adds_.size(); ++add) {
    if (doubts(add, weights)) return true;
  }
  return false;
}

bool Witnesses::doubts(std::size_t add, std::span<const double> weights) const {
  double along = 0;
  double norms = 0;
  for (std::size_t rank = 0; rank < weights.size(); ++rank) {
    if (weights[rank] == 0) continue;
    const Projection& x = received_[rank][add];
    along += weights[rank] * x.along;
    norms += std::fabs(weights[rank]) * std::sqrt(x.squares);
  }
  const BucketState& state = *adds_[add];
  const Range columns = shard(state.grid, owner());
  const auto* const result =
      static_cast<const std::byte*>(state.bucket.out) + state.bytes(columns.begin);
  const MessageReader::Columns combined{
      integrity::Projector(seeds_[static_cast<std::size_t>(owner())]), add, result, columns.size()};
  const Projection y = reader_.projections({&combined, 1}, state.bucket.dtype).front();
  // The result must be finite exactly if the vectors are.
  const bool x_is_finite = std::isfinite(along) && std::isfinite(norms);
  const bool y_is_finite = std::isfinite(y.along) && std::isfinite(y.squares);
  if (!x_is_finite || !y_is_finite) return x_is_finite != y_is_finite;
  const double bound = integrity::rounding_bound(state.bucket.dtype, among_.size(), columns.size(),
                                                 norms, std::sqrt(y.squares));
  return !(std::fabs(y.along - along) <= bound);
}

}  // namespace byzccl::collective
