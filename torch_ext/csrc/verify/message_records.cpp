// SPDX-License-Identifier: MIT
// A message may be sent in one step and received in the next. So a job that has messages also
// records them in the step before each check, where nothing else is verified.
//
// Messages may be in flight when the counting begins, so the numbers of a link's two ends may have
// an offset. Any message of the first two checks shows it, if it arrives intact, does not repeat
// and is long enough. Without one, the offset is known only if the backend's own count shows that
// the group had no earlier messages. Torch 2.16's NCCL backend does not show that.
//
// Messages that differ under every shift are wrong, unless the program may explain that. They are
// not verified in these cases:
//
// - The offset is unknown, or the ends have recorded no message with the same number.
// - The ends have different counts, sizes or dtypes of messages in the step.
// - The receives were read without a seen wait, and the link has not agreed in the first check. A
//   kernel may then have changed the data before it was read.
//
// If the step before was not recorded, the check is undecided. A link that always delivers its
// previous message looks like a shift, and passes.

#include "torch_ext/csrc/verify/message_records.hpp"

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <cstring>
#include <optional>
#include <type_traits>
#include <utility>

#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::verify {
namespace {

/// Messages with fewer elements may be equal by chance.
constexpr std::int64_t kLeastDistinctive = 16;

static_assert(std::has_unique_object_representations_v<MessageRecord>);

std::string_view bytes_of_messages(const Messages& messages) {
  return {reinterpret_cast<const char*>(messages.data()), messages.size() * sizeof(MessageRecord)};
}

std::string_view bytes_at(const MessagesByEnd& all, const LinkEnd& end) {
  const auto found = all.find(end);
  return found == all.end() ? std::string_view() : bytes_of_messages(found->second);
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

  bool has_read_at_use() const {
    const auto is_so = [](const auto& each) { return each.state == MessageRecord::kReadAtUse; };
    return std::ranges::any_of(previous, is_so) || std::ranges::any_of(current, is_so);
  }

  /// Returns the positions by number, or none if a number repeats.
  std::map<std::int64_t, std::int64_t> numbered() const {
    std::map<std::int64_t, std::int64_t> positions;
    for (std::int64_t i = -std::ssize(previous); i < std::ssize(current); ++i) {
      const MessageRecord* const message = at(i);
      if (message == nullptr || message->number == kNoNumber) continue;
      if (!positions.emplace(message->number, i).second) return {};
    }
    return positions;
  }

  bool is_from_start() const { return !current.empty() && current.front().is_from_start != 0; }

  EndReport first_check() const {
    EndReport report{.current = first};
    std::erase_if(report.current, [](const auto& each) { return each.is_of_first_check == 0; });
    return report;
  }

  /// Returns the numbers of those first messages that their digests identify.
  std::map<std::uint32_t, std::int64_t> distinctive() const {
    std::map<std::uint32_t, std::int64_t> numbers;
    for (const MessageRecord& each : first) {
      if (each.elements < kLeastDistinctive) continue;
      std::int64_t& number = numbers.emplace(each.digest, each.number).first->second;
      if (number != each.number) number = kNoNumber;
    }
    std::erase_if(numbers, [](const auto& each) { return each.second < 0; });
    return numbers;
  }
};

/// Reads MessageRecords::text().
std::map<LinkEnd, EndReport> parse_ends(int job_rank, std::string_view text) {
  std::map<LinkEnd, EndReport> ends;
  FieldReader in(text);
  const bool has_previous = in.number() != 0;
  while (in.has_more()) {
    const LinkEnd end{static_cast<std::uint64_t>(in.number()), in.number() != 0};
    ends[end] = {job_rank, has_previous, parse_messages(in.text()), parse_messages(in.text()),
                 parse_messages(in.text())};
  }
  return ends;
}

/// Returns a hash of the messages at the positions [begin, end) and of their numbers, or 0 if one
/// is not known.
std::int64_t hash_of_range(const EndReport& report, std::int64_t begin, std::int64_t end) {
  const MessageRecord* const first = report.at(0);
  if (first == nullptr || first->number == kNoNumber) return 0;
  FieldWriter out;
  out << first->number + begin << (report.has_previous ? 1 : 0);
  for (std::int64_t i = begin; i < end; ++i) {
    const MessageRecord* const each = report.at(i);
    if (each == nullptr) return 0;
    out << each->number << each->elements << each->digest << static_cast<std::int64_t>(each->dtype);
  }
  return hash_of_text(out.bytes);
}

/// What digests_of_messages() says of one end. It is sent as it lies in memory.
struct EndHashes {
  /// A stage receives its first input before its step begins, so it is ahead of the sender.
  static constexpr std::int64_t kMostAhead = 3;

