// SPDX-License-Identifier: MIT
// Tests integrity="checked": a message that is corrupted in transit is sent again, or the call
// fails and blames the link.

#include <cstddef>
#include <deque>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_ranks.hpp"

namespace byzccl::altered_messages_test {
namespace {

using test::Bytes;
using test::Message;
using namespace test::checked;

/// Messages from rank 1 to rank 2, in order.
using Messages = std::map<std::pair<Channel, Content>, std::deque<Bytes>>;

/// Rank 1 sends rank 2 the messages in `earlier` instead of its own, as long as their sizes fit.
/// Its own messages are recorded in `meant`.
Scripts repeating(Messages& earlier, Messages& meant) {
  const auto repeat = [&](Message& m) {
    if (m.peer != 2) return;
    meant[{m.channel, m.tag.content}].push_back(m.alter());
    std::deque<Bytes>& next = earlier[{m.channel, m.tag.content}];
    if (next.empty() || next.front().size() != m.size()) return;
    m.altered = std::move(next.front());
    next.pop_front();
  };
  return only_rank(1, {.before_send = repeat});
}

void check_link(const Outcome& outcome, const std::string& says) {
  check_failure(outcome, {1, 2}, "the link from rank 1 to rank 2 alters messages: " + says);
}

}  // namespace

TEST_CASE("a message that is altered on its way comes again") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const std::string rule = GENERATE("mean", "mda(f=1)", "median");
  int healed = 0;
  for (int altered = 0; altered < 30; ++altered) {
    const auto link = over_link(1, 2, Channel::kPayload, [=](int m) { return m == altered; });
    const Outcome outcome = reduce_over(link, algorithm, rule);
    CAPTURE(to_text(algorithm), rule, altered, outcome.warnings);
    check_results(outcome, rule);
    if (outcome.warnings.empty()) continue;  // there was no such message
    ++healed;
    for (const std::string& text : outcome.warnings) {
      const bool result =
          text.starts_with("[result-resent] shard 1, which rank 1 combines, was not the same on ");
      CHECK((result || warns_of_link(outcome, text, 1, 2)));
    }
  }
  CHECK(healed >= 10);
}

TEST_CASE("a digest that is altered on its way comes again with its message") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const int first = algorithm == Algorithm::kRing ? 1 : 0;  // a ring first confirms the arrival
  const auto link = over_link(1, 2, Channel::kDigests, [=](int sent) { return sent == first; });
  const Outcome outcome = reduce_over(link, algorithm, "mda(f=1)");
  check_results(outcome, "mda(f=1)");
  CHECK(outcome.warnings.size() == 1);
}

TEST_CASE("messages of an earlier communicator do not fit, though step and place are the same") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const bool all = GENERATE(false, true);
  CAPTURE(to_text(algorithm), all);
  Messages none;
  Messages earlier;
  const auto with_other_vector = [&](int rank, Bytes& x) {
    if (rank == 1) x = vector_of(7);
    return repeating(none, earlier)(rank, x);
  };
  reduce_over(with_other_vector, algorithm, "mean");
  if (!all) {  // replay only the vector and its checksum
    const std::pair vector(Channel::kPayload, Content::kOwn);
    const std::pair checksum(Channel::kDigests, Content::kOwn);
    earlier = {{vector, earlier.at(vector)}, {checksum, {earlier.at(checksum).front()}}};
  }
  Messages meant;
  const Outcome outcome =  // another seed gives other nonces
      reduce_over(repeating(earlier, meant), algorithm, "mean", Integrity::kChecked, 2);
  all ? check_failure(outcome, {1, 2}) : check_results(outcome, "mean");
}

TEST_CASE("a link that alters a receipt is named by all") {
  // The sender cannot know whether it has to send the message again.
  const auto link = over_link(1, 2, Channel::kDigests, [](int message) { return message == 1; });
  check_link(reduce_over(link, Algorithm::kSharded, "mean"), "a receipt came that is none");
}

TEST_CASE("a link that always alters a sealed row is named by all, and its victim by none alone") {
  const Content content = GENERATE(Content::kSums, Content::kHeld);
  const auto link = [=](Message& m) {
    if (m.peer == 2 && m.holds(content)) m.flip(0);
  };
  check_link(reduce_over(only_rank(1, {link}), Algorithm::kSharded, "mda(f=1)"),
             "in 4 tries no seal fitted");
}

TEST_CASE("a link that always alters is named by all") {
  const auto always = [](int) { return true; };
  check_link(reduce_over(over_link(1, 2, Channel::kPayload, always), Algorithm::kSharded, "mean"),
             "in 3 tries no digest fitted");
  check_link(reduce_over(over_link(1, 2, Channel::kDigests, always), Algorithm::kRing, "median"),
             "");
}

}  // namespace byzccl::altered_messages_test
