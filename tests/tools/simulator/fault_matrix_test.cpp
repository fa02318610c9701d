// SPDX-License-Identifier: MIT
// Injects every fault into every kind of message of a collective. Honest ranks must get the right
// result, or an error that identifies the bad rank. Faults that cannot be detected yet are in the
// list of weaknesses in promises.cpp.
//
// Each fault is applied to two messages of each kind, which differ between groups. BYZCCL_STRIKES
// sets another number. `make battery` tests all messages, and also groups of 8 ranks.

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <map>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/tools/simulator/promises.hpp"

namespace byzccl::test::fault_matrix_test {
namespace {

using std::chrono::milliseconds;

constexpr int kBad = 1;
constexpr int kCalls = 2;

struct Group {
  Algorithm algorithm = Algorithm::kSharded;
  Integrity integrity = Integrity::kNone;
  int n = 3;
  int parts = 1;
  bool adds_up = false;  ///< an all_reduce whose result is a weighted sum
  bool is_step = false;  ///< a step of DDP against attackers
};

/// Two calls that send the targeted kind of message, if such a group sends it at all.
Scenario scenario_for(const Group& group, const Fault& fault, const Aim& aim) {
  // Only all_reduce sends results to all ranks and accepts vectors in parts.
  const bool whole = aim.part == Part::kCombined || group.parts > 1 || group.adds_up;
  Call call{.of = whole ? Call::Of::kAllReduce : Call::Of::kReduceScatter,
            .rule = group.adds_up ? "mda(f=0)" : "nnm(f=0)+median",
            .adds = {group.n * 1024L}};
  if (group.is_step) {
    call.rule = "arc+nnm+geometric_median(f=1)";
    call.adds.push_back(300);
    call.has_layout = call.has_history = true;
  }
  Scenario scenario;
  scenario.n = group.n;
  scenario.options.algorithm = group.algorithm;
  scenario.options.fused = Fused::kNever;
  scenario.options.integrity = group.integrity;
  scenario.options.audit_rate = group.is_step ? 0 : 1;
  scenario.options.timeout = milliseconds(1000);
  scenario.options.parts = group.parts;
  // Split a transfer into three messages. A ring sends whole vectors; otherwise each owner gets a
  // shard.
  const int ranks = group.algorithm == Algorithm::kRing ? group.n : 1;
  scenario.options.chunk_bytes = std::size_t{1500} * static_cast<std::size_t>(ranks);
  scenario.calls.assign(kCalls, call);
  scenario.villains = {{.rank = kBad, .fault = &fault, .aim = aim}};
  // Accounts are sent only if the ranks' calls differ.
  if (aim.part == Part::kAccount) {
    scenario.villains.front().whim = &all_whims().front();
    scenario.villains.front().whim_step = aim.step;
  }
  return scenario;
}

/// Targets each message of one kind that the bad rank sends, both to all peers at once and to each
/// peer alone.
std::vector<Aim> aims_at(const Group& group, Part part) {
  std::map<int, int> messages;  // in one call, by peer
  const Fault count{.name = "sends all as it should",
                    .of = Fault::Of::kDelivery,
                    .strike =
                        [&](Culprit& culprit, FaultyTransport& rank, Letter letter) {
                          ++messages[letter.peer];
                          culprit.post(rank, std::move(letter));
                        },
                    .repeats = true};
  Scenario scenario = scenario_for(group, count, {.part = part});
  scenario.calls.resize(1);
  play(scenario);
  std::vector<Aim> aims;
  for (int step = 0; step < kCalls; ++step) {
    int most = 0;
    for (const auto& [peer, sent] : messages) {
      most = std::max(most, sent);
      for (int spared = 0; spared < sent && group.n > 2; ++spared) {
        aims.push_back({.step = step, .part = part, .spared = spared, .peers = 1u << peer});
      }
    }
    for (int spared = 0; spared < most; ++spared) {
      aims.push_back({.step = step, .part = part, .spared = spared});
    }
  }
  return aims;
}

bool says(const Ending& ending, const std::string& words) {
  return ending.message.find(words) != std::string::npos;
}

/// Runs the scenario, and checks all guarantees.
Play check(const Scenario& scenario) {
  Play result = play(scenario);
  CAPTURE(to_text(scenario), to_text(result));
  const std::vector<Breach> breaches = breaches_of(scenario, result);
  for (const Breach& breach : breaches) {
    CAPTURE(name(breach.promise), breach.how);
    CHECK(breach.known != nullptr);
  }
  if (!breaches.empty()) return result;
  // An error must blame the bad rank, or a rank that has exited after its last call and so cannot
  // answer.
  const auto may_be_named = [&](int rank) {
    return rank == kBad ||
           result.endings[static_cast<std::size_t>(rank)].back().kind != Ending::Kind::kLost;
  };
  for (int rank = 0; rank < scenario.n; ++rank) {
    for (const Ending& ending : result.endings[static_cast<std::size_t>(rank)]) {
      if (rank == kBad || ending.kind != Ending::Kind::kLost) continue;
      if (std::any_of(ending.suspects.begin(), ending.suspects.end(), may_be_named)) continue;
      // The exceptions are a wait-for cycle that is too long to blame, and a rank that was late or
      // wrote a false report and then waits.
      CHECK(says(ending, concat("rank ", kBad)));
      if (scenario.villains.front().fault->shows()) CHECK(says(ending, "has vanished"));
    }
  }
  return result;
}

bool has_struck(const Play& play) { return play.culprits[kBad]->struck(); }

constexpr std::size_t kFewStrikes = 2;

std::size_t strikes() {
  const char* const set = std::getenv("BYZCCL_STRIKES");
  return set != nullptr ? std::strtoul(set, nullptr, 10) : kSampled ? 1 : kFewStrikes;
}

using Struck = std::set<std::pair<std::string_view, Part>>;

void strike(const Group& group, Struck& struck) {
  static std::size_t next = 0;
  for (int index = 0; index < kParts; ++index) {
    const Part part = static_cast<Part>(index);
    const std::vector<Aim> aims = aims_at(group, part);
    for (const Fault& fault : all_faults()) {
      if (!fault.can_strike(part)) continue;
      // If the only two ranks accuse each other, it is unknown which one is malicious.
      if (group.n == 2 && fault.of == Fault::Of::kStore) continue;
      for (std::size_t i = 0; i < std::min(strikes(), aims.size()); ++i) {
        const Aim& aim = aims[next++ % aims.size()];
        if (has_struck(check(scenario_for(group, fault, aim)))) struck.emplace(fault.name, part);
      }
    }
  }
}

/// Among honest ranks, echoes and counts are zero in every call, and only one account is sent.
bool sends_the_same(const Fault& fault, Part part) {
  const bool zeros = part == Part::kEcho || part == Part::kCount;
  if (fault.name == "replays") return zeros || part == Part::kAccount;
  return zeros && fault.name.starts_with("sends zeros");
}

TEST_CASE("every fault in every message gives the right result, or an error that leads to it") {
  Struck struck;
  for (const int n : {2, 3, 4, 8}) {
    if (kInstrumented && n != 3) continue;
    if (strikes() <= kFewStrikes && n == 8) continue;
    for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
      for (const Integrity integrity : {Integrity::kNone, Integrity::kAudited}) {
        strike({algorithm, integrity, n}, struck);
      }
    }
  }
  if (kInstrumented) return;  // too few groups to cover every fault
  for (const Fault& fault : all_faults()) {
    for (int index = 0; index < kParts; ++index) {
      const Part part = static_cast<Part>(index);
      CAPTURE(fault.name, name(part));
      const bool can_strike = fault.can_strike(part) && !sends_the_same(fault, part);
      CHECK(struck.contains({fault.name, part}) == can_strike);
    }
  }
}

// Only these calls compare their results and have witnesses. A ring has no audits.
TEST_CASE("the same holds for an all_reduce that adds vectors up") {
  Struck struck;
  for (const int n : {2, 3, 4, 8}) {
    if (strikes() <= kFewStrikes && n != 3) continue;
    strike({Algorithm::kRing, Integrity::kChecked, n, 1, true}, struck);
    for (const Integrity integrity : {Integrity::kChecked, Integrity::kAudited}) {
      strike({Algorithm::kSharded, integrity, n, 1, true}, struck);
    }
  }
  CHECK_FALSE(struck.empty());
}

constexpr Group kStep{Algorithm::kSharded, Integrity::kAudited, 4, 1, true, true};

TEST_CASE("the same holds for a step against attackers") {
  Struck struck;
  strike(kStep, struck);
  CHECK_FALSE(struck.empty());
}

// Random bits seldom hit the flags that decide whether a rank repeats, audits or refuses.
TEST_CASE("no false flag under a matching seal makes honest ranks blame each other") {
  // A receipt's flags follow its number, and those of a row precede its seal.
  const auto [part, at] = GENERATE(table<Part, int>({{Part::kDigest, 8},
                                                     {Part::kDigest, 10},
                                                     {Part::kDigest, 12},
                                                     {Part::kDigest, 16},
                                                     {Part::kDigest, 20},
                                                     {Part::kSums, -24},
                                                     {Part::kSums, -20},
                                                     {Part::kHeld, -24}}));
  const auto flip = [at = at](Culprit& culprit, FaultyTransport& rank, Letter letter) {
    Bytes& bytes = letter.bytes;
    if (bytes.size() > 32) *((at < 0 ? bytes.end() : bytes.begin()) + at) ^= std::byte{1};
    culprit.post(rank, std::move(letter));
  };
  const Fault lie{.name = "flips a flag", .of = Fault::Of::kPayload, .strike = flip, .fits = true};
  int lies = 0;
  for (const Aim& aim : aims_at(kStep, part)) {
    if (aim.step == 0 && has_struck(check(scenario_for(kStep, lie, aim)))) ++lies;
  }
  CHECK(lies >= 4);
}

TEST_CASE("the same holds where vectors lie in parts") {
  Struck struck;
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    strike({algorithm, Integrity::kAudited, 6, 2}, struck);
  }
  CHECK_FALSE(struck.empty());
}

