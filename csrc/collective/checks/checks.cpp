// SPDX-License-Identifier: MIT
// After the last attempt the call fails. Dropping the sender's vector instead would not help,
// because the same link carries its shard of the result.
//
// Direct messages use a public seed, because their checksums only guard against faults. A checksum
// covers the step, the message, the sender and the sender's nonce, so that neither a message nor a
// receipt can be replayed. Under `sketched`, a `sketch_seed` takes the place of the nonce.
// Checksums then do not detect the corresponding message of another communicator or run with the
// same seed.

#include "csrc/collective/checks/checks.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstring>
#include <exception>
#include <string>
#include <utility>

#include "csrc/collective/agreement/echoes.hpp"
#include "csrc/integrity/sha256.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {

using integrity::Digest;

namespace {

/// Returns the digest of each transfer. `hash` gets consecutive transfers of the same bytes once.
template <class Transfer, class Hash>
std::vector<Digest> digests_of(const std::vector<Transfer>& transfers,
                               const integrity::Digester& digest, std::uint64_t number,
                               const Hash& hash) {
  std::vector<MessageReader::Message> messages;
  std::vector<std::size_t> which;  // for each transfer, its index in `messages`
  for (const Transfer& transfer : transfers) {
    const bool again = !messages.empty() && transfer.data == messages.back().data &&
                       transfer.bytes == messages.back().bytes;
    if (!again) messages.push_back({digest, number, transfer.data, transfer.bytes});
    which.push_back(messages.size() - 1);
  }
  const std::vector<Digest> distinct = hash(messages);
  std::vector<Digest> digests(which.size());
  std::ranges::transform(which, digests.begin(), [&](std::size_t i) { return distinct[i]; });
  return digests;
}

}  // namespace

Checks::Checks(Subgroup& group, std::int64_t step, const std::vector<Header>& headers,
               const MessageReader& reader)
    : group_(group), headers_(headers), reader_(reader) {
  if (!group.path().is_checked()) return;
  digest_.emplace(static_cast<std::uint64_t>(step));
  broadcasts_.resize(static_cast<std::size_t>(group.size()));
  if (group.path().algorithm == Algorithm::kRing) hashes_.resize(broadcasts_.size());
}

std::uint64_t Checks::number_of(std::uint64_t delivery, int sender) const {
  const int index = group_.path().has_voters() ? sender : group_.rank_of(sender);
  return headers_[static_cast<std::size_t>(index)].nonce +
         delivery * static_cast<std::uint64_t>(group_.size()) + static_cast<std::uint64_t>(sender);
}

std::vector<Digest> Checks::digests(const Delivery& delivery,
                                    std::span<const MessageReader::Message> messages) const {
  return is_of_host(delivery.tag) ? MessageReader::digests_on_host(messages)
                                  : reader_.digests(messages);
}

void Checks::post(const ContentTag& tag, const Transfers& transfers, bool shared) {
  if (on()) post(reserve(1), tag, transfers, shared);
}

void Checks::deliver(std::uint64_t delivery, const ContentTag& tag, const Transfers& transfers) {
  const std::size_t end = group_.post(tag, transfers);
  post(delivery, tag, transfers, false);
  group_.wait_through(end);
  verify();
  group_.clear();
}

void Checks::post(std::uint64_t number, const ContentTag& tag, const Transfers& transfers,
                  bool shared) {
  Delivery& delivery = deliveries_.emplace_back();
  delivery.tag = tag;
  delivery.shared = shared;
  delivery.number = number;
  delivery.open = transfers;
  if (group_.path().algorithm == Algorithm::kRing && tag.content == Content::kOwn) {
    delivery.secret.emplace(Scheduler::current().draw_secret());
  }
  take_digests(delivery);
  if (!delivery.secret) post_digests(delivery);
  if (!shared || delivery.open.out.empty()) return;
  const Outgoing& own = delivery.open.out.front();
  record(group_.rank(), tag, delivery.sent.front().digest, own.data, own.bytes);
}

