// SPDX-License-Identifier: MIT
#include "csrc/collective/checks.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstring>
#include <exception>
#include <iterator>
#include <string>
#include <utility>

#include "csrc/collective/echoes.hpp"
#include "csrc/integrity/sha256.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {

using integrity::Digest;

Checks::Checks(Subgroup& among, std::int64_t step, const std::vector<Header>& headers,
               const MessageReader& reader)
    : among_(among), headers_(headers), reader_(reader) {
  if (among.options().integrity == Integrity::kNone) return;
  digest_.emplace(static_cast<std::uint64_t>(step));
  told_.resize(static_cast<std::size_t>(among.size()));
  if (among.options().algorithm == Algorithm::kRing) hashes_.resize(told_.size());
}

/// Different for all messages of an exchange, but for those that are the same bytes. The receipt of
/// a message has it, too: so its sender sees if the receipt comes from another communicator.
std::uint64_t Checks::number_of(const Delivery& delivery, int sender) const {
  return headers_[static_cast<std::size_t>(among_.rank_of(sender))].nonce +
         delivery.number * static_cast<std::uint64_t>(among_.size()) +
         static_cast<std::uint64_t>(sender);
}

std::vector<Digest> Checks::digests(const Delivery& delivery,
                                    std::span<const MessageReader::Message> messages) const {
  return is_of_host(delivery.tag) ? MessageReader::digests_on_host(messages)
                                  : reader_.digests(messages);
}

void Checks::post(const ContentTag& tag, std::span<const Outgoing> out,
                  std::span<const Incoming> in, bool shared) {
  if (!digest_) return;
  Delivery& delivery = deliveries_.emplace_back();
  delivery.tag = tag;
  delivery.shared = shared;
  delivery.number = deliveries_before_++;
  const auto moves = [](const auto& parcel) { return parcel.bytes > 0; };
  std::copy_if(out.begin(), out.end(), std::back_inserter(delivery.out), moves);
  std::copy_if(in.begin(), in.end(), std::back_inserter(delivery.in), moves);
  if (among_.options().algorithm == Algorithm::kRing && tag.content == Content::kOwn) {
    delivery.secret.emplace(Scheduler::current().draw_secret());
  }
  take_digests(delivery);
  if (!delivery.secret) post_digests(delivery);
  if (!shared || delivery.out.empty()) return;
  const Outgoing& own = delivery.out.front();
  hear(among_.rank(), tag, delivery.sent.front().digest, own.data, own.bytes);
}

void Checks::take_digests(Delivery& delivery) const {
  const integrity::Digester& digest = delivery.secret ? *delivery.secret : *digest_;
  std::vector<MessageReader::Message> messages;  // those that are not the one before
  std::vector<std::size_t> which;                // of them each parcel is
  for (const Outgoing& parcel : delivery.out) {
    const bool again = !messages.empty() && parcel.data == messages.back().data &&
                       parcel.bytes == messages.back().bytes;
    if (!again) {
      messages.push_back({digest, number_of(delivery, among_.rank()), parcel.data, parcel.bytes});
    }
    which.push_back(messages.size() - 1);
  }
  const std::vector<Digest> digests = this->digests(delivery, messages);
  delivery.sent.clear();
  for (const std::size_t message : which) {
    delivery.sent.push_back({digests[message], digest.seed()});
  }
}

/// Tells each sender that its message is here, and waits until all receivers have said the same.
/// From then on no relay can change what they have.
void Checks::await_arrivals(Delivery& delivery) {
  reader_.await_vectors();
  delivery.arrivals.resize(delivery.in.size() + delivery.out.size());
  std::byte* next = delivery.arrivals.data();
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  out.reserve(delivery.in.size());
  in.reserve(delivery.out.size());
  for (const Incoming& parcel : delivery.in) out.push_back({parcel.peer, next++, 1});
  for (const Outgoing& parcel : delivery.out) in.push_back({parcel.peer, next++, 1});
  among_.wait_for(among_.post_uncut(Channel::kDigests, out, in));
}

void Checks::post_digests(Delivery& delivery) {
  const std::size_t bytes = delivery.secret ? sizeof(SeededDigest) : sizeof(Digest);
  delivery.told.resize(delivery.in.size());
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  for (std::size_t i = 0; i < delivery.in.size(); ++i) {
    in.push_back({delivery.in[i].peer, &delivery.told[i], bytes});
  }
  for (std::size_t i = 0; i < delivery.out.size(); ++i) {
    out.push_back({delivery.out[i].peer, &delivery.sent[i], bytes});
  }
  delivery.digests = among_.post_uncut(Channel::kDigests, out, in);
}

