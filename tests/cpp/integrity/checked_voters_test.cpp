// SPDX-License-Identifier: MIT
// Tests integrity="checked" and "audited" among voters of several ranks.

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/integrity/sha256.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_digests.hpp"
#include "support/reduced.hpp"
#include "support/simulation.hpp"

namespace byzccl::checked_voters_test {
namespace {

using collective::Header;
using test::Bytes;
using test::Message;
using test::Script;
using test::checked::check_failure;
using test::checked::Outcome;

constexpr DType kFloat = DType::kFloat32;
constexpr int kMembers = 3;
constexpr int kRanks = 4 * kMembers;
constexpr std::int64_t kColumns = kRanks * 1024 + 100;
constexpr int kBad = 4;  // Its voter has the ranks 3, 4 and 5.

CommunicatorOptions options_of(Algorithm algorithm, Integrity integrity) {
  return {.algorithm = algorithm,
          .integrity = integrity,
          .audit_rate = 1,
          .ranks_per_voter = kMembers,
          .sketch_seed = 1};
}

std::vector<Bytes> vectors() { return test::random_vectors(kRanks, kColumns, kFloat); }

/// Rank kBad follows `script`. Ranks reach only their own voter and their counterparts.
Outcome reduce(const Script& script, const std::string& rule, CommunicatorOptions options,
               int buckets = 1) {
  const test::Simulation simulation(1);
  Outcome outcome{.fates = std::vector<test::checked::Fate>(kRanks), .warnings = {}};
  options.warn = [&](const std::string& text) { outcome.warnings.insert(text); };
  const std::vector<Bytes> x = vectors();
  const auto script_of = [&](int rank) {
    Script own = rank == kBad ? script : Script{};
    own.before_recv = [rank](int peer, void*, Channel) {
      test::expect(peer / kMembers == rank / kMembers || peer % kMembers == rank % kMembers,
                   concat("rank ", rank, " has no connection to rank ", peer));
    };
    return own;
  };
  test::run(test::scripted_group(kRanks, script_of), options, [&](Communicator& communicator) {
    test::checked::Fate& fate = outcome.fates[communicator.rank()];
    fate.x = x[communicator.rank()];
    try {
      if (buckets == 1) {
        communicator.all_reduce(fate.x.data(), kColumns, kFloat, Rule::parse(rule)).wait();
        return;
      }
      Exchange exchange = communicator.begin(Rule::parse(rule));
      const std::int64_t d = kColumns / buckets;
      for (int i = 0; i < buckets; ++i) exchange.add(&fate.x[i * d * sizeof(float)], d, kFloat);
      exchange.finish().wait();
    } catch (const TransportError& error) {
      fate.message = error.what();
      fate.suspects = error.suspects();
    }
  });
  return outcome;
}

void check_results(const Outcome& outcome, const std::string& rule, Algorithm algorithm,
                   int buckets = 1) {
  const Bytes right =
      reduce({}, rule, options_of(algorithm, Integrity::kNone), buckets).fates.front().x;
  for (const test::checked::Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.empty());
    CHECK(fate.x == right);
  }
}

}  // namespace

TEST_CASE("checked voters: the result has the same bits as without checks") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched);
  const DType dtype = GENERATE(DType::kFloat32, DType::kBFloat16);
  const std::int64_t d = GENERATE(2, 5000);
  const bool is_sketched = algorithm == Algorithm::kSketched;
  const test::Simulation simulation(1);
  const auto ballot = [](int rank) { return Ballot{.vote = {.participates = rank != kBad}}; };
  for (const char* text : {"clipped_mean(f=1)", is_sketched ? "mda(f=1)" : "median"}) {
    CAPTURE(to_text(algorithm), to_text(dtype), d, text);
    const auto result_with = [&](Integrity integrity) {
      return test::reduce_together(test::random_vectors(kRanks, d, dtype), dtype, Rule::parse(text),
                                   options_of(algorithm, integrity), 2, ballot)
          .out;
    };
    CHECK(result_with(is_sketched ? Integrity::kChecked : Integrity::kAudited) ==
          result_with(Integrity::kNone));
  }
}