void Checks::take_digests(Delivery& delivery) const {
  const integrity::Digester& digest = delivery.secret ? *delivery.secret : *digest_;
  const std::vector<Digest> sent =
      digests_of(delivery.open.out, digest, number_of(delivery.number, group_.rank()),
                 [&](const auto& messages) { return digests(delivery, messages); });
  delivery.sent.clear();
  for (const Digest& one : sent) delivery.sent.push_back({one, digest.seed()});
}

/// Acknowledges each incoming message, and waits until all receivers have acknowledged this rank's
/// messages. From then on no relay can change what they received.
void Checks::await_arrivals(Delivery& delivery) {
  reader_.await_vectors();
  delivery.arrivals.resize(delivery.open.in.size() + delivery.open.out.size());
  std::byte* next = delivery.arrivals.data();
  Transfers arrivals;
  for (const Incoming& transfer : delivery.open.in) arrivals.send(transfer.peer, next++, 1);
  for (const Outgoing& transfer : delivery.open.out) arrivals.receive(transfer.peer, next++, 1);
  group_.exchange_uncut(Channel::kDigests, arrivals);
}

void Checks::post_digests(Delivery& delivery) {
  const std::size_t bytes = delivery.secret ? sizeof(SeededDigest) : sizeof(Digest);
  delivery.expected.resize(delivery.open.in.size());
  Transfers transfers;
  for (std::size_t i = 0; i < delivery.open.in.size(); ++i) {
    transfers.receive(delivery.open.in[i].peer, &delivery.expected[i], bytes);
  }
  for (std::size_t i = 0; i < delivery.open.out.size(); ++i) {
    transfers.send(delivery.open.out[i].peer, &delivery.sent[i], bytes);
  }
  delivery.digests = group_.post_uncut(Channel::kDigests, transfers);
}

/// Returns, for each incoming message, whether it matches the digest from its sender.
std::vector<bool> Checks::which_fit(const Delivery& delivery) const {
  std::deque<integrity::Digester> revealed;
  std::vector<MessageReader::Message> messages;
  for (std::size_t i = 0; i < delivery.open.in.size(); ++i) {
    const Incoming& transfer = delivery.open.in[i];
    const integrity::Digester& digest =
        delivery.secret ? revealed.emplace_back(delivery.expected[i].seed) : *digest_;
    messages.push_back(
        {digest, number_of(delivery.number, transfer.peer), transfer.data, transfer.bytes});
  }
  const std::vector<Digest> came = digests(delivery, messages);
  std::vector<bool> fits;
  fits.reserve(came.size());
  for (std::size_t i = 0; i < came.size(); ++i)
    fits.push_back(came[i] == delivery.expected[i].digest);
  return fits;
}

void Checks::verify() {
  if (!digest_) return;
  Delivery& delivery = deliveries_.front();
  std::vector<Outgoing> vectors;
  if (delivery.secret) {
    vectors = by_sender(delivery);
    await_arrivals(delivery);
    post_digests(delivery);
  }
  for (int tries = 1;; ++tries) {
    group_.wait_for(delivery.digests);
    exchange_receipts(delivery, tries);
    if (delivery.open.out.empty() && delivery.open.in.empty()) break;
    if (tries == kTries) {
      const std::string what = concat("in ", kTries, " tries no digest fitted");
      if (delivery.open.in.empty()) {
        throw_broken_link(group_.rank(), delivery.open.out.front().peer, what);
      }
      // The victims of several senders name the same one, so that their accusations add up.
      const int sender = std::ranges::min(delivery.open.in, {}, &Incoming::peer).peer;
      throw_broken_link(sender, group_.rank(), what);
    }
    const std::size_t end = group_.post(delivery.tag, delivery.open);
    take_digests(delivery);
    post_digests(delivery);
    group_.wait_through(end);
  }
  if (delivery.secret) hash_disputed(delivery, vectors);
  deliveries_.pop_front();
}

