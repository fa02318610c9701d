// SPDX-License-Identifier: MIT
#include "csrc/collective/messenger.hpp"

#include <algorithm>
#include <limits>
#include <set>
#include <utility>

namespace byzccl::collective {

Messenger::PostedPair Messenger::post_pair(const ContentTag& tag, const Outgoing& out,
                                           const Incoming& in) {
  const Waits::Scope scope(waits_);
  transport_.start_batch();
  const PostedPair posted{
      keep(in.peer, transport_.recv(in.peer, in.data, in.bytes), in.bytes, traffic_.received),
      keep(out.peer, transport_.send_tagged(out.peer, out.data, out.bytes, tag), out.bytes,
           traffic_.sent)};
  transport_.end_batch();
  return posted;
}

std::size_t Messenger::keep(int peer, std::unique_ptr<Work> work, std::size_t bytes,
                            std::atomic<std::int64_t>& as) {
  posted_.push_back({peer, std::move(work), bytes, &as});
  return end() - 1;
}

void Messenger::wait(std::size_t number, Deadline deadline) {
  if (number < first_ || !at(number).work) return;
  Posted& posted = at(number);
  {
    const Waits::Scope scope(waits_, posted.peer);
    posted.work->wait(deadline);
  }
  *posted.counter += static_cast<std::int64_t>(posted.bytes);
  posted.work.reset();
}

void Messenger::post_cut(Transport& over, Channel channel, const ContentTag& tag,
                         std::span<const Outgoing> out, std::span<const Incoming> in,
                         std::size_t limit) {
  const Waits::Scope scope(waits_);
  over.start_batch();
  // Each round posts the next chunk of every parcel. Receives are posted first, so that data
  // arrives in place without an intermediate copy.
  bool more = true;
  for (std::size_t offset = 0; more; offset += limit) {
    more = false;
    for (const Incoming& parcel : in) {
      if (offset >= parcel.bytes) continue;
      more = true;
      const std::size_t bytes = std::min(limit, parcel.bytes - offset);
      keep(parcel.peer,
           over.recv(parcel.peer, static_cast<std::byte*>(parcel.data) + offset, bytes, channel),
           bytes, traffic_.received);
    }
    for (const Outgoing& parcel : out) {
      if (offset >= parcel.bytes) continue;
      more = true;
      const std::size_t bytes = std::min(limit, parcel.bytes - offset);
      const std::byte* const data = static_cast<const std::byte*>(parcel.data) + offset;
      keep(parcel.peer,
           channel == Channel::kPayload ? over.send_tagged(parcel.peer, data, bytes, tag)
                                        : over.send(parcel.peer, data, bytes, channel),
           bytes, traffic_.sent);
    }
  }
  over.end_batch();
}

std::size_t Messenger::post(const ContentTag& tag, std::span<const Outgoing> out,
                            std::span<const Incoming> in) {
  Transport& over = is_of_host(tag) ? transport_.control() : transport_;
  post_cut(over, Channel::kPayload, tag, out, in, path_.chunk_bytes);
  return end();
}

void Messenger::wait_through(std::size_t end) {
  for (; waited_ < end; ++waited_) {
    if (!at(waited_).detached) wait(waited_);
  }
}

Parcels Messenger::post_uncut(Channel channel, std::span<const Outgoing> out,
                              std::span<const Incoming> in) {
  const std::size_t first = end();
  post_cut(transport_.control(), channel, {}, out, in, std::numeric_limits<std::ptrdiff_t>::max());
  return {first, first + in.size(), end()};
}

Parcels Messenger::post_early(Channel channel, std::span<const Outgoing> out,
                              std::span<const Incoming> in) {
  const Parcels parcels = post_uncut(channel, out, in);
  for (std::size_t i = parcels.first; i < parcels.end; ++i) {
    at(i).due = false;
    detach(i);
  }
  return parcels;
}

void Messenger::are_due(Parcels parcels) {
  for (std::size_t i = parcels.first; i < parcels.end; ++i) at(i).due = true;
}

void Messenger::wait_received(Parcels parcels, Deadline deadline) {
  for (std::size_t i = parcels.first; i < parcels.sends; ++i) wait(i, deadline);
}

void Messenger::wait_sent(Parcels parcels, Deadline deadline) {
  for (std::size_t i = parcels.sends; i < parcels.end; ++i) wait(i, deadline);
}

void Messenger::sum(Collectives& collectives, int ranks, const PlainSum& sum) {
  const Waits::Scope scope(waits_);
  collectives.sum(sum);
  const std::int64_t to_all =
      sum.count * static_cast<std::int64_t>(size_of(sum.dtype)) * (ranks - 1);
  const std::int64_t bytes = sum.scatters ? to_all : 2 * to_all / ranks;
  traffic_.sent += bytes;
  traffic_.received += bytes;
}

void Messenger::all_gather(Collectives& collectives, int ranks, void* table,
                           std::size_t row_bytes) {
  const Waits::Scope scope(waits_);
  collectives.all_gather(table, row_bytes);
  const std::int64_t bytes = static_cast<std::int64_t>(row_bytes) * (ranks - 1);
  traffic_.sent += bytes;
  traffic_.received += bytes;
}

std::vector<int> Messenger::missing() {
  std::set<int> peers;
  for (const Posted& posted : posted_) {
    if (posted.work && posted.due && !posted.work->is_done()) peers.insert(posted.peer);
  }
  return {peers.begin(), peers.end()};
}

std::vector<int> Messenger::lost() {
  std::set<int> peers;
  for (const Posted& posted : posted_) {
    if (posted.work && posted.work->is_lost()) peers.insert(posted.peer);
  }
  return {peers.begin(), peers.end()};
}

void Messenger::clear() {
  waited_ = end();
  for (Posted& posted : posted_) {
    if (!posted.detached) posted.work.reset();
  }
  for (; !posted_.empty() && !posted_.front().work; ++first_) posted_.pop_front();
}

void Messenger::drop_all() {
  first_ = waited_ = end();
  posted_.clear();
}

}  // namespace byzccl::collective
