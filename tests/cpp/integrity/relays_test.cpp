// SPDX-License-Identifier: MIT
// Tests integrity="checked" in a ring: neither a relay nor a vector's source can substitute another
// vector, even if it can construct checksum collisions.

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <iterator>
#include <memory>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/checks.hpp"
#include "csrc/integrity/digest.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/faulty_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::relays_test {
namespace {

using test::Bytes;
using test::FaultPlan;
using test::FaultyTransport;
using test::Letter;
using test::Part;
using test::checked::Fate;
using test::checked::kRanks;
using test::checked::Outcome;
using test::checked::reduce_over;

/// Adding these to the bits of every other element of a vector of ones leaves its checksum
/// unchanged if the seed is 0, the public seed of step 0. Lattice reduction finds such numbers
/// quickly.
constexpr std::int32_t kChanges[] = {-428146, 338783,  837167, -506848, 907190,
                                     -585304, -431606, 39658,  -198626, 20002};

/// The first float32 elements of a vector: ones, or the colliding values if `changed`.
Bytes ones(bool changed) {
  std::vector<std::int32_t> bits(2 * std::size(kChanges), 0x3f800000);
  for (std::size_t i = 0; changed && i < std::size(kChanges); ++i) bits[2 * i] += kChanges[i];
  const auto* const begin = reinterpret_cast<const std::byte*>(bits.data());
  return {begin, begin + bits.size() * sizeof(std::int32_t)};
}

Bytes beginning_with(const Bytes& start, Bytes x) {
  std::copy(start.begin(), start.end(), x.begin());
  return x;
}

struct Ring {
  std::string rule = "mean";
  int parts = 1;
  bool secrets_are_zero = false;
};

/// Runs a ring in which each rank follows plan_of(rank). Rank 0's vector begins with ones.
template <class PlanOf>
Outcome reduce_in_ring(const PlanOf& plan_of, const Ring& ring = {}) {
  const auto wrap = [&](int rank, std::shared_ptr<Transport> end, Bytes& x) {
    dynamic_cast<test::Simulation&>(Scheduler::current()).secrets_are_zero = ring.secrets_are_zero;
    if (rank == 0) std::ranges::copy(ones(false), x.begin());
    return std::make_shared<FaultyTransport>(std::move(end), plan_of(rank));
  };
  return reduce_over(wrap, Algorithm::kRing, ring.rule, Integrity::kChecked, 1,
                     {.parts = ring.parts});
}

/// Replaces the ones at the start of a message with the colliding values.
void swap_ones(Letter& letter) {
  const Bytes start = ones(false);
  if (letter.bytes.size() >= start.size() &&
      std::equal(start.begin(), start.end(), letter.bytes.begin())) {
    letter.bytes = beginning_with(ones(true), letter.bytes);
  }
}

}  // namespace

TEST_CASE("a relay that knows two vectors with the same digest cannot pass one for the other") {
  const Bytes truth = beginning_with(ones(false), test::checked::vector_of(0));
  const Bytes lie = beginning_with(ones(true), truth);
  const integrity::Digester digest(0);
  REQUIRE(digest(0, truth.data(), truth.size()) == digest(0, lie.data(), lie.size()));

  const auto forge = [](FaultyTransport& rank, Letter letter) {
    if (letter.part() == Part::kRelayed) swap_ones(letter);
    rank.post(std::move(letter));
  };
  const Bytes right = reduce_in_ring([](int) { return FaultPlan{}; }).fates.front().x;
  const Outcome outcome = reduce_in_ring(
      [&](int rank) { return rank == 1 ? FaultPlan{.strike = forge} : FaultPlan{}; });
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.x == right);
  }
  CHECK(outcome.warnings ==
        std::set<std::string>{
            "the link from rank 1 to rank 2 has altered a message; rank 0 sends it again"});
}

