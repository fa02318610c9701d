// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/message_records.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstdlib>
#include <cstring>
#include <optional>
#include <set>
#include <type_traits>
#include <utility>

#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::verify {
namespace {

static_assert(std::has_unique_object_representations_v<MessageRecord>);

std::string_view bytes_at(const MessagesByEnd& all, const LinkEnd& end) {
  const auto found = all.find(end);
  if (found == all.end()) return {};
  return {reinterpret_cast<const char*>(found->second.data()),
          found->second.size() * sizeof(MessageRecord)};
}

Messages parse_messages(std::string_view bytes) {
  Messages messages(bytes.size() / sizeof(MessageRecord));
  for (MessageRecord& each : messages) {
    std::memcpy(&each, bytes.data(), sizeof each);
    bytes.remove_prefix(sizeof each);
    if (each.dtype < c10::kByte || each.dtype >= c10::ScalarType::Undefined) each = {};
  }
  return messages;
}

/// What one rank has reported of one link.
struct EndReport {
  int job_rank = 0;
  bool has_previous = false;
  Messages first = {}, previous = {}, current = {};

  /// Negative positions are in the previous step. Returns null if the message was not read.
  const MessageRecord* at(std::int64_t position) const {
    const Messages& step = position < 0 ? previous : current;
    if (position < 0) position += std::ssize(previous);
    if (position < 0 || position >= std::ssize(step)) return nullptr;
    return step[position].state == MessageRecord::kUnread ? nullptr : &step[position];
  }

  std::int64_t count_read() const {
    return std::ssize(current) -
           std::ranges::count(current, MessageRecord::kUnread, &MessageRecord::state);
  }

  /// Whether healthy messages could differ under every pairing.
  bool is_inexact() const {
    const auto is_so = [](const MessageRecord& each) {
      return each.state == MessageRecord::kReadAtUse || each.precedes_cap != 0;
    };
    return std::ranges::any_of(previous, is_so) || std::ranges::any_of(current, is_so);
  }
};

/// The comparison of each send i with the receive i - shift, if either is in the current step.
struct Pairing {
  std::int64_t calls = 0;  ///< the current sends and receives among the pairs
  std::int64_t shift = 0, pairs = 0, errors = 0;
  MessageRecord first_error;
};

/// Returns nullopt if sizes or dtypes rule out this shift.
std::optional<Pairing> pair_up(const EndReport& sender, const EndReport& receiver,
                               std::int64_t shift) {
  Pairing pairing;
  pairing.shift = shift;
  for (std::int64_t i = std::min<std::int64_t>(0, shift); i < std::ssize(sender.current); ++i) {
    const MessageRecord *sent = sender.at(i), *received = receiver.at(i - shift);
    if (sent == nullptr || received == nullptr) continue;
    if (sent->elements != received->elements || sent->dtype != received->dtype) return std::nullopt;
    ++pairing.pairs;
    pairing.calls += i >= 0 && i >= shift ? 2 : 1;
    if (sent->digest != received->digest && ++pairing.errors == 1) pairing.first_error = *sent;
  }
  return pairing;
}

/// The steps of two ranks may begin at different messages, so each shift up to a step is tried.
std::optional<Pairing> best_pairing(const EndReport& sender, const EndReport& receiver) {
  const std::int64_t least = -std::ssize(sender.previous), most = std::ssize(receiver.previous);
  std::optional<Pairing> best;
  for (std::int64_t distance = 0; distance <= std::max(-least, most); ++distance) {
    for (const std::int64_t shift : {distance, -distance}) {
      if (shift < least || shift > most) continue;
      const std::optional<Pairing> pairing = pair_up(sender, receiver, shift);
      if (pairing && (!best || pairing->errors < best->errors)) best = pairing;
      if (best && best->errors == 0) return best;
    }
  }
  return best;
}

/// Whether the program gives no other reason than a fault for messages that differ.
bool should_agree(const EndReport& sender, const EndReport& receiver) {
  const std::int64_t count = std::ssize(sender.current);
  const std::int64_t lead = std::abs(std::ssize(sender.first) - std::ssize(receiver.first));
  if (count != std::ssize(receiver.current) || lead > count) return false;
  if (sender.first.empty() != receiver.first.empty()) return false;  // That lead may have grown.
  if (!sender.is_inexact() && !receiver.is_inexact()) return true;
  const auto first = pair_up({.current = sender.first}, {.current = receiver.first}, 0);
  return first && first->pairs > 0 && first->errors == 0;
}

struct PairedLink {
  const EndReport *sender, *receiver;
  Pairing pairing;
};

/// Whether a message has arrived intact that the program does not send in every step.
bool proves_same_step(const PairedLink& link) {
  const EndReport& sender = *link.sender;
  for (std::int64_t i = -std::ssize(sender.previous); i < std::ssize(sender.current); ++i) {
    const MessageRecord *sent = sender.at(i), *received = link.receiver->at(i - link.pairing.shift);
    if (sent == nullptr || received == nullptr || sent->digest != received->digest) continue;
    const Messages& other_step = i < 0 ? sender.current : sender.previous;
    if (std::ranges::count(other_step, sent->digest, &MessageRecord::digest) == 0) return true;
  }
  return false;
}

/// Returns the pairs of a sender and a receiver that seem to have recorded different steps, because
/// nothing new agrees in either direction. A stage falls behind whenever it alone skips an update.
std::set<std::pair<int, int>> in_different_steps(const std::vector<PairedLink>& links) {
  std::set<std::pair<int, int>> differing, mutual;
  for (const auto& [sender, receiver, pairing] : links) {
    if (pairing.errors > 0) differing.emplace(sender->job_rank, receiver->job_rank);
  }
  for (const auto& [from, to] : differing) {
    if (from != to && differing.contains({to, from})) mutual.emplace(from, to);
  }
  for (const PairedLink& link : links) {
    const int from = link.sender->job_rank, to = link.receiver->job_rank;
    if (!mutual.contains({from, to}) || !proves_same_step(link)) continue;
    mutual.erase({from, to});
    mutual.erase({to, from});
  }
  return mutual;
}

WrongCollective describe_link(int sender, int receiver, const Pairing& pairing) {
  WrongCollective wrong;
  wrong.name = collective_name(Collective::kSend, false);
  wrong.group = describe_ranks({std::min(sender, receiver), std::max(sender, receiver)});
  wrong.dtype = c10::getDtypeNames(pairing.first_error.dtype).first;
  wrong.elements = pairing.first_error.elements;
  wrong.job_ranks = {receiver};
  wrong.sender = sender;
  wrong.reason =
      concat("the send of ", wrong.dtype, "[", wrong.elements, "] from rank ", sender, " to rank ",
             receiver, " was wrong: ", pairing.errors, " of ", pairing.pairs,
             " messages on that link arrived with other values than were sent");
  return wrong;
}

/// Returns the number of calls that it has verified.
std::int64_t judge_link(const EndReport& sender, const EndReport& receiver, const Pairing& pairing,
                        CollectiveOutcome& outcome) {
  if (pairing.errors == 0) return pairing.calls;
  if (!should_agree(sender, receiver)) return 0;
  if (!sender.has_previous || !receiver.has_previous) {
    outcome.is_undecided = true;
    return 0;
  }
  // A link says more about the cause than a group does.
  if (!outcome.wrong || !outcome.wrong->sender) {
    WrongCollective wrong = describe_link(sender.job_rank, receiver.job_rank, pairing);
    if (outcome.wrong) wrong.reason += "; " + outcome.wrong->reason;
    outcome.wrong = std::move(wrong);
  }
  return pairing.calls;
}

}  // namespace

