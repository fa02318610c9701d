// SPDX-License-Identifier: MIT
// Tests integrity="checked" and "audited" for vectors that are split into parts on several ranks. A
// fault in one subgroup is repaired there, or fails the call on all ranks.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/faulty_transport.hpp"
#include "support/fitting_lies.hpp"
#include "support/passing_transport.hpp"

namespace byzccl::checked_parts_test {
namespace {

using test::Bytes;
using test::FittingLies;
using test::checked::Fate;
using test::checked::kColumns;
using test::checked::kRanks;
using test::checked::only_rank;
using test::checked::Outcome;
using test::checked::Wrap;

constexpr int kParts = 3;

/// Reduces kRanks vectors of kParts parts each.
Outcome reduce_over(const Wrap& wrap, Algorithm algorithm, const std::string& rule,
                    Integrity integrity = Integrity::kChecked, std::uint64_t seed = 1) {
  return test::checked::reduce_over(wrap, algorithm, rule, integrity, seed, {.parts = kParts});
}

/// The results by rank.
std::vector<Bytes> expected(const std::string& rule) {
  std::vector<Bytes> x(kRanks);
  for (int rank = 0; rank < kRanks * kParts; ++rank) {
    const Bytes part = test::checked::vector_of(rank);
    Bytes& whole = x[static_cast<std::size_t>(rank / kParts)];
    whole.insert(whole.end(), part.begin(), part.end());
  }
  const Bytes out = test::expected_of(x, kColumns * kParts, DType::kFloat32, Rule::parse(rule)).out;
  const std::ptrdiff_t bytes = kColumns * 4;
  std::vector<Bytes> by_rank;
  for (int rank = 0; rank < kRanks * kParts; ++rank) {
    const auto first = out.begin() + rank % kParts * bytes;
    by_rank.emplace_back(first, first + bytes);
  }
  return by_rank;
}

void check_results(const Outcome& outcome, const std::string& rule) {
  const std::vector<Bytes> right = expected(rule);
  for (std::size_t rank = 0; rank < right.size(); ++rank) {
    const Fate& fate = outcome.fates[rank];
    CAPTURE(rank, fate.message);
    CHECK(fate.message.empty());
    CHECK(fate.x == right[rank]);
  }
}

void check_all(const Outcome& outcome, const std::vector<int>& suspects, const std::string& says) {
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.starts_with(says));
    CHECK(fate.suspects == suspects);
  }
}

/// Rank `from` sends to rank `to` over a link that flips a bit of some payload.
Wrap over_link(int from, int to, std::function<bool(int message)> alters) {
  return [=](int rank, std::shared_ptr<Transport> end, Bytes&) -> std::shared_ptr<Transport> {
    if (rank != from) return end;
    const auto alter = [=, messages = 0](int peer, Channel on,
                                         std::span<std::byte> message) mutable {
      if (peer != to || on != Channel::kPayload || !alters(messages++)) return;
      message[message.size() / 2] ^= std::byte{4};
    };
    return std::make_shared<test::FaultyTransport>(std::move(end),
                                                   test::FaultPlan{.rewrite = alter});
  };
}

/// Makes `rank` send different payloads to different peers, with matching checksums.
Wrap liar(int rank, FittingLies::Change change) {
  return only_rank<FittingLies>(rank, std::move(change), kParts);
}

/// Alters its shard of the result before sending it to the other ranks.
class WrongOwner final : public test::PassingTransport {
 public:
  WrongOwner(std::shared_ptr<Transport> inner, Bytes&) : PassingTransport(std::move(inner)) {}

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    if (tag.content == Content::kCombined && peer == (rank() + kParts) % size()) {
      static_cast<std::byte*>(const_cast<void*>(data))[2] ^= std::byte{1};
    }
    return PassingTransport::send(peer, data, bytes, Channel::kPayload);
  }
};

}  // namespace

TEST_CASE("among ranks with parts a message that is altered on its way comes again") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const std::string rule = "mda(f=1)";
  // Ranks 4 and 7 have the same part; ranks 4 and 5 have parts of the same vector.
  for (const int to : {5, 7}) {
    for (int altered = 0; altered < 9; altered += to == 5 ? 1 : 4) {
      CAPTURE(to_text(algorithm), to, altered);
      const Outcome outcome =
          reduce_over(over_link(4, to, [=](int m) { return m == altered; }), algorithm, rule);
      check_results(outcome, rule);
      const std::string link =
          concat("the link from rank 4 to rank ", to, " has altered a message");
      const bool told = std::any_of(outcome.warnings.begin(), outcome.warnings.end(),
                                    [&](const auto& text) { return text.starts_with(link); });
      // The ranks of one vector exchange their sums in a single message.
      CHECK((told || altered > 0));
      CHECK((to == 7 || told == (altered == 0)));
    }
  }
}

