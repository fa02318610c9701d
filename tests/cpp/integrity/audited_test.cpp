// SPDX-License-Identifier: MIT
// Tests integrity="audited": an owner that sends all ranks the same wrong result is detected.

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_digests.hpp"
#include "support/simulation.hpp"

namespace byzccl::audited_test {
namespace {

using test::Bytes;
using test::fitting_lies;
using test::Message;
using test::Script;
using namespace test::checked;

constexpr int kOwner = 2;

/// Like wrong_result(), for the sums of a shard. They get a matching seal when they are sent again.
Script wrong_sums() {
  return {.before_send = [is_first = true](Message& m) mutable {
    if (m.holds(Content::kSums) && std::exchange(is_first, false)) m.source[2] ^= std::byte{1};
  }};
}

/// Simulates faulty memory: corrupts rank 0's columns after their checksum has been verified.
Script bad_memory() {
  const auto columns = std::make_shared<std::byte*>();
  const auto send = [=, digests = kRanks - 1](Message& m) mutable {
    if (m.channel == Channel::kDigests && digests-- == 0) (*columns)[2] ^= std::byte{1};
  };
  const auto recv = [=](int peer, void* data, Channel channel) {
    if (peer != 0 || channel != Channel::kPayload || *columns != nullptr) return;
    *columns = static_cast<std::byte*>(data);
  };
  return {.before_send = send, .before_recv = recv};
}

/// Whether it has the size of an audit's finding. The first such message to a peer only confirms
/// that the rank has the columns.
bool is_word(const Message& m) {
  return m.holds(Content::kHeld) && m.size() == sizeof(std::int32_t);
}

/// Replaces a rank's audit finding, in its own memory, with an accusation of rank `with`.
Script accuse(std::int32_t with) {
  return {.before_send = [=, words = 0](Message& m) mutable {
    if (!is_word(m) || !m.goes_to_next_rank() || words++ != 1) return;
    std::ranges::copy(std::as_bytes(std::span(&with, 1)), m.source.begin());
  }};
}

/// Runs fn on each rank in a simulation. A rank audits another in the fraction `rate` of its calls.
void run_audited(std::uint64_t seed, double rate, const std::function<Script(int rank)>& script_of,
                 const std::function<void(Communicator&)>& fn) {
  const test::Simulation simulation(seed);
  const test::Transports ends = test::scripted_group(kRanks, script_of);
  test::run(ends, {.integrity = Integrity::kAudited, .audit_rate = rate}, fn);
}

void check_all(const Scripts& scripts, const std::string& rule, const std::vector<int>& suspects,
               const std::string& says) {
  Outcome outcome;
  std::uint64_t seed = 1;
  do {  // until some rank audits the bad one
    outcome = reduce_over(scripts, Algorithm::kSharded, rule, Integrity::kAudited, seed);
  } while (outcome.fates[0].message.empty() && ++seed < 20);
  CAPTURE(rule);
  check_failure(outcome, suspects, says);
}

}  // namespace

TEST_CASE("an owner that gives all the same wrong result is named alone") {
  for (const char* rule : {"mean", "median", "krum(f=0)", "nnm(f=1)+median"}) {
    check_all(only_rank(kOwner, wrong_result()), rule, {kOwner},
              "rank 2 broke the protocol: shard 2 of its result is not what the rule makes of the "
              "vectors");
  }
}

TEST_CASE("an owner that gives all the same wrong sums is named alone") {
  for (const char* rule : {"krum(f=0)", "clip(tau=1)+mean", "arc+mda(f=1)", "geometric_median"}) {
    check_all(only_rank(kOwner, wrong_sums()), rule, {kOwner},
              "rank 2 broke the protocol: its sums over shard 2 are not those of the vectors");
  }
}

TEST_CASE("an owner that combines other columns than it was sent is named with their rank") {
  for (const char* rule : {"median", "mda(f=1)"}) {
    const auto scripts = [](int rank, Bytes&) { return rank == kOwner ? bad_memory() : Script{}; };
    check_all(scripts, rule, {0, kOwner},
              "rank 2 combined other columns of rank 0 than rank 0 says that it sent");
  }
}

TEST_CASE("a rank that accuses an honest owner is named with it") {
  // The seed decides which owner rank 1 audits.
  std::set<std::vector<int>> named;
  for (std::uint64_t seed = 1; seed < 10; ++seed) {
    const Outcome outcome = reduce_over(only_rank(1, accuse(3)), Algorithm::kSharded, "median",
                                        Integrity::kAudited, seed);
    for (const Fate& fate : outcome.fates) {
      CAPTURE(fate.message);
      CHECK(fate.message.starts_with("rank 1 finds a fault in what rank "));
      CHECK(fate.message.find(" combined, and others cannot confirm it") != std::string::npos);
      named.insert(fate.suspects);
    }
  }
  CHECK(named == std::set<std::vector<int>>{{0, 1, 3}, {1, 2, 3}, {1, 3}});
}

TEST_CASE("audit: accusing a nonexistent rank blames the accuser") {
  for (const std::int32_t nobody : {-2, kRanks}) {
    check_all(only_rank(1, accuse(nobody)), "median", {1},
              concat("rank 1 broke the protocol: it accuses rank ", nobody));
  }
}

TEST_CASE("a rank that accuses another one to some alone is named, and no honest one alone") {
  for (const int few : {1, 3}) {
    const auto accuse_to_few = [few, words = 0](Message& m) mutable {
      if (is_word(m) && words++ / (kRanks - 1) == 1 && m.peer < few) m.write(std::int32_t{3});
    };
    const Outcome outcome = reduce_over(only_rank(1, fitting_lies(accuse_to_few)),
                                        Algorithm::kSharded, "median", Integrity::kAudited);
    for (const Fate& fate : outcome.fates) {
      CAPTURE(few, fate.message);
      CHECK(fate.message.find("what rank 1 tells all others is not the same on all ranks") !=
            std::string::npos);
      CHECK(std::count(fate.suspects.begin(), fate.suspects.end(), 1) == 1);
    }
  }
}

TEST_CASE("a rank whose seal is false is named, whether it repeats that or not") {
  for (const int times : {1, 100}) {
    const auto seal = [times, lies = 0](Message& m) mutable {
      const bool is_seal = m.holds(Content::kHeld) && m.size() == 3 * sizeof(std::uint64_t);
      if (is_seal && lies++ < times) m.flip(m.size() - 1);
    };
    const Outcome outcome = reduce_over(only_rank(1, fitting_lies(seal)), Algorithm::kSharded,
                                        "mean", Integrity::kAudited);
    for (const Fate& fate : outcome.fates) {
      CAPTURE(times, fate.message, fate.suspects);
      CHECK(std::count(fate.suspects.begin(), fate.suspects.end(), 1) == 1);
    }
  }
}

TEST_CASE("audit: a seed that does not match its commitment blames its sender") {
  const auto reveal = [](Message& m) {
    if (m.size() == kRevealingBytes) m.flip(m.size() - kDigestBytes - 1);
  };
  check_all(only_rank(1, test::sealed_lies(reveal)), "mean", {1},
            "rank 1 broke the protocol: its revealed seed does not match its commitment");
}

// The last rank owns all columns of such a short vector. Rank 1 accuses whichever rank it audits,
// and the error names that rank.
TEST_CASE("ranks that own no columns are audited as well") {
  const std::int64_t d = GENERATE(1, 2);
  std::set<std::string> audited;
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    const auto script_of = [](int rank) { return rank == 1 ? accuse(3) : Script{}; };
    run_audited(seed, 1, script_of, [&](Communicator& communicator) {
      const int rank = communicator.rank();
      Bytes x = test::constant_vector(rank, 4, DType::kFloat32);
      try {
        communicator.all_reduce(x.data(), d, DType::kFloat32, Rule::parse("median")).wait();
      } catch (const TransportError& error) {
        const std::string said = error.what();
        if (rank == 0) audited.insert(said.substr(0, said.find(" combined")));
      }
    });
  }
  const std::string finds = "rank 1 finds a fault in what rank ";
  CHECK(audited == std::set<std::string>{finds + "0", finds + "2", finds + "3"});
}