// When ranks time out together, the last one may know something that the others do not.
TEST_CASE("in every schedule an error leads to the rank that misdirects a header") {
  for (std::uint64_t seed = 0; seed < 300; seed += stride(3)) {
    Scenario scenario = scenario_for({.n = 4}, fault("misdirects"), {.part = Part::kHeader});
    scenario.seed = seed;
    CHECK(has_struck(check(scenario)));
  }
}

/// Runs two calls with integrity="checked". In the second, a rank replays its vector from the first
/// call, together with its checksum.
Play play_with_replay(Algorithm algorithm, Call::How second_call) {
  std::set<int> told;  // the peers that have received the checksum
  Fault fault = test::fault("replays");
  fault.repeats = fault.lasts = true;
  fault.strike = [&told, replay = fault.strike](Culprit& culprit, FaultyTransport& rank,
                                                Letter letter) {
    const Part part = letter.part();
    const bool is_old =
        part == Part::kOwn || (part == Part::kDigest && told.insert(letter.peer).second);
    is_old ? replay(culprit, rank, std::move(letter)) : culprit.post(rank, std::move(letter));
  };
  Scenario scenario =
      scenario_for({algorithm, Integrity::kChecked}, fault, {.step = 1, .part = Part::kOwn});
  scenario.calls[1].how = second_call;
  Play result = play(scenario);
  CHECK(has_struck(result));
  return result;
}

