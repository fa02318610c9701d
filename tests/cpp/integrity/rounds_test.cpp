// SPDX-License-Identifier: MIT
// Counts the rounds of a healthy exchange against attackers. nccl_rounds_test does so on devices.

#include <byzccl/byzccl.hpp>
#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/simulation.hpp"

namespace byzccl::rounds_test {
namespace {

constexpr int kRanks = 4;
constexpr std::int64_t kColumns = std::int64_t{kRanks} * 2500;  // Its quarters are not the shards.

/// Vectors, their checksum, sums and results move between devices, if there are any. Each other
/// message is a round among the hosts.
char letter_of(const test::Message& m) {
  if (m.holds(Content::kOwn)) return 'v';
  if (m.holds(Content::kSums)) return 's';
  if (m.holds(Content::kCombined)) return 'r';
  return m.channel == Channel::kDigests && m.size() == test::checked::kDigestBytes ? 'c' : '#';
}

/// Returns the messages on each link. @param buckets  0 for a reduce-scatter
std::set<std::string> messages_of(int buckets) {
  const test::Simulation simulation(1);
  Setting setting = setting_against(Threat::kAttackers, {.ranks = kRanks});
  setting.options.audit_rate = 0;
  std::map<std::pair<int, int>, std::string> sent;
  test::Script note{[&](test::Message& m) { sent[{m.from, m.peer}] += letter_of(m); }};
  const auto step = [&](Communicator& communicator) {
    std::vector x(buckets + 2, test::random_vector(communicator.rank(), kColumns, DType::kFloat32));
    Ballot ballot = setting.make_ballot();
    if (buckets == 0) {
      communicator
          .reduce_scatter(x[0].data(), x[1].data(), kColumns, DType::kFloat32, setting.rule, ballot)
          .wait();
      return;
    }
    ballot.layout.assign(buckets, {kColumns});
    Exchange exchange = communicator.begin(setting.rule, ballot);
    for (int i = 0; i < buckets; ++i) exchange.add(x[i].data(), kColumns, DType::kFloat32);
    exchange.finish().wait();
  };
  test::run(test::scripted_group(kRanks, [&](int) { return note; }), setting.options, step);
  std::set<std::string> distinct;
  for (const auto& [link, letters] : sent) distinct.insert(letters);
  return distinct;
}

}  // namespace

TEST_CASE("A step of DDP against attackers takes six rounds, however many buckets it has") {
  CHECK(messages_of(1) == std::set<std::string>{"##vcs#r###"});
  CHECK(messages_of(5) == std::set<std::string>{"##vvvvvcs#rrrrr###"});
}

TEST_CASE("A group of FSDP2 against attackers takes six rounds") {
  CHECK(messages_of(0) == std::set<std::string>{"##vcs####", "##vcs#rc###"});
}

}  // namespace byzccl::rounds_test