TEST_CASE("checked voters: each corrupted message inside a voter is sent again") {
  const auto [algorithm, buckets] = GENERATE(table<Algorithm, int>({{Algorithm::kSharded, 1},
                                                                    {Algorithm::kSharded, 2},
                                                                    {Algorithm::kRing, 1},
                                                                    {Algorithm::kSketched, 1}}));
  int altered = 0;
  for (;; ++altered) {
    CAPTURE(to_text(algorithm), buckets, altered);
    int sent = 0;
    const auto link = [&](Message& m) {
      if (m.channel == Channel::kPayload && m.peer == kBad + 1 && sent++ == altered) m.flip(2);
    };
    const Outcome outcome = reduce({.before_send = link}, "mda(f=1)",
                                   options_of(algorithm, Integrity::kChecked), buckets);
    if (sent <= altered) break;
    check_results(outcome, "mda(f=1)", algorithm, buckets);
    CHECK(outcome.warnings ==
          std::set<std::string>{"[message-resent] the link from rank 4 to rank 5 has altered a "
                                "message; rank 4 sends it again"});
  }
  // A bucket has two partial sums and a result. The others are the distances, the norm, and with
  // several buckets the flag for repairs.
  CHECK(altered == (buckets == 1 ? 5 : 9));
}

TEST_CASE("checked voters: a link that spoils the last message inside a voter fails all ranks") {
  const auto link = [](Message& m) {
    if (m.holds(Content::kCombined) && m.peer == kBad + 1) m.flip(2);
  };
  check_failure(reduce({.before_send = link}, "mda(f=1)",
                       options_of(Algorithm::kSharded, Integrity::kChecked)),
                {kBad, kBad + 1}, "the link from rank 4 to rank 5 alters messages");
}

TEST_CASE("checked voters: a corrupted slice is sent again after the next header") {
  const int altered = GENERATE(0, 1);  // the bucket
  CommunicatorOptions options = options_of(Algorithm::kSharded, Integrity::kAudited);
  options.chunk_bytes = 1024;  // Shards of at least this size are sliced.
  const auto link = [altered, headers = 0](Message& m) mutable {
    if (m.peer != kBad + kMembers) return;
    if (m.channel == Channel::kHeaders) ++headers;
    if (m.holds(Content::kOwn) && headers == altered + 1) m.flip(2);
  };
  const Outcome outcome = reduce({.before_send = link}, "mda(f=1)", options, 2);
  check_results(outcome, "mda(f=1)", Algorithm::kSharded, 2);
  CHECK(outcome.warnings == std::set<std::string>{"[message-resent] the link from rank 4 to rank 7 "
                                                  "has altered a message; rank 4 sends it again"});
}

TEST_CASE("checked voters: a repaired part reaches all ranks of its voter") {
  const std::string rule = GENERATE("median", "mda(f=1)");
  const int buckets = GENERATE(1, 2);  // Under mda, the first of two is spread before its repair.
  const Integrity integrity = GENERATE(Integrity::kChecked, Integrity::kAudited);
  CAPTURE(rule, buckets, to_text(integrity));
  const auto link = [is_first = true](Message& m) mutable {
    if (m.holds(Content::kCombined) && m.peer == 1 && std::exchange(is_first, false)) m.flip(2);
  };
  const Outcome outcome =
      reduce({.before_send = link}, rule, options_of(Algorithm::kSharded, integrity), buckets);
  check_results(outcome, rule, Algorithm::kSharded, buckets);
  CHECK(outcome.warnings.size() == 1);
}

TEST_CASE("checked voters: a bucket is spread before the results are compared, and only once") {
  std::string order;  // 's' is a part of a result inside the voter, and 'c' a table of checksums.
  const auto record = [&](Message& m) {
    if (m.holds(Content::kCombined) && m.peer == kBad + 1) order += 's';
    if (m.holds(Content::kHeld) && m.peer == 1 && order.ends_with('s')) order += 'c';
  };
  const Outcome outcome = reduce({.before_send = record}, "mda(f=1)",
                                 options_of(Algorithm::kSharded, Integrity::kChecked), 2);
  check_results(outcome, "mda(f=1)", Algorithm::kSharded, 2);
  CHECK(order == "scs");
}

TEST_CASE("checked voters: the same link is repaired in each bucket") {
  const test::Simulation simulation(1);
  int flips = 0;
  const auto link = [&, is_armed = false](Message& m) mutable {
    if (m.peer != kBad + kMembers || m.size() == 0) return;
    is_armed = is_armed || m.holds(Content::kOwn);
    // This is the first hop of the rank's own shard, so most ranks get the altered copy.
    if (!m.holds(Content::kCombined) || !std::exchange(is_armed, false)) return;
    m.flip(2);
    ++flips;
  };
  const auto script_of = [&](int rank) { return rank == kBad ? Script{link} : Script{}; };
  test::run(test::scripted_group(kRanks, script_of),
            options_of(Algorithm::kSketched, Integrity::kChecked), [](Communicator& communicator) {
              std::vector<Bytes> x(2, test::constant_vector(3, kColumns, kFloat));
              Exchange exchange = communicator.begin(Rule::parse("clipped_mean(f=1)"));
              for (Bytes& bucket : x) exchange.add(bucket.data(), kColumns, kFloat);
              exchange.finish().wait();
              test::expect(x[0] == x[1] && x[0] == test::constant_vector(3, kColumns, kFloat),
                           "the result");
            });
  CHECK(flips == 2);
}