TEST_CASE("a rank that replays its vector of another call, or to a new communicator, is named") {
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    for (const Call::How second_call : {Call::How::kAsPlanned, Call::How::kAfterRestart}) {
      const Play result = play_with_replay(algorithm, second_call);
      CAPTURE(to_text(result));
      for (const std::size_t rank : {0, 2}) {
        const Ending& ending = result.endings[rank][1];
        CHECK(ending.kind == Ending::Kind::kLost);
        CHECK(std::count(ending.suspects.begin(), ending.suspects.end(), kBad) == 1);
      }
    }
  }
}

TEST_CASE("a seed plays alike each time") {
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    const Scenario scenario = scenario_of(seed);
    CHECK(to_text(play(scenario)) == to_text(play(scenario)));
  }
}

TEST_CASE("the same faults strike on the real clock") {
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    // None of these makes ranks wait for the timeout, which must be long on a busy machine.
    for (const char* const name : {"dies", "sends half of it", "flips a bit", "sends twice"}) {
      Scenario scenario = scenario_for({algorithm}, fault(name), {.part = Part::kOwn});
      scenario.virtual_time = false;
      scenario.options.timeout = std::chrono::seconds(20);
      CHECK(has_struck(check(scenario)));
    }
  }
}

}  // namespace
}  // namespace byzccl::test::fault_matrix_test