/// [in] whether each message has the digest that its sender gave.
std::vector<bool> Checks::which_fit(const Delivery& delivery) const {
  std::deque<integrity::Digester> revealed;
  std::vector<MessageReader::Message> messages;
  for (std::size_t i = 0; i < delivery.in.size(); ++i) {
    const Incoming& parcel = delivery.in[i];
    const integrity::Digester& digest =
        delivery.secret ? revealed.emplace_back(delivery.told[i].seed) : *digest_;
    messages.push_back({digest, number_of(delivery, parcel.peer), parcel.data, parcel.bytes});
  }
  const std::vector<Digest> came = digests(delivery, messages);
  std::vector<bool> fits;
  for (std::size_t i = 0; i < came.size(); ++i) fits.push_back(came[i] == delivery.told[i].digest);
  return fits;
}

std::vector<int> Checks::verify(const std::function<bool()>& objects) {
  if (!digest_) return {};
  Delivery& delivery = deliveries_.front();
  std::vector<Outgoing> vectors;
  if (delivery.secret) {
    vectors = by_sender(delivery);
    await_arrivals(delivery);
    post_digests(delivery);
  }
  for (int tries = 1;; ++tries) {
    among_.wait_for(delivery.digests);
    exchange_receipts(delivery, tries, objects);
    if (delivery.out.empty() && delivery.in.empty()) break;
    if (tries == kTries) {
      const std::string what = concat("in ", kTries, " tries no digest fitted");
      if (delivery.in.empty()) {
        throw_broken_link(among_.rank(), delivery.out.front().peer, what);
      }
      throw_broken_link(delivery.in.front().peer, among_.rank(), what);
    }
    const std::size_t end = among_.post(delivery.tag, delivery.out, delivery.in);
    take_digests(delivery);
    post_digests(delivery);
    among_.wait_through(end);
  }
  if (delivery.secret) hash_disputed(delivery, vectors);
  std::vector<int> satisfied = std::move(delivery.satisfied);
  deliveries_.pop_front();
  return satisfied;
}

/// The segment of each rank's vector, the own one included. `peer` is that rank.
std::vector<Outgoing> Checks::by_sender(const Delivery& delivery) const {
  std::vector<Outgoing> vectors;
  vectors.reserve(delivery.in.size() + 1);
  for (const Incoming& in : delivery.in) vectors.push_back({in.peer, in.data, in.bytes});
  if (delivery.out.empty()) return vectors;
  vectors.push_back({among_.rank(), delivery.out.front().data, delivery.out.front().bytes});
  return vectors;
}

/// An objection counts as told. So a rank that makes only some others hash is named for that, and
/// not the senders whose hashes then differ.
void Checks::hash_disputed(const Delivery& delivery, std::span<const Outgoing> vectors) {
  if (delivery.objectors.empty()) return;
  for (const int rank : delivery.objectors) {
    Digest& told = told_[static_cast<std::size_t>(rank)];
    told = extend(told, std::as_bytes(std::span(&delivery.number, 1)));
  }
  for (const Outgoing& vector : vectors) {
    Digest& hash = hashes_[static_cast<std::size_t>(vector.peer)];
    hash = extend(hash, reader_.read(vector.data, vector.bytes));
  }
}

