// SPDX-License-Identifier: MIT
#include "support/fitting_digests.hpp"

#include <algorithm>
#include <cstring>
#include <optional>
#include <utility>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/checks/checks.hpp"

namespace byzccl::test {

std::uint64_t nonce_of(const void* header) {
  collective::Header copy;
  std::memcpy(&copy, header, sizeof copy);
  return copy.nonce;
}

void FittingDigests::add(int peer, Content content, const Bytes& truth, Bytes& lie) {
  Told& told = told_[peer];
  // A checksum covers all chunks of a message. Results have no checksum.
  if (told.content != content) told = {content, {}, {}};
  told.truth.insert(told.truth.end(), truth.begin(), truth.end());
  told.lie.insert(told.lie.end(), lie.begin(), lie.end());
  if (content != Content::kSums && content != Content::kHeld) return;
  reseal(peer, told.truth, told.lie);
  std::ranges::copy(std::span(told.lie).last(lie.size()), lie.begin());
}

void FittingDigests::reseal(int peer, const Bytes& truth, Bytes& lie) const {
  integrity::Digest seal;
  if (truth == lie || truth.size() != lie.size() || truth.size() <= sizeof seal) return;
  const std::size_t bytes = truth.size() - sizeof seal;
  std::memcpy(seal.lanes, &truth[bytes], sizeof seal);
  if (const auto forged = forge(peer, seed_, seal, {truth.data(), bytes}, {lie.data(), bytes})) {
    std::memcpy(&lie[bytes], forged->lanes, sizeof seal);
  }
}

void FittingDigests::fit(int peer, Bytes& message) {
  if (message.size() == 1) return;  // In a ring, it precedes the checksum.
  const Told told = std::exchange(told_[peer], {});
  collective::SeededDigest of_truth{.digest = {}, .seed = seed_};
  if (message.size() != sizeof of_truth.digest && message.size() != sizeof of_truth) return;
  std::memcpy(static_cast<void*>(&of_truth), message.data(), message.size());
  if (told.truth == told.lie) return;
  if (const auto forged = forge(peer, of_truth.seed, of_truth.digest, told.truth, told.lie)) {
    std::memcpy(message.data(), forged->lanes, sizeof *forged);
  }
}

std::optional<integrity::Digest> FittingDigests::forge(int peer, std::uint64_t seed,
                                                       const integrity::Digest& of_truth,
                                                       std::span<const std::byte> truth,
                                                       std::span<const std::byte> lie) const {
  constexpr std::uint64_t kMostDeliveries = 100;
  const integrity::Digester digest(seed);
  // Deliveries are numbered within a subgroup: the ranks of one vector, or those with the same
  // part.
  const bool same_vector = peer / parts_ == rank_ / parts_;
  const int ranks = same_vector ? parts_ : ranks_ / parts_;
  const int rank = same_vector ? rank_ % parts_ : rank_ / parts_;
  for (std::uint64_t delivery = 0; delivery < kMostDeliveries; ++delivery) {
    const std::uint64_t number =
        nonce_ + delivery * static_cast<std::uint64_t>(ranks) + static_cast<std::uint64_t>(rank);
    if (of_truth == digest(number, truth.data(), truth.size())) {
      return digest(number, lie.data(), lie.size());
    }
  }
  return std::nullopt;
}

Script sealed_lies(std::function<void(Message&)> change) {
  const auto send = [change = std::move(change),
                     digests = std::optional<FittingDigests>()](Message& m) mutable {
    if (!digests) digests.emplace(m.from, m.ranks, 0);
    if (m.channel == Channel::kHeaders) digests->take_nonce(nonce_of(m.source.data()));
    if (m.channel != Channel::kDigests) return;
    change(m);
    digests->reseal(m.peer, Bytes(m.source.begin(), m.source.end()), m.alter());
  };
  return {.before_send = send};
}

Script fitting_lies(std::function<void(Message&)> change, int parts) {
  const auto send = [change = std::move(change), parts,
                     digests = std::optional<FittingDigests>()](Message& m) mutable {
    if (!digests) digests.emplace(m.from, m.ranks, 0, parts);
    if (m.channel == Channel::kHeaders) digests->take_nonce(nonce_of(m.source.data()));
    if (m.channel == Channel::kDigests) digests->fit(m.peer, m.alter());
    if (m.channel != Channel::kPayload) return;
    change(m);
    digests->add(m.peer, m.tag.content, Bytes(m.source.begin(), m.source.end()), m.alter());
  };
  return {.before_send = send};
}

}  // namespace byzccl::test