TEST_CASE("a relay that waits hears no seed before it has passed everything on") {
  const int relay = GENERATE(range(0, kRanks));
  std::set<std::uint64_t> seeds;
  int passed_on_since = 0;  // messages relayed after the first seed was revealed
  const auto plan_of = [&](int rank) {
    return FaultPlan{.strike = [&, rank](FaultyTransport& from, Letter letter) {
      if (letter.part() == Part::kRelayed) {
        if (rank == relay) pause_for(std::chrono::milliseconds(10));
        passed_on_since += seeds.empty() ? 0 : 1;
      }
      if (collective::SeededDigest told;
          letter.part() == Part::kDigest && letter.bytes.size() == sizeof told) {
        std::memcpy(static_cast<void*>(&told), letter.bytes.data(), sizeof told);
        seeds.insert(told.seed);
      }
      from.post(std::move(letter));
    }};
  };
  for (const Fate& fate : reduce_in_ring(plan_of).fates) CHECK(fate.message.empty());
  CHECK(passed_on_since == 0);
  CHECK(seeds.size() == kRanks);
}

TEST_CASE("a rank that sends one other a second vector with the same digest is named with it") {
  const std::string rule = GENERATE("median", "geometric_median");
  const int parts = GENERATE(1, 2);
  const int deceived = parts * GENERATE(range(1, kRanks));
  bool asks_again = false;
  const auto deceive = [&](FaultyTransport& rank, Letter letter) {
    if (letter.peer == deceived && letter.part() == Part::kOwn && asks_again) swap_ones(letter);
    if (letter.peer == deceived && letter.part() == Part::kDigest &&
        letter.bytes.size() == sizeof(collective::SeededDigest) &&
        !std::exchange(asks_again, true)) {
      letter.bytes.front() ^= std::byte{1};
    }
    rank.post(std::move(letter));
  };
  const Outcome outcome = reduce_in_ring(
      [&](int rank) { return rank == 0 ? FaultPlan{.strike = deceive} : FaultPlan{}; },
      {.rule = rule, .parts = parts, .secrets_are_zero = true});
  for (const Fate& fate : outcome.fates) {
    CAPTURE(rule, parts, fate.message);
    CHECK(fate.message.starts_with("the vector of rank 0 is not the same on all ranks"));
    CHECK(fate.suspects == std::vector<int>{0, deceived});
  }
}

TEST_CASE("where nobody asks again, nobody spends time on SHA-256 of vectors") {
  constexpr std::size_t kHashes = kRanks * sizeof(integrity::Digest);
  std::vector<Bytes> hashes;  // in each rank's row, they lie between the broadcasts and the result
  const auto listen = [&](FaultyTransport& rank, Letter letter) {
    if (letter.part() == Part::kHeld && letter.bytes.size() > 2 * kHashes) {
      hashes.emplace_back(letter.bytes.begin() + kHashes, letter.bytes.begin() + 2 * kHashes);
    }
    rank.post(std::move(letter));
  };
  reduce_in_ring([&](int) { return FaultPlan{.strike = listen}; });
  CHECK(hashes == std::vector<Bytes>(kRanks * (kRanks - 1), Bytes(kHashes)));
}

TEST_CASE("a rank that tells one other alone that it has asked again is named with it") {
  constexpr int kLiar = 3;
  constexpr int kDeceived = 1;
  // The receipt for the first attempt at kDeceived's first message. That rank's nonce is 0.
  const auto receipt = [](std::uint64_t says) {
    const std::uint64_t words[] = {1, says};
    const integrity::Digest digest = integrity::Digester(0)(kDeceived, words, sizeof words);
    const auto bytes = std::as_bytes(std::span(digest.lanes));
    return Bytes(bytes.begin(), bytes.end());
  };
  const Bytes fits = receipt(1);
  const Bytes fits_and_objects = receipt(2);
  const auto object = [&](FaultyTransport& rank, Letter letter) {
    if (letter.bytes == fits) letter.bytes = fits_and_objects;
    rank.post(std::move(letter));
  };
  const Outcome outcome = reduce_in_ring(
      [&](int rank) { return rank == kLiar ? FaultPlan{.strike = object} : FaultPlan{}; },
      {.secrets_are_zero = true});
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.suspects == std::vector<int>{kDeceived, kLiar});
  }
}

}  // namespace byzccl::relays_test