std::string MessageRecords::text(const MessagesByEnd& first) const {
  FieldWriter out;
  out << (has_previous ? 1 : 0);
  for (const auto& [end, messages] : current) {
    out << static_cast<std::int64_t>(end.link) << (end.sends ? 1 : 0);
    out << bytes_at(first, end) << bytes_at(previous, end) << bytes_at(current, end);
  }
  return std::move(out.bytes);
}

void judge_messages(const std::map<int, std::string_view>& texts, CollectiveOutcome& outcome) {
  struct Link {
    std::vector<EndReport> senders, receivers;
  };
  std::map<std::int64_t, Link> links;
  std::int64_t read = 0, verified = 0;
  for (const auto& [job_rank, text] : texts) {
    FieldReader in(text);
    const bool has_previous = in.number() != 0;
    while (in.has_more()) {
      Link& link = links[in.number()];
      std::vector<EndReport>& ends = in.number() != 0 ? link.senders : link.receivers;
      ends.push_back({job_rank, has_previous, parse_messages(in.text()), parse_messages(in.text()),
                      parse_messages(in.text())});
      read += ends.back().count_read();
    }
  }
  std::vector<PairedLink> paired;
  for (const auto& [key, link] : links) {
    if (link.senders.size() != 1 || link.receivers.size() != 1) continue;
    const EndReport &sender = link.senders.front(), &receiver = link.receivers.front();
    if (const auto pairing = best_pairing(sender, receiver)) {
      paired.push_back({&sender, &receiver, *pairing});
    }
  }
  const auto unaligned = in_different_steps(paired);
  for (const auto& [sender, receiver, pairing] : paired) {
    if (unaligned.contains({sender->job_rank, receiver->job_rank})) continue;
    verified += judge_link(*sender, *receiver, pairing, outcome);
  }
  const std::string name = collective_name(Collective::kSend, false);
  if (verified > 0) outcome.counts.verified[name] += verified;
  if (read > verified) {
    outcome.counts.unverified[name + ": it could not be paired with a call of its peer"] +=
        read - verified;
  }
}

}  // namespace byzccl::torch::verify
