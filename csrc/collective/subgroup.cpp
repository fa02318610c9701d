// SPDX-License-Identifier: MIT
#include "csrc/collective/subgroup.hpp"

namespace byzccl::collective {

template <class Parcel>
std::vector<Parcel> Subgroup::in_communicator(std::span<const Parcel> parcels) const {
  std::vector<Parcel> there(parcels.begin(), parcels.end());
  for (Parcel& parcel : there) parcel.peer = rank_of(parcel.peer);
  return there;
}

void Subgroup::split() {
  if (size_ > 1 && !has_sum()) split_ = transport().split(first_, stride_, size_);
}

Gathering Subgroup::gathering(void* table, std::size_t row_bytes) const {
  const auto row = [&](int rank) {
    return static_cast<std::byte*>(table) + static_cast<std::size_t>(rank) * row_bytes;
  };
  Gathering gathering;
  for (int offset = 1; offset < size_; ++offset) {
    gathering.in.push_back({peer(-offset), row(peer(-offset)), row_bytes});
    gathering.out.push_back({peer(offset), row(rank_), row_bytes});
  }
  return gathering;
}

std::size_t Subgroup::post(const ContentTag& tag, std::span<const Outgoing> out,
                           std::span<const Incoming> in) {
  return messenger_.post(tag, in_communicator(out), in_communicator(in));
}

Parcels Subgroup::post_uncut(Channel channel, std::span<const Outgoing> out,
                             std::span<const Incoming> in) {
  return messenger_.post_uncut(channel, in_communicator(out), in_communicator(in));
}

Parcels Subgroup::post_early(Channel channel, std::span<const Outgoing> out,
                             std::span<const Incoming> in) {
  return messenger_.post_early(channel, in_communicator(out), in_communicator(in));
}

void Subgroup::wait_for(Parcels parcels, Deadline deadline) {
  messenger_.wait_received(parcels, deadline);
  messenger_.wait_sent(parcels, deadline);
}

}  // namespace byzccl::collective