TEST_CASE("a link that always alters is named by the ranks of all parts") {
  const auto always = [](int) { return true; };
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    check_all(reduce_over(over_link(4, 5, always), algorithm, "mda(f=1)"), {4, 5},
              "the link from rank 4 to rank 5 alters messages: in 3 tries no digest fitted");
  }
  check_all(reduce_over(over_link(4, 7, always), Algorithm::kSharded, "mean"), {4, 7},
            "the link from rank 4 to rank 7 alters messages: in 3 tries no digest fitted");
}

TEST_CASE("among ranks with parts who got another shard than most gets the right one") {
  const std::string rule = GENERATE("mean", "mda(f=1)");
  // Corrupt the result only the first time, not when it is sent again.
  const auto lie = [was = Content::kOwn, results = 0](int peer, Content content,
                                                      Bytes& message) mutable {
    if (content == Content::kCombined && was != content) ++results;
    was = content;
    if (content == Content::kCombined && peer == 1 && results == 1) message[2] ^= std::byte{1};
  };
  const Outcome outcome = reduce_over(liar(7, lie), Algorithm::kSharded, rule);
  check_results(outcome, rule);
  for (std::size_t rank = 0; rank < outcome.fates.size(); ++rank) {
    const std::vector<Healed> healed{{7, {1}}};
    CHECK(outcome.fates[rank].healed == (rank % kParts == 1 ? healed : std::vector<Healed>{}));
  }
}

TEST_CASE("what cannot be repaired in one part fails the call for all parts") {
  const auto lie = [](int peer, Content content, Bytes& message) {
    if (content == Content::kCombined && peer < 6) message[2] ^= std::byte{1};
  };
  check_all(reduce_over(liar(7, lie), Algorithm::kSharded, "mean"), {7, 10},
            "shard 7, which rank 7 combines, is not the same on all ranks: digest ");
}

TEST_CASE("an owner of a part that gives all the same wrong result is named alone by all") {
  for (const char* rule : {"mean", "median"}) {
    check_all(reduce_over(only_rank<WrongOwner>(7), Algorithm::kSharded, rule, Integrity::kAudited),
              {7},
              "rank 7 broke the protocol: shard 7 of its result is not what the rule makes of the "
              "vectors");
  }
}

TEST_CASE("a rank that tells others of its vector false sums is named with one of them") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const Integrity integrity = GENERATE(Integrity::kChecked, Integrity::kAudited);
  const bool tells_both = GENERATE(false, true);
  CAPTURE(to_text(algorithm), to_text(integrity), tells_both);
  // Ranks 3, 4 and 5 have the parts of one vector.
  const auto lie = [=](int peer, Content content, Bytes& message) {
    const bool told = peer == 5 || (tells_both && peer == 3);
    if (content == Content::kSums && told) message[7] ^= std::byte{0x10};
  };
  const Outcome outcome = reduce_over(liar(4, lie), algorithm, "mda(f=1)", integrity);
  const Fate& first = outcome.fates.front();
  const std::vector<int> with_3{3, 4};
  const std::vector<int> with_5{4, 5};
  CHECK((first.suspects == with_5 || (tells_both && first.suspects == with_3)));
  check_all(outcome, first.suspects, "the sum over part 1 is not the same on all ranks: digest ");
  for (const Fate& fate : outcome.fates) CHECK(fate.message == first.message);
}

TEST_CASE("false sums of one round are not blamed on those who make the next round from them") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const int bad = GENERATE(3, 4, 5);  // the parts of one vector
  const int deceived = GENERATE(3, 4, 5);
  if (bad == deceived) return;
  CAPTURE(to_text(algorithm), bad, deceived);
  // The false norms are far too large, so the deceived rank clips other vectors than its peers do.
  const auto lie = [=](int peer, Content content, Bytes& message) {
    if (content == Content::kSums && peer == deceived) message[7] ^= std::byte{0x10};
  };
  const Outcome outcome = reduce_over(liar(bad, lie), algorithm, "clip(tau=1)+mda(f=1)");
  check_all(outcome, {std::min(bad, deceived), std::max(bad, deceived)},
            concat("the sum over part ", bad % kParts, " is not the same on all ranks"));
}

TEST_CASE("a rank that tells those with the same part different sums is named by all") {
  const auto lie = [](int peer, Content content, Bytes& message) {
    if (content == Content::kSums && peer == 1) message.front() ^= std::byte{1};
  };
  // In no schedule may rank 1 be blamed alone for passing on what it received.
  for (std::uint64_t seed = 0; seed < 10; ++seed) {
    check_all(reduce_over(liar(4, lie), Algorithm::kSharded, "mda(f=1)", Integrity::kChecked, seed),
              {1, 4}, "what rank 4 tells all others is not the same on all ranks");
  }
}

}  // namespace byzccl::checked_parts_test
