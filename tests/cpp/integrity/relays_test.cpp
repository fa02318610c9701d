// SPDX-License-Identifier: MIT
// Tests integrity="checked" in a ring: neither a relay nor a vector's source can substitute another
// vector, even if it can construct checksum collisions.

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/checks/checks.hpp"
#include "csrc/integrity/digest.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/simulation.hpp"

namespace byzccl::relays_test {
namespace {

using test::Bytes;
using test::Message;
using test::Script;
using namespace test::checked;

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

/// Runs a ring in which the ranks follow their scripts. Rank 0's vector begins with ones.
Outcome reduce_in_ring(const Scripts& scripts, const Ring& ring = {}) {
  const auto prepare = [&](int rank, Bytes& x) {
    dynamic_cast<test::Simulation&>(Scheduler::current()).secrets_are_zero = ring.secrets_are_zero;
    if (rank == 0) std::ranges::copy(ones(false), x.begin());
    return scripts(rank, x);
  };
  return reduce_over(prepare, Algorithm::kRing, ring.rule, Integrity::kChecked, 1,
                     {.parts = ring.parts});
}

/// Replaces the ones at the start of a message with the colliding values.
void swap_ones(Message& m) {
  const Bytes start = ones(false);
  if (m.size() >= start.size() && std::equal(start.begin(), start.end(), m.source.begin())) {
    m.altered = beginning_with(ones(true), m.alter());
  }
}

bool is_seeded_digest(const Message& m) {
  return m.channel == Channel::kDigests && m.size() == sizeof(collective::SeededDigest);
}

}  // namespace

TEST_CASE("a relay that knows two vectors with the same digest cannot pass one for the other") {
  const Bytes truth = beginning_with(ones(false), vector_of(0));
  const Bytes lie = beginning_with(ones(true), truth);
  const integrity::Digester digest(0);
  REQUIRE(digest(0, truth.data(), truth.size()) == digest(0, lie.data(), lie.size()));

  const auto forge = [](Message& m) {
    if (m.holds(Content::kRelayed)) swap_ones(m);
  };
  const Bytes right = reduce_in_ring(only_rank(1, {})).fates.front().x;
  const Outcome outcome = reduce_in_ring(only_rank(1, {.before_send = forge}));
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.x == right);
  }
  CHECK(outcome.warnings == std::set<std::string>{"[message-resent] the link from rank 1 to rank 2 "
                                                  "has altered a message; rank 0 sends it again"});
}

TEST_CASE("a relay that waits hears no seed before it has passed everything on") {
  const int relay = GENERATE(range(0, kRanks));
  std::set<std::uint64_t> seeds;
  int passed_on_since = 0;  // messages relayed after the first seed was revealed
  const auto listen = [&](Message& m) {
    if (m.holds(Content::kRelayed)) {
      if (m.from == relay) pause_for(std::chrono::milliseconds(10));
      passed_on_since += seeds.empty() ? 0 : 1;
    }
    if (is_seeded_digest(m)) seeds.insert(m.read<collective::SeededDigest>().seed);
  };
  const Outcome outcome = reduce_in_ring([&](int, Bytes&) { return Script{listen}; });
  for (const Fate& fate : outcome.fates) CHECK(fate.message.empty());
  CHECK(passed_on_since == 0);
  CHECK(seeds.size() == kRanks);
}

TEST_CASE("a rank that sends one other a second vector with the same digest is named with it") {
  const std::string rule = GENERATE("median", "geometric_median");
  const int parts = GENERATE(1, 2);
  const int deceived = parts * GENERATE(range(1, kRanks));
  bool asks_again = false;
  const auto deceive = [&](Message& m) {
    if (m.peer != deceived) return;
    if (m.holds(Content::kOwn) && asks_again) swap_ones(m);
    if (is_seeded_digest(m) && !std::exchange(asks_again, true)) m.flip(0);
  };
  CAPTURE(rule, parts);
  check_failure(reduce_in_ring(only_rank(0, {.before_send = deceive}),
                               {.rule = rule, .parts = parts, .secrets_are_zero = true}),
                {0, deceived}, "the vector of rank 0 is not the same on all ranks");
}

TEST_CASE("where nobody asks again, nobody spends time on SHA-256 of vectors") {
  constexpr std::size_t kHashes = kRanks * sizeof(integrity::Digest);
  std::vector<Bytes> hashes;  // in each rank's row, they lie between the broadcasts and the result
  const auto listen = [&](Message& m) {
    if (m.holds(Content::kHeld) && m.size() > 2 * kHashes) {
      hashes.emplace_back(m.source.begin() + kHashes, m.source.begin() + 2 * kHashes);
    }
  };
  reduce_in_ring([&](int, Bytes&) { return Script{listen}; });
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
  const auto object = [&](Message& m) {
    if (m.alter() == fits) m.altered = fits_and_objects;
  };
  check_failure(
      reduce_in_ring(only_rank(kLiar, {.before_send = object}), {.secrets_are_zero = true}),
      {kDeceived, kLiar});
}

}  // namespace byzccl::relays_test