TEST_CASE("checked voters: all_reduce on some ranks meets begin, add and finish on others") {
  const test::Simulation simulation(1);
  const auto reduce_once = [](Communicator& communicator) {
    double x = communicator.rank();
    if (communicator.rank() == kBad) {
      Exchange exchange = communicator.begin(Rule());
      exchange.add(&x, 1, DType::kFloat64);
      exchange.finish().wait();
    } else {
      communicator.all_reduce(&x, 1, DType::kFloat64, Rule()).wait();
    }
    test::expect(std::abs(x - 5.5) < 1e-12, "the mean");
  };
  CHECK_NOTHROW(
      test::run(kRanks, options_of(Algorithm::kSharded, Integrity::kChecked), reduce_once));
}

TEST_CASE("checked voters: an audit blames an owner that gives all ranks the same wrong result") {
  const auto wrong = [is_first = true](Message& m) mutable {
    if (m.holds(Content::kCombined) && std::exchange(is_first, false))
      m.source[2] ^= std::byte{0x10};
  };
  const std::string rule = GENERATE("mean", "median");
  check_failure(
      reduce({.before_send = wrong}, rule, options_of(Algorithm::kSharded, Integrity::kAudited)),
      {kBad}, "rank 4 broke the protocol: shard 4 of its result");
}

TEST_CASE("checked voters: ranks of one voter that send different headers are blamed") {
  const int lie = GENERATE(0, 1, 2);
  CAPTURE(lie);
  const auto two_faced = [lie](Message& m) {
    if (m.channel != Channel::kHeaders || m.peer / kMembers == kBad / kMembers) return;
    auto header = m.read<Header>();
    if (lie == 0) header.abstains = 1;
    if (lie == 1) header.weight = std::bit_cast<std::uint64_t>(1.0);
    if (lie == 2) header.zero = 1;
    m.write(header);
  };
  const Outcome outcome = reduce({.before_send = two_faced}, "mean",
                                 options_of(Algorithm::kSharded, Integrity::kChecked));
  for (const test::checked::Fate& fate : outcome.fates) {
    CAPTURE(fate.message, fate.suspects);
    CHECK(std::ranges::count(fate.suspects, kBad) == 1);
    CHECK(std::ranges::all_of(fate.suspects, [](int rank) { return rank / kMembers == 1; }));
  }
}

TEST_CASE("checked voters: a rank that deceives its own voter cannot get another blamed alone") {
  // It gives its voter's other ranks a false hash of the header of voter 2, and seals the row.
  const auto slanders = [is_first = std::array{true, true}](Message& m) mutable {
    if (m.channel != Channel::kDigests || m.peer / kMembers != 1) return;
    if (!std::exchange(is_first.at(m.peer > kBad ? 1 : 0), false)) return;
    auto row = m.read<std::array<integrity::Sha256, 5>>();
    row[2][0] ^= 1U;
    row[4] = integrity::sha256(std::as_bytes(std::span(row).first(4)));
    m.write(row);
  };
  check_failure(reduce({.before_send = slanders}, "mean",
                       options_of(Algorithm::kSharded, Integrity::kChecked)),
                {3, 6, 7}, "ranks 6 and 7 vote as one");
}

TEST_CASE("checked voters: a rank that tells its counterparts different norms is blamed") {
  const auto lie = [](Message& m) {
    if (m.holds(Content::kSums) && m.peer == 1) m.write(0.0);
  };
  const Outcome outcome = reduce(test::fitting_lies(lie, kMembers), "mean",
                                 options_of(Algorithm::kSharded, Integrity::kChecked));
  for (const test::checked::Fate& fate : outcome.fates) {
    CAPTURE(fate.message, fate.suspects);
    CHECK(fate.message.find("what rank 4 tells all others") != std::string::npos);
    CHECK(std::ranges::count(fate.suspects, kBad) == 1);
  }
}

}  // namespace byzccl::checked_voters_test