std::vector<Checks::Finding> Checks::gather_findings(const Finding& own,
                                                     const std::function<void()>& meanwhile) {
  const std::uint64_t delivery = reserve(1);
  const auto seal_of = [&](int sender, const Finding& finding) {
    return (*digest_)(number_of(delivery, sender), &finding, sizeof finding);
  };
  findings_.resize(static_cast<std::size_t>(group_.size()));
  findings_[group_.rank()] = {own, seal_of(group_.rank(), own)};
  const PostedRange posted = group_.post_uncut(
      Channel::kDigests, group_.gathering(findings_.data(), sizeof(SealedFinding)));
  meanwhile();
  group_.wait_for(posted);
  std::vector<Finding> all;
  for (int rank = 0; rank < group_.size(); ++rank) {
    const auto& [finding, seal] = findings_[rank];
    if (seal != seal_of(rank, finding)) {
      throw_broken_link(rank, group_.rank(), "the outcome of a check arrived corrupted");
    }
    all.push_back(finding);
  }
  return all;
}

/// Returns the segment of each rank's vector, including this rank's. `peer` is that rank.
std::vector<Outgoing> Checks::by_sender(const Delivery& delivery) const {
  std::vector<Outgoing> vectors;
  vectors.reserve(delivery.open.in.size() + 1);
  for (const Incoming& in : delivery.open.in) vectors.push_back({in.peer, in.data, in.bytes});
  if (delivery.open.out.empty()) return vectors;
  vectors.push_back(
      {group_.rank(), delivery.open.out.front().data, delivery.open.out.front().bytes});
  return vectors;
}

/// Hashes the vectors if any rank objected. An objection counts as a broadcast. So a rank that
/// objects to only some of its peers is blamed for that, rather than the senders whose hashes then
/// differ.
void Checks::hash_disputed(const Delivery& delivery, std::span<const Outgoing> vectors) {
  if (delivery.objectors.empty()) return;
  for (const int rank : delivery.objectors) {
    Digest& running = broadcasts_[static_cast<std::size_t>(rank)];
    running = extend(running, std::as_bytes(std::span(&delivery.number, 1)));
  }
  for (const Outgoing& vector : vectors) {
    Digest& hash = hashes_[static_cast<std::size_t>(vector.peer)];
    hash = extend(hash, reader_.read(vector.data, vector.bytes));
  }
}

/// Reports to each sender whether its message matches the digest, and receives the receipts for
/// this rank's messages. Intact messages are removed from the delivery.
void Checks::exchange_receipts(Delivery& delivery, int tries) {
  // A receipt is itself a digest, so an unrelated or corrupted message cannot pass for one.
  const auto receipt = [&](int sender, Receipt says) {
    const std::uint64_t words[] = {static_cast<std::uint64_t>(tries),
                                   static_cast<std::uint64_t>(says)};
    return (*digest_)(number_of(delivery.number, sender), words, sizeof words);
  };
  const std::vector<bool> fits = which_fit(delivery);
  Transfers receipts;
  delivery.receipts_out.resize(delivery.open.in.size());
  delivery.receipts_in.resize(delivery.open.out.size());
  const bool all_fit = !std::ranges::contains(fits, false);
  const bool objection = delivery.secret && !all_fit;
  if (objection && tries == 1) delivery.objectors.push_back(group_.rank());
  const Receipt good = objection ? Receipt::kFitsAndObjects : Receipt::kFits;
  for (std::size_t i = 0; i < delivery.open.in.size(); ++i) {
    const int sender = delivery.open.in[i].peer;
    delivery.receipts_out[i] = receipt(sender, fits[i] ? good : Receipt::kAltered);
    receipts.send(sender, &delivery.receipts_out[i], sizeof(Digest));
  }
  for (std::size_t i = 0; i < delivery.open.out.size(); ++i) {
    receipts.receive(delivery.open.out[i].peer, &delivery.receipts_in[i], sizeof(Digest));
  }
  group_.exchange_uncut(Channel::kDigests, receipts);

  std::vector<bool> arrived;
  for (std::size_t i = 0; i < delivery.open.out.size(); ++i) {
    const Digest& answer = delivery.receipts_in[i];
    const bool objects_to_it = answer == receipt(group_.rank(), Receipt::kFitsAndObjects);
    arrived.push_back(objects_to_it || answer == receipt(group_.rank(), Receipt::kFits));
    if (tries == 1 && (objects_to_it || !arrived.back())) {
      delivery.objectors.push_back(delivery.open.out[i].peer);
    }
    if (!arrived.back() && answer != receipt(group_.rank(), Receipt::kAltered)) {
      throw_broken_link(delivery.open.out[i].peer, group_.rank(), "a receipt came that is none");
    }
  }
  warn(delivery, arrived);
  settle(delivery, arrived, fits);
}

