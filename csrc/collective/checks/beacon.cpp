// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/beacon.hpp"

#include <span>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {
namespace {

/// The hash includes the rank, so that no rank can replay another rank's commitment.
integrity::Sha256 commitment(int rank, const Beacon::Numbers& secret) {
  std::array<std::uint64_t, 5> message{static_cast<std::uint64_t>(rank)};
  std::copy(secret.begin(), secret.end(), message.begin() + 1);
  return integrity::sha256(std::as_bytes(std::span(message)));
}

}  // namespace

integrity::Sha256 Beacon::commit() {
  for (std::uint64_t& number : secret_) number = Scheduler::current().draw_secret();
  return commitment(group_.rank(), secret_);
}

Beacon::Numbers Beacon::draw(std::span<const integrity::Sha256> commitments,
                             std::span<const Numbers> secrets) const {
  Numbers all{};
  for (int rank = 0; rank < group_.size(); ++rank) {
    const auto index = static_cast<std::size_t>(rank);
    if (commitment(rank, secrets[index]) != commitments[index]) {
      throw ProtocolError(group_.rank_of(rank), "its revealed seed does not match its commitment");
    }
    for (std::size_t i = 0; i < all.size(); ++i) all[i] ^= secrets[index][i];
  }
  return all;
}

}  // namespace byzccl::collective