  std::int32_t read = 0, has_previous = 0;
  std::int64_t of_step = 0;
  /// Entry i covers what both ends have recorded, if this one is i + 1 messages ahead or behind.
  std::array<std::int64_t, kMostAhead> if_ahead{}, if_behind{};

  static EndHashes of(const EndReport& report) {
    FieldWriter step;
    for (const MessageRecord& each : report.current) {
      step << each.elements << each.digest << static_cast<std::int64_t>(each.dtype)
           << (each.state == MessageRecord::kUnread ? 1 : 0);
    }
    EndHashes hashes{static_cast<std::int32_t>(report.count_read()), report.has_previous ? 1 : 0,
                     hash_of_text(step.bytes)};
    const std::int64_t count = std::ssize(report.current);
    for (std::int64_t lead = 1; lead <= std::min(kMostAhead, count); ++lead) {
      hashes.if_ahead[lead - 1] =
          hash_of_range(report, report.has_previous ? -lead : 0, count - lead);
      hashes.if_behind[lead - 1] = hash_of_range(report, report.has_previous ? 0 : lead, count);
    }
    return hashes;
  }

  /// Returns the number of verified calls if the hashes agree with those of an end that is not
  /// ahead.
  std::optional<std::int64_t> match(const EndHashes& other) const {
    const std::int64_t both = std::int64_t{2} * std::min(read, other.read);
    if (read > 0 && of_step == other.of_step) return both;
    for (std::int64_t lead = 1; lead <= kMostAhead; ++lead) {
      if (if_ahead[lead - 1] != 0 && if_ahead[lead - 1] == other.if_behind[lead - 1])
        return std::max<std::int64_t>(0, both - (has_previous != 0 ? lead : 2 * lead));
    }
    return std::nullopt;
  }

  std::string_view bytes() const { return {reinterpret_cast<const char*>(this), sizeof *this}; }
};
static_assert(std::has_unique_object_representations_v<EndHashes>);

struct EndDigest {
  int job_rank = 0;
  std::int64_t of_details = 0;  ///< It tells the rank's details from those of another check.
  EndHashes hashes = {};
};

/// Fetches the details of each rank once.
class FetchedEnds {
 public:
  explicit FetchedEnds(const FetchDetails& fetch) : fetch_(fetch) {}

  /// Returns null, and notes the rank in `judged`, if they have not arrived.
  const EndReport* find(const EndDigest& digest, const LinkEnd& end, JudgedLinks& judged) {
    const auto [place, is_new] = by_rank_.try_emplace(digest.job_rank);
    if (is_new) {
      const std::string_view text = fetch_(digest.job_rank).value_or("");
      if (hash_of_text(text) == digest.of_details)
        place->second = parse_ends(digest.job_rank, text);
    }
    if (place->second.contains(end)) return &place->second.at(end);
    judged.missing.insert(digest.job_rank);
    return nullptr;
  }

 private:
  const FetchDetails& fetch_;
  std::map<int, std::map<LinkEnd, EndReport>> by_rank_;
};

/// The comparison of some sends with the receives that may belong to them.
struct Pairing {
  std::int64_t calls = 0;  ///< the current sends and receives among the pairs
  std::int64_t pairs = 0, errors = 0;
  bool fits = true;  ///< whether all sizes and dtypes agree
  MessageRecord first_error;
  std::map<std::int64_t, bool> is_intact;  ///< by the index of the receive

