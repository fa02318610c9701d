// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/slanders.hpp"

#include <cstring>
#include <string>
#include <utility>

#include "csrc/collective/header.hpp"
#include "csrc/faults/fault_report.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/faults/verdict.hpp"

namespace byzccl::test {
namespace {

using collective::Answer;
using collective::fault_report_key;
using collective::FaultReport;
using collective::Header;
using collective::Presence;
using collective::presence_key;
using Kind = FaultReport::Kind;
using Of = Fault::Of;

// The keys that the ranks of a group write on their store.
constexpr const char* kVerdictKey = "byzccl/verdict";
constexpr const char* kAlarmKey = "byzccl/alarm";

/// Says that another rank has called otherwise, with an account that goes with it.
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

/// Says on the store that `kind` happened with a rank that did nothing.
template <Kind kind>
void slander(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  write(rank, rank.rank(), {kind, {culprit.victim(rank, letter.peer)}, "noise", false});
  culprit.post(rank, std::move(letter));
}

/// A rank sees that two others contradict each other, or so it says.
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

/// With a reason, true or not.
void judge_falsely(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  const int victim = culprit.victim(rank, letter.peer);
  const Kind kind = static_cast<Kind>(culprit.draw(3));
  write(rank, rank.rank(), {kind, {victim}, "noise", false});
  rank.store().put_first(kVerdictKey, to_text(collective::Verdict{{victim}, "it is bad"}));
  rank.die();
}

/// Its right neighbour falls behind, so that others miss it. Nobody has failed, so that one has no
/// reason to answer.
void delay_after_verdict(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  const int victim = (rank.rank() + 1) % rank.size();
  rank.store().put_first(kVerdictKey, to_text(collective::Verdict{{victim}, "it is bad"}));
  pause_for(culprit.limit() * 4 / 10);
  culprit.post(rank, std::move(letter));
}

/// The same neighbour fails as soon as another one misses it: before it can answer that it waits.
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

}  // namespace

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

}  // namespace byzccl::test