TEST_CASE("an audit accuses no honest rank that owns no columns") {
  const auto honest = [](int) { return Script{}; };
  run_audited(1, 1, honest, [](Communicator& communicator) {
    const int rank = communicator.rank();
    for (const std::int64_t d : {0, 1, 2}) {
      for (const char* rule : {"median", "krum(f=0)", "clip(tau=1)+mean"}) {
        Bytes x = test::constant_vector(rank, 4, DType::kFloat32);
        const Report report =
            communicator.all_reduce(x.data(), d, DType::kFloat32, Rule::parse(rule)).report();
        test::expect(!report.failed && report.healed.empty(), rule);
      }
    }
  });
}

// The last rank owns all of such a short vector. It alters the columns that rank 0 gets.
TEST_CASE("a wrong result that one rank gets is found when that rank audits its owner") {
  constexpr int kLast = kRanks - 1;
  const bool scatters = GENERATE(false, true);
  const Rule rule = Rule::parse("mean");
  int found = 0;
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    const auto script_of = [](int rank) { return rank == kLast ? wrong_result() : Script{}; };
    run_audited(seed, 1, script_of, [&](Communicator& ranks) {
      const int rank = ranks.rank();
      Bytes x = test::constant_vector(rank, kRanks, DType::kFloat32);
      float out = 0;
      try {
        (scatters ? ranks.reduce_scatter(x.data(), &out, kRanks, DType::kFloat32, rule)
                  : ranks.reduce(x.data(), kRanks, DType::kFloat32, rule, 0))
            .wait();
      } catch (const TransportError& error) {
        test::expect(error.suspects() == std::vector<int>{0, kLast}, error.what());
        if (rank == 0) ++found;
      }
    });
  }
  CAPTURE(found);
  CHECK((found >= 4 && found <= 16));  // the probability is 1 / (n - 1)
}