  /// Compares send i with receive k, if either is in the current step.
  void add(const EndReport& sender, std::int64_t i, const EndReport& receiver, std::int64_t k) {
    const MessageRecord *sent = sender.at(i), *received = receiver.at(k);
    if (sent == nullptr || received == nullptr || (i < 0 && k < 0)) return;
    fits &= sent->elements == received->elements && sent->dtype == received->dtype;
    ++pairs;
    is_intact[k] = sent->digest == received->digest;
    calls += i >= 0 && k >= 0 ? 2 : 1;
    if (sent->digest != received->digest && ++errors == 1) first_error = *sent;
  }

  bool has_difference() const { return !fits || errors > 0; }
  bool agrees() const { return pairs > 0 && !has_difference(); }
  /// Whether this has compared some receive that `other` has found wrong, if there is one.
  bool explains(const Pairing& other) const {
    return other.errors == 0 || std::ranges::any_of(other.is_intact, [&](const auto& each) {
             return !each.second && is_intact.contains(each.first);
           });
  }
};

/// Returns a receive's number less that of its send, if that is known. It is not 0 if messages were
/// in flight when the counting began.
std::optional<std::int64_t> offset_of_numbers(const EndReport& sender, const EndReport& receiver) {
  std::map<std::int64_t, int> votes;
  const auto receives = receiver.distinctive();
  for (const auto& [digest, number] : sender.distinctive()) {
    if (receives.contains(digest)) ++votes[receives.at(digest) - number];
  }
  if (votes.empty() && sender.is_from_start() && receiver.is_from_start()) return 0;
  if (votes.empty()) return std::nullopt;
  return std::ranges::max_element(votes, {}, [](const auto& each) { return each.second; })->first;
}

Pairing pair_by_number(const EndReport& sender, const EndReport& receiver, std::int64_t offset) {
  Pairing pairing;
  const auto receives = receiver.numbered();
  for (const auto& [number, i] : sender.numbered()) {
    const auto found = receives.find(number + offset);
    if (found != receives.end()) pairing.add(sender, i, receiver, found->second);
  }
  return pairing;
}

/// The numbers of two ends differ if one has not counted some calls, such as receives from any
/// rank. So this looks for a shift of up to one step under which the messages do not differ.
std::optional<Pairing> pair_by_content(const EndReport& sender, const EndReport& receiver) {
  const std::int64_t least = -std::ssize(sender.previous), most = std::ssize(receiver.previous);
  for (std::int64_t distance = 0; distance <= std::max(-least, most); ++distance) {
    for (const std::int64_t shift : {distance, -distance}) {
      if (shift < least || shift > most) continue;
      Pairing pairing;
      for (std::int64_t i = least; i < std::ssize(sender.current); ++i) {
        pairing.add(sender, i, receiver, i - shift);
      }
      if (!pairing.has_difference()) return pairing;
    }
  }
  return std::nullopt;
}

/// Whether the program gives no other reason than a fault for messages that differ.
bool should_agree(const EndReport& sender, const EndReport& receiver, std::int64_t offset) {
  if (sender.current.size() != receiver.current.size()) return false;
  return !receiver.has_read_at_use() ||
         pair_by_number(sender.first_check(), receiver.first_check(), offset).agrees();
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
std::int64_t judge_link(const EndReport& sender, const EndReport& receiver,
                        CollectiveOutcome& outcome) {
  const std::optional<std::int64_t> offset = offset_of_numbers(sender, receiver);
  const Pairing pairing = pair_by_number(sender, receiver, offset.value_or(0));
  if (pairing.agrees()) return pairing.calls;
  if (const auto shifted = pair_by_content(sender, receiver)) {
    // If a link repeats its messages, a shift may merely leave out the wrong ones.
    return !offset || shifted->explains(pairing) ? shifted->calls : 0;
  }
  if (!offset || !pairing.fits || pairing.errors == 0) return 0;
  if (!should_agree(sender, receiver, *offset)) return 0;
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

void FirstMessages::add(const MessageRecords& check) {
  if (checks == 2) return;
  ++checks;
  for (const MessagesByEnd* const step : {&check.previous, &check.current}) {
    for (const auto& [end, messages] : *step) {
      for (const MessageRecord& each : messages) {
        by_end[end].emplace_back(each).is_of_first_check = checks == 1 ? 1 : 0;
      }
    }
  }
}

std::string digests_of_messages(std::string_view text) {
  FieldWriter out;
  out << hash_of_text(text);
  for (const auto& [end, report] : parse_ends(0, text)) {
    out << static_cast<std::int64_t>(end.link) << (end.sends ? 1 : 0)
        << EndHashes::of(report).bytes();
  }
  return std::move(out.bytes);
}

JudgedLinks judge_messages(const std::map<int, std::string_view>& digests,
                           const FetchDetails& fetch, CollectiveOutcome& outcome,
                           std::string* lone_ends) {
  struct Link {
    std::vector<EndDigest> senders, receivers;
  };
  std::map<std::int64_t, Link> links;
  std::int64_t read = 0, verified = 0;
  for (const auto& [job_rank, text] : digests) {
    FieldReader in(text);
    const std::int64_t of_details = in.number();
    while (in.has_more()) {
      Link& link = links[in.number()];
      std::vector<EndDigest>& ends = in.number() != 0 ? link.senders : link.receivers;
      ends.push_back({job_rank, of_details});
      in.text().copy(reinterpret_cast<char*>(&ends.back().hashes), sizeof(EndHashes));
      read += ends.back().hashes.read;
    }
  }
  JudgedLinks judged;
  FetchedEnds details(fetch);
  const auto compare = [&](std::uint64_t link, const EndDigest& from, const EndDigest& to) {
    if (const auto calls = to.hashes.match(from.hashes)) return *calls;
    if (const auto calls = from.hashes.match(to.hashes)) return *calls;
    const EndReport* const sender = details.find(from, {link, true}, judged);
    const EndReport* const receiver = details.find(to, {link, false}, judged);
    return sender != nullptr && receiver != nullptr ? judge_link(*sender, *receiver, outcome) : 0;
  };
  std::map<int, FieldWriter> lone;
  for (const auto& [key, link] : links) {
    std::int64_t calls = 0;
    if (link.senders.size() == 1 && link.receivers.size() == 1) {
      calls = compare(key, link.senders.front(), link.receivers.front());
    } else if (lone_ends != nullptr && link.senders.size() + link.receivers.size() == 1) {
      const bool sends = link.receivers.empty();
      const EndDigest& end = (sends ? link.senders : link.receivers).front();
      FieldWriter& out = lone[end.job_rank];
      if (out.bytes.empty()) out << end.of_details;
      out << key << (sends ? 1 : 0) << end.hashes.bytes();
      read -= end.hashes.read;
    }
    verified += calls;
    judged.are_covered &= calls > 0;
  }
  for (const auto& [job_rank, ends] : lone)
    *lone_ends += (FieldWriter() << job_rank << ends.bytes).bytes;
  const std::string name = collective_name(Collective::kSend, false);
  if (verified > 0) outcome.counts.verified[name] += verified;
  if (read > verified) {
    outcome.counts.unverified[name + ": it could not be paired with a call of its peer"] +=
        read - verified;
  }
  return judged;
}

JudgedLinks judge_shared_messages(std::string_view shared, const FetchDetails& fetch,
                                  CollectiveOutcome& outcome) {
  std::string lone_calls, lone_ends;
  for (FieldReader in(shared); in.has_more();) {
    lone_calls += in.text();
    lone_ends += in.text();
  }
  outcome = judge_shared_collectives(lone_calls);
  std::map<int, std::string_view> texts;
  for (FieldReader in(lone_ends); in.has_more();) {
    const auto job_rank = static_cast<int>(in.count());
    texts.emplace(job_rank, in.text());
  }
  return judge_messages(texts, fetch, outcome);
}

}  // namespace byzccl::torch::verify
