// SPDX-License-Identifier: MIT
// An owner and its witness collude.

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "tests/tools/simulator/promises.hpp"

namespace byzccl::test::collusion_test {
namespace {

constexpr int kRanks = 5;
constexpr int kOwner = 1;

/// A witness that doubts a wrong result as it should, but then accuses nobody. Its accusation is a
/// rank's number, and follows its seals.
Fault lenient_witness() {
  const auto strike = [has_sent_seals = false](Culprit& culprit, FaultyTransport& rank,
                                               Letter letter) mutable {
    has_sent_seals = has_sent_seals || letter.bytes.size() == 3 * sizeof(std::uint64_t);
    if (has_sent_seals && letter.bytes.size() == sizeof(std::int32_t)) {
      std::ranges::fill(letter.bytes, std::byte{0xff});
      std::memset(const_cast<void*>(letter.source), 0xff, letter.bytes.size());
    }
    culprit.post(rank, std::move(letter));
  };
  return {.name = "accuses nobody", .of = Fault::Of::kPayload, .strike = strike, .repeats = true};
}

}  // namespace

TEST_CASE("a witness that always doubts cannot keep the drawn auditor from its owner") {
  constexpr int kSeeds = 40;
  int caught = 0;
  for (std::uint64_t seed = 0; seed < kSeeds; ++seed) {
    const Fault lenient = lenient_witness();
    const Scenario scenario{
        .seed = seed,
        .n = kRanks,
        .options = {.integrity = Integrity::kAudited, .audit_rate = 1},
        .calls = {{.rule = "mda(f=2)", .adds = {std::int64_t{kRanks} * 1024}}},
        .villains = {{kOwner, &fault("miscalculates its shard"), {.part = Part::kCombined}},
                     {kOwner + 1, &lenient, {.part = Part::kHeld}}}};
    const Play result = play(scenario);
    CAPTURE(seed, to_text(result));
    const Ending& ending = result.endings.front().front();
    if (ending.kind == Ending::Kind::kDone) continue;
    CHECK(ending.suspects == std::vector{kOwner});
    ++caught;
  }
  // Three of the four possible auditors are honest.
  CHECK(caught > kSeeds / 2);
  CHECK(caught < kSeeds);
}

}  // namespace byzccl::test::collusion_test
