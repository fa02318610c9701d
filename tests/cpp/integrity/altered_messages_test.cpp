// SPDX-License-Identifier: MIT
// Tests integrity="checked": a message that is corrupted in transit is sent again, or the call
// fails and blames the link.

#include <cstddef>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/faulty_transport.hpp"
#include "support/ranks.hpp"

namespace byzccl::altered_messages_test {
namespace {

using test::Bytes;
using test::FaultPlan;
using test::FaultyTransport;
using test::Letter;
using test::Part;
using test::checked::Fate;
using test::checked::Outcome;
using test::checked::reduce_over;
using test::checked::Wrap;

constexpr DType kF32 = DType::kFloat32;

Bytes expected(const std::string& rule) {
  std::vector<Bytes> x;
  for (int rank = 0; rank < test::checked::kRanks; ++rank) {
    x.push_back(test::checked::vector_of(rank));
  }
  return test::expected_of(x, test::checked::kColumns, kF32, Rule::parse(rule)).out;
}

/// Rank `from` sends to rank `to` over a link that flips a bit of some messages.
Wrap over_link(int from, int to, Channel channel, std::function<bool(int message)> alters) {
  return [=](int rank, std::shared_ptr<Transport> end, Bytes&) -> std::shared_ptr<Transport> {
    if (rank != from) return end;
    auto messages = std::make_shared<int>(0);
    return std::make_shared<FaultyTransport>(
        std::move(end),
        FaultPlan{.rewrite = [=](int peer, Channel on, std::span<std::byte> message) {
          if (peer != to || on != channel || !alters((*messages)++)) return;
          message[message.size() / 2] ^= std::byte{4};
        }});
  };
}

/// Messages from rank 1 to rank 2, in order.
using Messages = std::map<Part, std::deque<Bytes>>;

/// Rank 1 sends rank 2 the messages in `earlier` instead of its own, as long as any are left. Its
/// own messages are recorded in `meant`.
Wrap repeating(Messages& earlier, Messages& meant) {
  const auto strike = [&](FaultyTransport& rank, Letter letter) {
    if (letter.peer == 2) {
      meant[letter.part()].push_back(letter.bytes);
      std::deque<Bytes>& next = earlier[letter.part()];
      if (!next.empty()) {
        letter.bytes = std::move(next.front());
        next.pop_front();
      }
    }
    rank.post(std::move(letter));
  };
  return [=](int rank, std::shared_ptr<Transport> end, Bytes&) -> std::shared_ptr<Transport> {
    if (rank != 1) return end;
    return std::make_shared<FaultyTransport>(std::move(end), FaultPlan{.strike = strike});
  };
}

void check_link(const Outcome& outcome, const std::string& says) {
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.starts_with("the link from rank 1 to rank 2 alters messages: " + says));
    CHECK(fate.suspects == std::vector<int>{1, 2});
  }
}

}  // namespace

TEST_CASE("a message that is altered on its way comes again") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const std::string rule = GENERATE("mean", "mda(f=1)", "median");
  const Bytes right = expected(rule);
  int healed = 0;
  for (int altered = 0; altered < 30; ++altered) {
    const auto wrap = over_link(1, 2, Channel::kPayload, [=](int m) { return m == altered; });
    const Outcome outcome = reduce_over(wrap, algorithm, rule);
    CAPTURE(to_text(algorithm), rule, altered, outcome.warnings);
    for (const Fate& fate : outcome.fates) {
      CAPTURE(fate.message);
      CHECK(fate.message.empty());
      CHECK(fate.x == right);
    }
    if (outcome.warnings.empty()) continue;  // there was no such message
    ++healed;
    for (const std::string& text : outcome.warnings) {
      const bool result = text.starts_with("shard 1, which rank 1 combines, was not the same on ");
      CHECK((result ||
             text.starts_with("the link from rank 1 to rank 2 has altered a message; rank ")));
    }
  }
  CHECK(healed >= 10);
}

TEST_CASE("a digest that is altered on its way comes again with its message") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const int first = algorithm == Algorithm::kRing ? 1 : 0;  // a ring first confirms the arrival
  const auto wrap = over_link(1, 2, Channel::kDigests, [=](int sent) { return sent == first; });
  const Outcome outcome = reduce_over(wrap, algorithm, "mda(f=1)");
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.x == expected("mda(f=1)"));
  }
  CHECK(outcome.warnings.size() == 1);
}

TEST_CASE("messages of an earlier communicator do not fit, though step and place are the same") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const bool all = GENERATE(false, true);
  CAPTURE(to_text(algorithm), all);
  Messages none;
  Messages earlier;
  const Wrap before = repeating(none, earlier);
  const auto with_other_vector = [&](int rank, std::shared_ptr<Transport> end, Bytes& x) {
    if (rank == 1) x = test::random_vector(7, test::checked::kColumns, kF32);
    return before(rank, std::move(end), x);
  };
  reduce_over(with_other_vector, algorithm, "mean");
  if (!all) {  // replay only the vector and its checksum
    earlier = {{Part::kOwn, earlier.at(Part::kOwn)},
               {Part::kDigest, {earlier.at(Part::kDigest).front()}}};
  }
  Messages meant;
  const Outcome outcome =  // another seed gives other nonces
      reduce_over(repeating(earlier, meant), algorithm, "mean", Integrity::kChecked, 2);
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    if (all) {
      CHECK(fate.suspects == std::vector<int>{1, 2});
    } else {
      CHECK(fate.message.empty());
      CHECK(fate.x == expected("mean"));
    }
  }
}

TEST_CASE("a link that alters a receipt is named by all") {
  // The sender cannot know whether it has to send the message again.
  const auto wrap = over_link(1, 2, Channel::kDigests, [](int message) { return message == 1; });
  check_link(reduce_over(wrap, Algorithm::kSharded, "mean"), "a receipt came that is none");
}

TEST_CASE("a link that always alters is named by all") {
  const auto always = [](int) { return true; };
  check_link(reduce_over(over_link(1, 2, Channel::kPayload, always), Algorithm::kSharded, "mean"),
             "in 3 tries no digest fitted");
  check_link(reduce_over(over_link(1, 2, Channel::kDigests, always), Algorithm::kRing, "median"),
             "");
}

}  // namespace byzccl::altered_messages_test