void Checks::settle(Delivery& delivery, const std::vector<bool>& arrived,
                    const std::vector<bool>& fits) {
  Transfers altered;
  for (std::size_t i = 0; i < arrived.size(); ++i) {
    if (!arrived[i]) altered.out.push_back(delivery.open.out[i]);
  }
  for (std::size_t i = 0; i < fits.size(); ++i) {
    const Incoming& transfer = delivery.open.in[i];
    if (!fits[i]) altered.in.push_back(transfer);
    if (fits[i] && delivery.shared) {
      record(transfer.peer, delivery.tag, delivery.expected[i].digest, transfer.data,
             transfer.bytes);
    }
  }
  delivery.open = std::move(altered);
}

/// Warns about a corrupted message. In a ring, the faulty link is the one that leads to the first
/// rank that received corrupted data. NCCL does not reveal the order of its rings, so the warning
/// then names the two ends of the path.
void Checks::warn(const Delivery& delivery, const std::vector<bool>& arrived) const {
  const auto lost = std::find(arrived.begin(), arrived.end(), false);
  if (lost == arrived.end()) return;
  const int to = delivery.open.out[static_cast<std::size_t>(lost - arrived.begin())].peer;
  if (delivery.secret && group_.has_sum()) {
    const int sender = group_.job_rank();
    return group_.path().warn(
        {"message-resent",
         concat("a link on NCCL's path from rank ", sender, " to rank ", group_.job_rank_of(to),
                " has altered a message; rank ", sender, " sends it again"),
         {sender, group_.job_rank_of(to)}});
  }
  const int from = delivery.secret ? (to + group_.size() - 1) % group_.size() : group_.rank();
  warn_of_link(from, to, group_.rank());
}

void Checks::warn_of_link(int from, int to, int sender) const {
  group_.path().warn({"message-resent",
                      concat(describe_link(from, to), " has altered a message; rank ",
                             group_.job_rank_of(sender), " sends it again"),
                      {group_.job_rank_of(from), group_.job_rank_of(to)}});
}

std::string Checks::describe_link(int from, int to) const {
  return concat("the link from rank ", group_.job_rank_of(from), " to rank ",
                group_.job_rank_of(to));
}

void Checks::throw_broken_link(int from, int to, const std::string& what) const {
  throw ContradictionError({group_.rank_of(std::min(from, to)), group_.rank_of(std::max(from, to))},
                           concat(describe_link(from, to), " alters messages: ", what));
}

void Checks::record(int sender, const ContentTag& tag, const Digest& digest, const void* data,
                    std::size_t bytes) {
  if (tag.content == Content::kOwn) {
    record_broadcast(sender, std::as_bytes(std::span(digest.lanes)));
  } else if (is_of_host(tag)) {
    record_broadcast(sender, {static_cast<const std::byte*>(data), bytes});
  } else {
    record_broadcast(sender, reader_.read(data, bytes));
  }
}

Digest Checks::extend(const Digest& running, std::span<const std::byte> more) {
  std::vector<std::byte> all(sizeof running);
  std::memcpy(all.data(), running.lanes, sizeof running);
  all.insert(all.end(), more.begin(), more.end());
  const integrity::Sha256 hash = integrity::sha256(all);
  Digest extended;
  std::memcpy(extended.lanes, hash.data(), sizeof extended);
  return extended;
}

}  // namespace byzccl::collective
