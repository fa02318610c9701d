// SPDX-License-Identifier: MIT
// Tests integrity="checked": a rank whose result differs from the majority's is repaired.

#include <cstddef>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "csrc/integrity/sha256.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_digests.hpp"

namespace byzccl::healing_test {
namespace {

using test::Bytes;
using test::fitting_lies;
using test::Message;
using test::Script;
using namespace test::checked;

constexpr int kLiar = 2;

void check_healed(const Outcome& outcome, const std::string& rule,
                  const std::vector<Healed>& healed) {
  check_results(outcome, rule);
  for (const Fate& fate : outcome.fates) CHECK(fate.healed == healed);
}

/// Sends a wrong result to the first `victims` ranks `times` times, and then the right one.
Scripts lying_owner(int victims, int times) {
  const auto lie = [=, was_result = false, lies = 0](Message& m) mutable {
    if (!std::exchange(was_result, m.holds(Content::kCombined)) && was_result) ++lies;
    if (was_result && m.peer < victims && lies <= times) m.flip(2);
  };
  return only_rank(kLiar, fitting_lies(lie));
}

/// Sends `victim` a wrong result, either before the ranks compare their results or afterwards.
Script lie_to(int victim, bool afterwards) {
  return fitting_lies([=, compares = false](Message& m) mutable {
    compares = compares || m.holds(Content::kHeld);
    if (m.holds(Content::kCombined) && compares == afterwards && m.peer == victim) m.flip(2);
  });
}

bool is_commitment(const Message& m) {
  return m.channel == Channel::kDigests && m.size() == sizeof(integrity::Sha256);
}

/// Flips a bit of the rank's result x just before it is compared, so many times.
Script bad_memory(Bytes& x, int times) {
  return {.before_send = [&x, times](Message& m) mutable {
    if (is_commitment(m) && m.goes_to_next_rank() && times-- > 0) x[3] ^= std::byte{1};
  }};
}

Scripts bad_memory_on(int bad, int times) {
  return [=](int rank, Bytes& x) { return rank == bad ? bad_memory(x, times) : Script{}; };
}

/// Claims in every receipt that it sees no difference between the results.
Script denier() {
  return test::sealed_lies([](Message& m) {
    if (m.size() == kReceiptBytes) m.alter()[kAnswerAt] = std::byte{0};
  });
}

Outcome reduce_in_ring_of_seven(const Scripts& scripts, const std::string& rule) {
  return reduce_over(scripts, Algorithm::kRing, rule, Integrity::kChecked, 1, {.vectors = 7});
}

}  // namespace

TEST_CASE("a rank that got another shard than most gets the right one") {
  const std::string rule = GENERATE("mean", "median", "mda(f=1)");
  // If the owner sends the wrong shard twice, another rank resends it.
  const int times = GENERATE(1, 2);
  CAPTURE(rule, times);
  const Outcome outcome = reduce_over(lying_owner(1, times), Algorithm::kSharded, rule);
  check_healed(outcome, rule, {{kLiar, {0}}});
  CHECK(
      outcome.warnings.contains("[result-resent] shard 2, which rank 2 combines, was not the same "
                                "on rank 0 as on others; rank 2 sends it again"));
  const std::string other = "on others; rank 1 sends it again";
  bool asked_another = false;
  for (const std::string& text : outcome.warnings) asked_another |= text.ends_with(other);
  CHECK(asked_another == (times > 1));
}

TEST_CASE("a rank asks up to three others for a shard") {
  const auto both = [](int rank, Bytes& x) {
    return rank == 1 ? lie_to(0, true) : lying_owner(1, 2)(rank, x);
  };
  const Outcome outcome = reduce_over(both, Algorithm::kSharded, "mean");
  check_healed(outcome, "mean", {{kLiar, {0}}});
  CHECK(outcome.warnings.size() == 3);
}

TEST_CASE("several shards are healed at once, each on the ranks that need it") {
  const auto both = [](int rank, Bytes&) {
    return rank == 1 || rank == 2 ? lie_to(rank - 1, false) : Script{};
  };
  const auto seed = GENERATE(range<std::uint64_t>(1, 9));  // a rank may send before it is repaired
  check_healed(reduce_over(both, Algorithm::kSharded, "median", Integrity::kChecked, seed),
               "median", {{1, {0}}, {2, {1}}});
}

TEST_CASE("if half of the ranks got another shard, all fail and name its owner") {
  const Outcome outcome = reduce_over(lying_owner(2, 100), Algorithm::kSharded, "mean");
  check_failure(outcome, {kLiar});
  CHECK(outcome.fates.front().message.find("shard 2, which rank 2 combines, is not the same") !=
        std::string::npos);
}

TEST_CASE("an owner that contradicts all others is named alone") {
  check_failure(reduce_over(bad_memory_on(0, 100), Algorithm::kSharded, "mean"), {0});
}

TEST_CASE("in a ring a rank with another result than most gets theirs") {
  const Outcome outcome = reduce_over(bad_memory_on(kLiar, 1), Algorithm::kRing, "mda(f=1)");
  check_healed(outcome, "mda(f=1)", {{-1, {kLiar}}});
}

TEST_CASE("in a ring a rank whose result changes again and again is named alone") {
  const Outcome outcome = reduce_over(bad_memory_on(kLiar, 100), Algorithm::kRing, "median");
  for (int rank = 0; rank < kRanks; ++rank) {
    const Fate& fate = outcome.fates[static_cast<std::size_t>(rank)];
    CAPTURE(fate.message);
    const std::string accusation = rank == kLiar ? "" : "rank 2 broke the protocol: ";
    CHECK(fate.message.starts_with(accusation + "the result is not the same on all ranks: digest"));
    CHECK(fate.message.find("rank 2 is alone with it") != std::string::npos);
    CHECK(fate.suspects == std::vector<int>{kLiar});
  }
}

TEST_CASE("in a ring three ranks at most repair another one, and are named with it if in vain") {
  const auto two = [](int rank, Bytes& x) {
    return rank == 6 ? bad_memory(x, 1) : bad_memory_on(kLiar, 100)(rank, x);
  };
  check_failure(reduce_in_ring_of_seven(two, "median"), {2, 3, 4, 5});
}

TEST_CASE("in a ring a rank that denies that results differ is named with those who have others") {
  // The effect is as if rank 1 had forwarded a different vector with a matching checksum.
  const int last = GENERATE(2, 3);
  const auto scripts = [=](int rank, Bytes& x) {
    if (rank == 1) return denier();
    return rank > 1 && rank <= last ? bad_memory(x, 1) : Script{};
  };
  const Outcome outcome = reduce_in_ring_of_seven(scripts, "mean");
  std::vector<int> suspects{1, 2, 3};
  suspects.resize(static_cast<std::size_t>(last));
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.find("but rank 1 may have kept it from the right one") != std::string::npos);
    CHECK(fate.suspects == suspects);
  }
}