TEST_CASE("a lying owner is caught after as many calls as the guide says") {
  constexpr double kRate = 0.2;
  constexpr int kGroups = 200;   // The standard error of the mean is then about 6 %.
  const int f = GENERATE(1, 2);  // the second malicious rank is an accomplice that never accuses
  const auto keep_quiet = [](Message& m) {
    if (is_word(m)) std::ranges::fill(m.source, std::byte{0xff});
  };
  const auto script_of = [&](int rank) {
    if (rank == 0 && f == 2) return Script{.before_send = keep_quiet};
    return rank == kOwner ? wrong_result() : Script{};
  };
  int calls = 0;
  for (std::uint64_t group = 0; group < kGroups; ++group) {
    std::vector<int> lived(kRanks);
    run_audited(group, kRate, script_of, [&](Communicator& communicator) {
      const int rank = communicator.rank();
      Bytes x = test::constant_vector(rank, 4096, DType::kFloat32);
      try {
        for (;; ++lived[rank]) {
          communicator.all_reduce(x.data(), 4096, DType::kFloat32, Rule::parse("median")).wait();
        }
      } catch (const TransportError& error) {
        test::expect(error.suspects() == std::vector<int>{kOwner}, error.what());
      }
    });
    CHECK(lived == std::vector<int>(kRanks, lived[0]));
    calls += lived[0] + 1;
  }
  const double mean = static_cast<double>(calls) / kGroups;
  const double promised = (kRanks - 1) / (kRate * (kRanks - f));
  CAPTURE(f, mean, promised);
  CHECK(std::fabs(mean / promised - 1) < 0.15);
}

}  // namespace byzccl::audited_test