/// Tells each sender whether its message fits, and hears the same of the own ones. What fits is
/// settled.
void Checks::exchange_receipts(Delivery& delivery, int tries,
                               const std::function<bool()>& objects) {
  // A digest as well: another message, or an altered one, cannot be taken for a receipt.
  const auto receipt = [&](int sender, Receipt says) {
    const std::uint64_t words[] = {static_cast<std::uint64_t>(tries),
                                   static_cast<std::uint64_t>(says)};
    return (*digest_)(number_of(delivery, sender), words, sizeof words);
  };
  const std::vector<bool> fits = which_fit(delivery);
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  delivery.receipts_out.clear();
  delivery.receipts_out.reserve(delivery.in.size());
  delivery.receipts_in.resize(delivery.out.size());
  const bool all_fit = std::find(fits.begin(), fits.end(), false) == fits.end();
  const bool objection = delivery.secret ? !all_fit : all_fit && objects && objects();
  if (objection && tries == 1) delivery.objectors.push_back(among_.rank());
  const Receipt good = objection ? Receipt::kFitsAndObjects : Receipt::kFits;
  for (std::size_t i = 0; i < delivery.in.size(); ++i) {
    const int sender = delivery.in[i].peer;
    delivery.receipts_out.push_back(receipt(sender, fits[i] ? good : Receipt::kAltered));
    out.push_back({sender, &delivery.receipts_out.back(), sizeof(Digest)});
  }
  for (std::size_t i = 0; i < delivery.out.size(); ++i) {
    in.push_back({delivery.out[i].peer, &delivery.receipts_in[i], sizeof(Digest)});
  }
  among_.wait_for(among_.post_uncut(Channel::kDigests, out, in));

  std::vector<bool> arrived;
  for (std::size_t i = 0; i < delivery.out.size(); ++i) {
    const Digest& answer = delivery.receipts_in[i];
    const bool objects_to_it = answer == receipt(among_.rank(), Receipt::kFitsAndObjects);
    arrived.push_back(objects_to_it || answer == receipt(among_.rank(), Receipt::kFits));
    if (arrived.back() && !objects_to_it) {
      delivery.satisfied.push_back(delivery.out[i].peer);
    } else if (tries == 1) {
      delivery.objectors.push_back(delivery.out[i].peer);
    }
    if (!arrived.back() && answer != receipt(among_.rank(), Receipt::kAltered)) {
      throw_broken_link(delivery.out[i].peer, among_.rank(), "a receipt came that is none");
    }
  }
  warn(delivery, arrived);
  settle(delivery, arrived, fits);
}

void Checks::settle(Delivery& delivery, const std::vector<bool>& arrived,
                    const std::vector<bool>& fits) {
  std::vector<Outgoing> out;
  for (std::size_t i = 0; i < arrived.size(); ++i) {
    if (!arrived[i]) out.push_back(delivery.out[i]);
  }
  std::vector<Incoming> in;
  for (std::size_t i = 0; i < fits.size(); ++i) {
    const Incoming& parcel = delivery.in[i];
    if (!fits[i]) in.push_back(parcel);
    if (fits[i] && delivery.shared) {
      hear(parcel.peer, delivery.tag, delivery.told[i].digest, parcel.data, parcel.bytes);
    }
  }
  delivery.out = std::move(out);
  delivery.in = std::move(in);
}

/// In a ring the first rank that got something else than was sent has the altering link before it.
void Checks::warn(const Delivery& delivery, const std::vector<bool>& arrived) const {
  const auto& tell = among_.options().warn;
  const auto lost = std::find(arrived.begin(), arrived.end(), false);
  if (!tell || lost == arrived.end()) return;
  const int to = delivery.out[static_cast<std::size_t>(lost - arrived.begin())].peer;
  const int from = delivery.secret ? (to + among_.size() - 1) % among_.size() : among_.rank();
  try {
    tell(concat(describe_link(from, to), " has altered a message; rank ",
                among_.rank_of(among_.rank()), " sends it again"));
  } catch (const std::exception&) {  // nobody hears it
  }
}

std::string Checks::describe_link(int from, int to) const {
  return concat("the link from rank ", among_.rank_of(from), " to rank ", among_.rank_of(to));
}

void Checks::throw_broken_link(int from, int to, const std::string& what) const {
  throw ContradictionError({among_.rank_of(std::min(from, to)), among_.rank_of(std::max(from, to))},
                           concat(describe_link(from, to), " alters messages: ", what));
}

void Checks::hear(int sender, const ContentTag& tag, const Digest& digest, const void* data,
                  std::size_t bytes) {
  Digest& told = told_[static_cast<std::size_t>(sender)];
  if (tag.content == Content::kOwn) {
    told = extend(told, std::as_bytes(std::span(digest.lanes)));
  } else if (is_of_host(tag)) {
    told = extend(told, {static_cast<const std::byte*>(data), bytes});
  } else {
    told = extend(told, reader_.read(data, bytes));
  }
}

Digest Checks::extend(const Digest& told, std::span<const std::byte> more) {
  std::vector<std::byte> all(sizeof told);
  std::memcpy(all.data(), told.lanes, sizeof told);
  all.insert(all.end(), more.begin(), more.end());
  const integrity::Sha256 hash = integrity::sha256(all);
  Digest extended;
  std::memcpy(extended.lanes, hash.data(), sizeof extended);
  return extended;
}

}  // namespace byzccl::collective
