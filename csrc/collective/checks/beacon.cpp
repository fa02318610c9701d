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

void Beacon::commit(const Gather& gather) {
  const auto n = static_cast<std::size_t>(group_.size());
  const auto me = static_cast<std::size_t>(group_.rank());
  commitments_.resize(n);
  secrets_.resize(n);
  for (std::uint64_t& number : secrets_[me]) number = Scheduler::current().draw_secret();
  commitments_[me] = commitment(group_.rank(), secrets_[me]);
  gather(group_.gathering(commitments_.data(), sizeof(integrity::Sha256)));
}

Beacon::Numbers Beacon::reveal(const Gather& gather) {
  gather(group_.gathering(secrets_.data(), sizeof(Numbers)));
  Numbers all{};
  for (int rank = 0; rank < group_.size(); ++rank) {
    const auto index = static_cast<std::size_t>(rank);
    if (commitment(rank, secrets_[index]) != commitments_[index]) {
      throw ProtocolError(group_.rank_of(rank), "its revealed seed does not match its commitment");
    }
    for (std::size_t i = 0; i < all.size(); ++i) all[i] ^= secrets_[index][i];
  }
  return all;
}

}  // namespace byzccl::collective
