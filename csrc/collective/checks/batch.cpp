// SPDX-License-Identifier: MIT
// An owner measures its shards as they arrive, before their checksum has. After a mismatch it gets
// all shards of that link again, and measures again.

#include "csrc/collective/checks/batch.hpp"

#include <map>
#include <span>

namespace byzccl::collective {

using integrity::Digest;

namespace {

template <class Transfer>
std::vector<MessageReader::Message> messages_of(const std::vector<Transfer>& transfers,
                                                const integrity::Digester& digester) {
  std::vector<MessageReader::Message> messages;
  messages.reserve(transfers.size());
  for (const Transfer& one : transfers) messages.push_back({digester, 0, one.data, one.bytes});
  return messages;
}

std::map<int, Packet> digests_by_peer(const PendingDigests& digests,
                                      const std::vector<int>& peers) {
  std::map<int, Packet> by_peer;
  auto peer = peers.begin();
  for (const Digest& digest : digests.read()) pack(by_peer[*peer++], digest);
  return by_peer;
}

}  // namespace

void Batch::add(const ContentTag& tag, const Transfers& transfers) {
  posts_.emplace_back(tag, transfers);
  for (const Outgoing& out : transfers.out) receivers_.push_back(out.peer);
  for (const Incoming& in : transfers.in) senders_.push_back(in.peer);
  sent_.add(messages_of(transfers.out, checks_.digester()));
}

void Batch::hash_next_arrivals() {
  received_.add(messages_of(posts_[arrived_++].second.in, checks_.digester()));
}

void Batch::send_checksums() {
  delivery_ = checks_.reserve(1 + posts_.size());
  if (senders_.empty() && receivers_.empty()) return;
  const auto n = static_cast<std::size_t>(group_.size());
  std::vector<Digest> table(2 * n);
  checksums_ = reader_.device().allocate(table.size() * sizeof(Digest));
  Transfers transfers;
  for (const int from : std::set(senders_.begin(), senders_.end())) {
    transfers.receive(from, checksum(from), sizeof(Digest));
  }
  for (const auto& [to, digests] : digests_by_peer(sent_, receivers_)) {
    table[n + to] = checks_.seal(delivery_, group_.rank(), digests);
    transfers.send(to, checksum(n + to), sizeof(Digest));
  }
  reader_.write(checksums_.get(), std::as_bytes(std::span(table)));
  group_.transport().await_device();
  posted_ = group_.post_behind_payload(Channel::kDigests, transfers);
}

void Batch::compare_checksums() {
  group_.wait_for(posted_);
  if (senders_.empty()) return;
  const auto n = static_cast<std::size_t>(group_.size());
  std::vector<Digest> expected;
  Unpacker(reader_.read(checksums_.get(), n * sizeof(Digest))).append_to(expected, n);
  for (const auto& [from, digests] : digests_by_peer(received_, senders_)) {
    if (checks_.seal(delivery_, from, digests) != expected[from]) altered_.insert(from);
  }
}

void Batch::repeat(const std::set<int>& receivers) {
  for (const int to : receivers) checks_.warn_of_link(group_.rank(), to, group_.rank());
  std::uint64_t delivery = delivery_;
  for (auto& [tag, transfers] : posts_) {
    ++delivery;
    std::erase_if(transfers.out,
                  [&](const Outgoing& out) { return !receivers.contains(out.peer); });
    std::erase_if(transfers.in, [&](const Incoming& in) { return !altered_.contains(in.peer); });
    if (transfers.out.empty() && transfers.in.empty()) continue;
    group_.transport().await_device();
    checks_.deliver(delivery, tag, transfers);
  }
}

}  // namespace byzccl::collective
