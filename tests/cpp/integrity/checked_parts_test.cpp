// SPDX-License-Identifier: MIT
// Tests integrity="checked" and "audited" for vectors that are split into parts on several ranks. A
// fault in one subgroup is repaired there, or fails the call on all ranks.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_digests.hpp"

namespace byzccl::checked_parts_test {
namespace {

using test::Message;
using namespace test::checked;

constexpr int kParts = 3;

/// Reduces kRanks vectors of kParts parts each.
Outcome reduce_parts(const Scripts& scripts, Algorithm algorithm, const std::string& rule,
                     Integrity integrity = Integrity::kChecked, std::uint64_t seed = 1) {
  return reduce_over(scripts, algorithm, rule, integrity, seed, {.parts = kParts});
}

/// Makes `rank` send different payloads to different peers, with matching checksums.
Scripts liar(int rank, const std::function<void(Message&)>& change) {
  return only_rank(rank, test::fitting_lies(change, kParts));
}

}  // namespace

TEST_CASE("among ranks with parts a message that is altered on its way comes again") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const std::string rule = "mda(f=1)";
  // Ranks 4 and 7 have the same part; ranks 4 and 5 have parts of the same vector.
  for (const int to : {5, 7}) {
    for (int altered = 0; altered < 9; altered += to == 5 ? 1 : 4) {
      CAPTURE(to_text(algorithm), to, altered);
      const Outcome outcome =
          reduce_parts(over_link(4, to, Channel::kPayload, [=](int m) { return m == altered; }),
                       algorithm, rule);
      check_results(outcome, rule, kParts);
      const bool told =
          std::any_of(outcome.warnings.begin(), outcome.warnings.end(),
                      [&](const auto& text) { return warns_of_link(outcome, text, 4, to); });
      // The ranks of one vector exchange their sums in a single message.
      CHECK((told || altered > 0));
      CHECK((to == 7 || told == (altered == 0)));
    }
  }
}

TEST_CASE("a link that always alters is named by the ranks of all parts") {
  const auto always = [](int) { return true; };
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    check_failure(reduce_parts(over_link(4, 5, Channel::kPayload, always), algorithm, "mda(f=1)"),
                  {4, 5},
                  "the link from rank 4 to rank 5 alters messages: in 3 tries no digest fitted");
  }
  check_failure(
      reduce_parts(over_link(4, 7, Channel::kPayload, always), Algorithm::kSharded, "mean"), {4, 7},
      "the link from rank 4 to rank 7 alters messages: in 3 tries no digest fitted");
}

TEST_CASE("among ranks with parts who got another shard than most gets the right one") {
  const std::string rule = GENERATE("mean", "mda(f=1)");
  // Corrupt the result only the first time, not when it is sent again.
  const auto lie = [was_result = false, results = 0](Message& m) mutable {
    if (!std::exchange(was_result, m.holds(Content::kCombined)) && was_result) ++results;
    if (was_result && m.peer == 1 && results == 1) m.flip(2);
  };
  const Outcome outcome = reduce_parts(liar(7, lie), Algorithm::kSharded, rule);
  check_results(outcome, rule, kParts);
  for (std::size_t rank = 0; rank < outcome.fates.size(); ++rank) {
    const std::vector<Healed> healed{{7, {1}}};
    CHECK(outcome.fates[rank].healed == (rank % kParts == 1 ? healed : std::vector<Healed>{}));
  }
}

TEST_CASE("what cannot be repaired in one part fails the call for all parts") {
  const auto lie = [](Message& m) {
    if (m.holds(Content::kCombined) && m.peer < 6) m.flip(2);
  };
  const Outcome outcome = reduce_parts(liar(7, lie), Algorithm::kSharded, "mean");
  check_failure(outcome, {7});
  CHECK(outcome.fates.front().message.find("shard 7, which rank 7 combines, is not the same") !=
        std::string::npos);
}

TEST_CASE("an owner of a part that gives all the same wrong result is named alone by all") {
  for (const char* rule : {"mean", "median"}) {
    check_failure(
        reduce_parts(only_rank(7, wrong_result(kParts)), Algorithm::kSharded, rule,
                     Integrity::kAudited),
        {7},
        "rank 7 broke the protocol: shard 7 of its result is not what the rule makes of the "
        "vectors");
  }
}

TEST_CASE("a rank that tells others of its vector false sums is named, alone if it tells two") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const Integrity integrity = GENERATE(Integrity::kChecked, Integrity::kAudited);
  const bool tells_both = GENERATE(false, true);
  CAPTURE(to_text(algorithm), to_text(integrity), tells_both);
  // Ranks 3, 4 and 5 have the parts of one vector.
  const auto lie = [=](Message& m) {
    const bool told = m.peer == 5 || (tells_both && m.peer == 3);
    if (m.holds(Content::kSums) && told) m.flip(7, 0x10);
  };
  const Outcome outcome = reduce_parts(liar(4, lie), algorithm, "mda(f=1)", integrity);
  const Fate& first = outcome.fates.front();
  const std::string says = "the sum over part 1 is not the same on all ranks: digest ";
  if (tells_both) {
    check_failure(outcome, {4}, "ranks 3, 5 contradict rank 4: " + says);
  } else {
    check_failure(outcome, {4, 5}, says);
  }
  for (const Fate& fate : outcome.fates) CHECK(fate.message == first.message);
}

TEST_CASE("false sums of one round are not blamed on those who make the next round from them") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const int bad = GENERATE(3, 4, 5);  // the parts of one vector
  const int deceived = GENERATE(3, 4, 5);
  if (bad == deceived) return;
  CAPTURE(to_text(algorithm), bad, deceived);
  // The false norms are far too large, so the deceived rank clips other vectors than its peers do.
  const auto lie = [=](Message& m) {
    if (m.holds(Content::kSums) && m.peer == deceived) m.flip(7, 0x10);
  };
  const Outcome outcome = reduce_parts(liar(bad, lie), algorithm, "clip(tau=1)+mda(f=1)");
  check_failure(outcome, {std::min(bad, deceived), std::max(bad, deceived)},
                concat("the sum over part ", bad % kParts, " is not the same on all ranks"));
}

TEST_CASE("a rank that tells those with the same part different sums is named by all") {
  const auto lie = [](Message& m) {
    if (m.holds(Content::kSums) && m.peer == 1) m.flip(0);
  };
  // In no schedule may rank 1 be blamed alone for passing on what it received.
  for (std::uint64_t seed = 0; seed < 10; ++seed) {
    check_failure(
        reduce_parts(liar(4, lie), Algorithm::kSharded, "mda(f=1)", Integrity::kChecked, seed),
        {1, 4}, "what rank 4 tells all others is not the same on all ranks");
  }
}

}  // namespace byzccl::checked_parts_test