TEST_CASE("in a ring nobody is named alone if few others sent it wrong results again") {
  const auto lie = [](Message& m) {
    if (m.holds(Content::kCombined)) m.flip(2);
  };
  const auto four = [&](int rank, Bytes& x) {
    if (rank == 0) return bad_memory(x, 1);
    return rank <= 3 ? fitting_lies(lie) : Script{};
  };
  check_failure(reduce_in_ring_of_seven(four, "mean"), {0, 1, 2, 3});
}

TEST_CASE("a rank that tells one rank alone that it has another result makes nobody wait") {
  const auto tell = [](Message& m) {
    if (m.peer == 0 && m.holds(Content::kHeld) && m.size() == kRowBytes) {
      m.flip(kRowBytes - kDigestBytes - 1);
    }
  };
  const Outcome outcome =
      reduce_over(only_rank(1, fitting_lies(tell)), Algorithm::kSharded, "mean");
  CHECK(outcome.fates[0].suspects == std::vector<int>{0, 1, 3});  // no rank confirms 0's report
  for (const int other : {2, 3}) {
    const Fate& fate = outcome.fates[static_cast<std::size_t>(other)];
    if (outcome.is_on_device) {  // No device completes an exchange that rank 0 aborts.
      CHECK(fate.suspects == outcome.fates[0].suspects);
    } else {
      CHECK(fate.x == expected("mean").front());
    }
  }
}

TEST_CASE("a commitment that a link alters is followed by others") {
  const auto alter = [times = 0](Message& m) mutable {
    if (is_commitment(m) && m.peer == 2 && times++ == 0) m.flip(5, 4);
  };
  const Scripts link = only_rank(1, {.before_send = alter});
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    check_healed(reduce_over(link, algorithm, "median", Integrity::kAudited), "median", {});
  }
}

}  // namespace byzccl::healing_test
