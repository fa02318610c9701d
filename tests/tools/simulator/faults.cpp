// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/faults.hpp"

#include <algorithm>
#include <cstring>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/faults/fault_report.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/faults/verdict.hpp"

namespace byzccl::test {
namespace {

// Implements the faults: false accusations in echoes and on the store, and faults of messages.

using collective::Answer;
using collective::fault_report_key;
using collective::FaultReport;
using collective::Header;
using collective::Presence;
using collective::presence_key;
using Kind = FaultReport::Kind;
using Of = Fault::Of;

// The keys that the ranks of a group write to their store.
constexpr const char* kVerdictKey = "byzccl/verdict";
constexpr const char* kAlarmKey = "byzccl/alarm";

/// Claims that another rank made a different call, and sends a matching account.
void slander_by_echo(Culprit& culprit, FaultyTransport& rank, Letter echo) {
  const int victim = culprit.victim(rank, echo.peer);
  const Letter* const told = culprit.earlier({.peer = echo.peer, .channel = Channel::kHeaders});
  Letter account{.peer = echo.peer, .channel = Channel::kAccounts};
  for (int about = 0; about < rank.size(); ++about) {
    Header header;
    std::memcpy(&header, told->bytes.data(), sizeof header);
    header.rank = about;
    if (about == victim) collective::write_text(header.rule, "phocas(f=1)");
    const auto* const begin = reinterpret_cast<const std::byte*>(&header);
    account.bytes.insert(account.bytes.end(), begin, begin + sizeof header);
  }
  echo.bytes[static_cast<std::size_t>(victim)] = std::byte{1};
  culprit.post(rank, std::move(echo));
  culprit.post(rank, std::move(account));
}

void write(FaultyTransport& rank, int as, const FaultReport& report) {
  rank.store().put(fault_report_key(as), to_text(report));
  rank.store().put(kAlarmKey, "!");
}

/// Writes a fault report of type `kind` that accuses an innocent rank.
template <Kind kind>
void slander(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  write(rank, rank.rank(), {kind, {culprit.victim(rank, letter.peer)}, "noise", false});
  culprit.post(rank, std::move(letter));
}

/// Claims that two other ranks contradict each other, and dies.
void say_they_differ(Culprit&, FaultyTransport& rank, Letter) {
  std::vector<int> pair;
  for (int peer = 0; peer < rank.size(); ++peer) {
    if (peer != rank.rank() && pair.size() < 2) pair.push_back(peer);
  }
  if (pair.size() == 2) {
    write(rank, rank.rank(), {Kind::kContradicted, pair, "rank 0 says a, rank 1 b", false});
  }
  rank.die();
}

template <Kind kind>
void slander_and_die(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  write(rank, rank.rank(), {kind, {culprit.victim(rank, letter.peer)}, "noise", false});
  rank.die();
}

/// Writes a false verdict and a fault report of a random kind to support it, and dies.
void judge_falsely(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  const int victim = culprit.victim(rank, letter.peer);
  const Kind kind = static_cast<Kind>(culprit.draw(3));
  write(rank, rank.rank(), {kind, {victim}, "noise", false});
  rank.store().put_first(kVerdictKey, to_text(collective::Verdict{{victim}, "it is bad"}));
  rank.die();
}

/// Plants a verdict against the right neighbour and delays it, so that others miss it. No rank has
/// failed, so the neighbour has no reason to answer.
void delay_after_verdict(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  const int victim = (rank.rank() + 1) % rank.size();
  rank.store().put_first(kVerdictKey, to_text(collective::Verdict{{victim}, "it is bad"}));
  pause_for(culprit.limit() * 4 / 10);
  culprit.post(rank, std::move(letter));
}

/// Delays the right neighbour, and dies as soon as another rank fails. The neighbour then fails
/// before it can answer that it is waiting.
void delay_and_die(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  for (int look = 0; look < 40; ++look) {
    if (rank.store().get(kAlarmKey)) {
      const Answer waits{Presence::kWaits, (rank.rank() + 1) % rank.size()};
      rank.store().put(presence_key(rank.rank()), to_text(waits));
      return rank.die();
    }
    pause_for(culprit.limit() / 100);
  }
  culprit.post(rank, std::move(letter));
}

void forge(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  const int victim = culprit.victim(rank, letter.peer);
  write(rank, victim, {Kind::kGaveUp, {victim}, "out of memory", false});
  rank.die();
}

void scribble(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  for (const std::string& key : {fault_report_key(rank.rank()), presence_key(rank.rank())}) {
    std::string noise(std::size_t{1} << culprit.draw(20), '\0');
    for (char& c : noise) c = static_cast<char>(culprit.draw(256));
    rank.store().put(key, noise);
  }
  rank.store().put(kAlarmKey, "");
  culprit.post(rank, std::move(letter));
}

void spoil_verdict(Culprit&, FaultyTransport& rank, Letter) {
  rank.store().put_first(kVerdictKey, "noise");
  rank.die();
}

void pretend_to_wait(Culprit&, FaultyTransport& rank, Letter) {
  rank.store().put(presence_key(rank.rank()), to_text(Answer{Presence::kWaits}));
}

std::vector<Fault> slanders() {
  return {
      {"slanders by an echo", Of::kEchoes, slander_by_echo},
      {"says that another lied", Of::kStore, slander<Kind::kLied>},
      {"says that another is late", Of::kStore, slander<Kind::kTimedOut>},
      {"says that another lied, and dies", Of::kStore, slander_and_die<Kind::kLied>},
      {"says that another is late, and dies", Of::kStore, slander_and_die<Kind::kTimedOut>},
      {"says that another is gone, and dies", Of::kStore, slander_and_die<Kind::kGone>},
      {"says that others differ, and dies", Of::kStore, say_they_differ},
      {"judges falsely, and dies", Of::kStore, judge_falsely},
      {"scribbles on the store", Of::kStore, scribble},
      {"spoils the verdict, and dies", Of::kStore, spoil_verdict},
      {.name = "judges falsely, and is always late",
       .of = Of::kStore,
       .strike = delay_after_verdict,
       .repeats = true,
       .delays = true},
      {.name = "is always late, and dies as if it waited",
       .of = Of::kStore,
       .strike = delay_and_die,
       .repeats = true,
       .delays = true},
      {"pretends to wait", Of::kStore, pretend_to_wait, true, true},
      {.name = "forges that another gave up, and dies",
       .of = Of::kStore,
       .strike = forge,
       .forges = true},
  };
}

using collective::Header;
using Of = Fault::Of;

std::byte random_byte(Culprit& culprit) { return static_cast<std::byte>(culprit.draw(256)); }

/// Changes the message, and sends it.
template <void (*alter)(Culprit& culprit, Letter& letter)>
void altered(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  alter(culprit, letter);
  culprit.post(rank, std::move(letter));
}

void flip_bit(Culprit& culprit, Letter& letter) {
  const int bit = culprit.draw(static_cast<int>(8 * letter.bytes.size()));
  letter.bytes[static_cast<std::size_t>(bit / 8)] ^= std::byte{1} << bit % 8;
}

void fill_with_noise(Culprit& culprit, Letter& letter) {
  for (std::byte& byte : letter.bytes) byte = random_byte(culprit);
}

void fill_with_zeros(Culprit&, Letter& letter) {
  std::fill(letter.bytes.begin(), letter.bytes.end(), std::byte{0});
}

/// Also changes the rank's own memory, so all ranks get the same bytes and the checksums match.
/// Sealed sums get their matching seal when they are sent again, so that is left alone.
void miscalculate(Culprit& culprit, Letter& letter) {
  const auto before_seal = std::ssize(letter.bytes) - std::ptrdiff_t{sizeof(integrity::Digest)};
  if (letter.part() == Part::kSums && before_seal > 0 &&
      std::count(letter.bytes.begin(), letter.bytes.begin() + before_seal, std::byte{0}) ==
          before_seal) {
    return;
  }
  fill_with_zeros(culprit, letter);
  std::memset(const_cast<void*>(letter.source), 0, letter.bytes.size());
}

/// Changes the bytes of the elements [first, first + count) of a payload message.
void change_elements(Letter& letter, std::size_t first, std::size_t count,
                     const std::function<void(std::byte* element, std::size_t size)>& change) {
  const std::size_t size = size_of(letter.tag.dtype);
  for (std::size_t at = first; at < first + count && (at + 1) * size <= letter.bytes.size(); ++at) {
    change(&letter.bytes[at * size], size);
  }
}

/// Flips the same bit in all 32 lanes of a warp, as a fault in a GPU's datapath does.
void flip_in_warp(Culprit& culprit, Letter& letter) {
  const std::size_t warps = letter.bytes.size() / size_of(letter.tag.dtype) / 32 + 1;
  const std::size_t warp = static_cast<std::size_t>(culprit.draw(static_cast<int>(warps)));
  const int bit = culprit.draw(static_cast<int>(8 * size_of(letter.tag.dtype)));
  change_elements(letter, 32 * warp, 32, [&](std::byte* element, std::size_t) {
    element[bit / 8] ^= std::byte{1} << bit % 8;
  });
}

void negate(Culprit&, Letter& letter) {
  change_elements(letter, 0, letter.bytes.size(), [](std::byte* element, std::size_t size) {
    element[size - 1] ^= std::byte{0x80};
  });
}

/// Sets all bits, which is a NaN in every dtype.
void make_nan(Culprit&, Letter& letter) {
  std::fill(letter.bytes.begin(), letter.bytes.end(), std::byte{0xff});
}

/// Makes a well-formed header with one false claim about its sender.
void lie_in_header(Culprit& culprit, Letter& letter) {
  Header header;
  std::memcpy(&header, letter.bytes.data(), sizeof header);
  switch (culprit.draw(header.layout != 0 ? 13 : 11)) {
    case 0:
      collective::write_text(header.rule, "phocas(f=1)");
      break;
    case 1:
      header.count = INT64_MAX;
      break;
    case 2:
      header.count /= 2;
      break;
    case 3:
      header.step += 1;
      break;
    case 4:
      header.step = collective::kMaxStep;
      break;
    case 5:
      header.last ^= 1;
      break;
    case 6:
      header.refused = 1;
      collective::write_text(header.reason, "no memory");
      break;
    case 7:
      header.version += 1;
      break;
    case 8:
      header.chunk_bytes = 1;
      break;
    case 9:
      header.size = INT32_MAX;
      break;
    case 11:
      header.layout = 0;
      break;
    case 12:
      header.layout += 2;
      break;
    default:
      collective::write_text(header.kind, "abacus");
      break;
  }
  std::memcpy(letter.bytes.data(), &header, sizeof header);
}

void lose(Culprit&, FaultyTransport&, Letter) {}

void stop(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  rank.freeze();
  culprit.post(rank, std::move(letter));
}

void die(Culprit&, FaultyTransport& rank, Letter) { rank.die(); }

/// @param tenths  the delay in tenths of the timeout
template <int tenths>
void delay(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  pause_for(culprit.limit() * tenths / 10);
  culprit.post(rank, std::move(letter));
}

template <int times>
void repeat(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  for (int i = 0; i < times; ++i) culprit.post(rank, letter);
}

void swap(Culprit& culprit, FaultyTransport&, Letter letter) {
  culprit.hold_back(std::move(letter));
}

/// Replays a message of the previous call, or of this one. The first of its kind is sent unchanged.
void replay(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  const Letter* const old = culprit.counterpart(letter);
  culprit.post(rank, old == nullptr ? std::move(letter) : *old);
}

void misdirect(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  letter.peer = culprit.victim(rank, letter.peer);
  culprit.post(rank, std::move(letter));
}

void cut_short(Culprit&, Letter& letter) { letter.bytes.resize(letter.bytes.size() / 2); }
void lengthen(Culprit&, Letter& letter) { letter.bytes.resize(letter.bytes.size() + 1); }
void inflate(Culprit&, Letter& letter) { letter.bytes.resize(std::size_t{1} << 20); }

std::vector<Fault> message_faults() {
  return {
      {"loses a message", Of::kDelivery, lose},
      {"loses all of a kind", Of::kDelivery, lose, true},
      {"falls silent", Of::kDelivery, lose, true, true},
      {"stops", Of::kTime, stop},
      {"dies", Of::kDelivery, die},
      {"is late", Of::kTime, delay<5>},
      {"is too late", Of::kTime, delay<15>},
      {.name = "is always late",
       .of = Of::kTime,
       .strike = delay<4>,
       .repeats = true,
       .delays = true},
      {"sends twice", Of::kDelivery, repeat<2>},
      {"floods", Of::kDelivery, repeat<100>},
      {"swaps messages", Of::kDelivery, swap},
      {"replays", Of::kDelivery, replay},
      {"misdirects", Of::kDelivery, misdirect},
      {"sends half of it", Of::kBytes, altered<cut_short>},
      {"sends a byte more", Of::kBytes, altered<lengthen>},
      {"sends a megabyte", Of::kBytes, altered<inflate>},
      {"flips a bit", Of::kBytes, altered<flip_bit>},
      {"sends noise", Of::kBytes, altered<fill_with_noise>},
      {"sends noise always", Of::kBytes, altered<fill_with_noise>, true},
      {"sends zeros", Of::kBytes, altered<fill_with_zeros>},
      {"flips a bit of a warp", Of::kVectors, altered<flip_in_warp>},
      {"negates", Of::kVectors, altered<negate>, true},
      {"sends NaN", Of::kVectors, altered<make_nan>, true},
      {.name = "flips a bit, and its digest fits",
       .of = Of::kPayload,
       .strike = altered<flip_bit>,
       .fits = true},
      {.name = "flips bits, and its digests fit",
       .of = Of::kPayload,
       .strike = altered<flip_bit>,
       .repeats = true,
       .fits = true},
      {.name = "sends zeros, and their digests fit",
       .of = Of::kPayload,
       .strike = altered<fill_with_zeros>,
       .repeats = true,
       .fits = true},
      {"miscalculates its shard", Of::kWork, altered<miscalculate>, true},
      {"lies in a header", Of::kHeaders, altered<lie_in_header>},
      {"lies in all headers", Of::kHeaders, altered<lie_in_header>, true},
  };
}

}  // namespace

bool Fault::can_strike(Part part) const {
  switch (of) {
    case Of::kVectors:
      return part == Part::kOwn || part == Part::kRelayed || part == Part::kCombined;
    case Of::kPayload:
      return part >= Part::kOwn;
    case Of::kWork:
      return part == Part::kSums || part == Part::kCombined;
    case Of::kHeaders:
      return part == Part::kHeader;
    case Of::kEchoes:
      return part == Part::kEcho;
    default:
      return true;
  }
}

std::span<const Fault> all_faults() {
  static const std::vector<Fault> all = [] {
    std::vector<Fault> faults = message_faults();
    const std::vector<Fault> more = slanders();
    faults.insert(faults.end(), more.begin(), more.end());
    return faults;
  }();
  return all;
}

const Fault& fault(std::string_view name) {
  const std::span<const Fault> all = all_faults();
  const auto found =
      std::find_if(all.begin(), all.end(), [&](const Fault& known) { return known.name == name; });
  expect(found != all.end(), concat("no fault is called ", name));
  return *found;
}

}  // namespace byzccl::test
