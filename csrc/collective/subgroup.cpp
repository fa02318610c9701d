// SPDX-License-Identifier: MIT
#include "csrc/collective/subgroup.hpp"

#include <algorithm>
#include <limits>
#include <utility>

namespace byzccl::collective {

void Subgroup::use_ring(std::vector<int> order) {
  place_ = static_cast<int>(std::ranges::find(order, rank_) - order.begin());
  ring_ = std::make_shared<const std::vector<int>>(std::move(order));
}

std::vector<Subgroup::Peers> Subgroup::peers() const {
  std::vector<Peers> all(size_ - 1);
  for (int offset = 1; offset < size_; ++offset) all[offset - 1] = {peer(offset), peer(-offset)};
  return all;
}

Transfers Subgroup::gathering(void* table, std::size_t row_bytes) const {
  auto* const rows = static_cast<std::byte*>(table);
  Transfers all;
  for (const auto [to, from] : peers()) {
    all.receive(from, rows + from * row_bytes, row_bytes);
    all.send(to, rows + rank_ * row_bytes, row_bytes);
  }
  return all;
}

std::size_t Subgroup::receive(Transport& over, Channel channel, const Incoming& in) {
  const int from = rank_of(in.peer);
  return messenger_.keep(from, over.recv(from, in.data, in.bytes, channel), in.bytes,
                         messenger_.traffic().received, in.data);
}

std::size_t Subgroup::send(Transport& over, Channel channel, const ContentTag& tag,
                           const Outgoing& out) {
  const int to = rank_of(out.peer);
  auto work = channel == Channel::kPayload ? over.send_tagged(to, out.data, out.bytes, tag)
                                           : over.send(to, out.data, out.bytes, channel);
  return messenger_.keep(to, std::move(work), out.bytes, messenger_.traffic().sent);
}

void Subgroup::post_cut(Transport& over, Channel channel, const ContentTag& tag,
                        const Transfers& transfers, std::size_t limit) {
  const Waits::Scope scope(messenger_.waits());
  over.start_batch();
  // Each round posts the next chunk of every transfer. Receives are posted first, so that data
  // arrives in place without an intermediate copy.
  bool more = true;
  for (std::size_t offset = 0; more; offset += limit) {
    more = false;
    for (const Incoming& transfer : transfers.in) {
      if (offset >= transfer.bytes) continue;
      more = true;
      std::byte* const data = static_cast<std::byte*>(transfer.data) + offset;
      receive(over, channel, {transfer.peer, data, std::min(limit, transfer.bytes - offset)});
    }
    for (const Outgoing& transfer : transfers.out) {
      if (offset >= transfer.bytes) continue;
      more = true;
      const std::byte* const data = static_cast<const std::byte*>(transfer.data) + offset;
      send(over, channel, tag, {transfer.peer, data, std::min(limit, transfer.bytes - offset)});
    }
  }
  over.end_batch();
}

std::size_t Subgroup::post(const ContentTag& tag, const Transfers& transfers) {
  Transport& over = is_of_host(tag) ? transport().control() : transport();
  post_cut(over, Channel::kPayload, tag, transfers, path().chunk_bytes);
  return messenger_.end();
}

Subgroup::PostedPair Subgroup::post_pair(const ContentTag& tag, const Outgoing& out,
                                         const Incoming& in) {
  const Waits::Scope scope(messenger_.waits());
  transport().start_batch();
  const PostedPair posted{receive(transport(), Channel::kPayload, in),
                          send(transport(), Channel::kPayload, tag, out)};
  transport().end_batch();
  return posted;
}

PostedRange Subgroup::post_uncut(Channel channel, const Transfers& transfers) {
  const std::size_t first = messenger_.end();
  post_cut(transport().control(), channel, {}, transfers,
           std::numeric_limits<std::ptrdiff_t>::max());
  return {first, first + transfers.in.size(), messenger_.end()};
}

PostedRange Subgroup::post_behind_payload(Channel channel, const Transfers& transfers) {
  const std::size_t first = messenger_.end();
  post_cut(transport(), channel, {}, transfers, std::numeric_limits<std::ptrdiff_t>::max());
  for (std::size_t i = first; i < messenger_.end(); ++i) detach(i);
  return {first, first + transfers.in.size(), messenger_.end()};
}

PostedRange Subgroup::post_early(Channel channel, const Transfers& transfers) {
  const PostedRange posted = post_uncut(channel, transfers);
  for (std::size_t i = posted.first; i < posted.end; ++i) {
    messenger_.set_due(i, false);
    detach(i);
  }
  return posted;
}

void Subgroup::are_due(PostedRange posted) {
  for (std::size_t i = posted.first; i < posted.end; ++i) messenger_.set_due(i, true);
}

void Subgroup::wait_received(PostedRange posted, Deadline deadline) {
  for (std::size_t i = posted.first; i < posted.sends; ++i) messenger_.wait(i, deadline);
}

void Subgroup::wait_sent(PostedRange posted, Deadline deadline) {
  for (std::size_t i = posted.sends; i < posted.end; ++i) messenger_.wait(i, deadline);
}

void Subgroup::wait_for(PostedRange posted, Deadline deadline) {
  wait_received(posted, deadline);
  wait_sent(posted, deadline);
}

void Subgroup::split() {
  if (size_ > 1 && !has_sum()) split_ = transport().split(first_, stride_, size_);
}

void Subgroup::sum(const PlainSum& sum) {
  const Waits::Scope scope(messenger_.waits());
  collectives().sum(sum);
  const std::int64_t to_all =
      sum.count * static_cast<std::int64_t>(size_of(sum.dtype)) * (size_ - 1);
  count_both_ways(sum.scatters ? to_all : 2 * to_all / size_);
}

void Subgroup::all_gather(void* table, std::size_t row_bytes) {
  const Waits::Scope scope(messenger_.waits());
  collectives().all_gather(table, row_bytes);
  count_both_ways(static_cast<std::int64_t>(row_bytes) * (size_ - 1));
}

void Subgroup::count_both_ways(std::int64_t bytes) {
  messenger_.traffic().sent += bytes;
  messenger_.traffic().received += bytes;
}

}  // namespace byzccl::collective
