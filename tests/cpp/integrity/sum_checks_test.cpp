// SPDX-License-Identifier: MIT
// Tests the checks that `sketched` runs beside its sums, in a call whose summaries travel with the
// headers.

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <byzccl/rules/sketch.hpp>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::sum_checks_test {
namespace {

using test::Bytes;
using test::Message;

constexpr int kRanks = 4;
constexpr int kBad = 2;
constexpr int kBuckets = 3;
constexpr std::int64_t kColumns = 4000;
constexpr DType kFloat = DType::kFloat32;
/// Summaries and rows are longer than this, and findings are shorter.
constexpr std::size_t kShort = 100;

struct Outcome {
  std::vector<std::vector<Bytes>> results{kRanks};
  std::vector<std::vector<Bytes>> announced{kRanks};  ///< what each callback has seen
  std::vector<std::string> errors{kRanks};
  std::set<std::string> warnings;
  bool has_compared = false;
};

/// In the second call, the link from rank kBad alters the messages for which `is_hit` holds.
Outcome reduce(const std::function<bool(const Message&)>& is_hit, std::size_t byte = 3) {
  const test::Simulation simulation(1);
  Outcome outcome;
  bool has_begun = false;
  const auto link = [&](Message& m) {
    if (!has_begun || m.size() == 0) return;
    outcome.has_compared = outcome.has_compared || m.holds(Content::kHeld);
    if (is_hit(m)) m.flip(std::min(byte, m.size() - 1), 0x40);
  };
  CommunicatorOptions options{
      .algorithm = Algorithm::kSketched, .integrity = Integrity::kChecked, .sketch_seed = 1};
  options.warn = [&](const std::string& text) { outcome.warnings.insert(text); };
  const auto script_of = [&](int rank) {
    return rank == kBad ? test::Script{link} : test::Script{};
  };
  test::run(test::scripted_group(kRanks, script_of), options, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    float first = 1;
    communicator.all_reduce(&first, 1, kFloat, Rule()).wait();
    if (rank == kBad) has_begun = true;
    std::vector<Bytes>& x = outcome.results[rank];
    for (int i = 0; i < kBuckets; ++i) x.push_back(test::random_vector(rank, kColumns, kFloat, i));
    try {
      Exchange exchange = communicator.begin(Rule::parse("clipped_mean(f=1)"));
      for (Bytes& bucket : x) {
        const auto keep = [&](const Report&) { outcome.announced[rank].push_back(bucket); };
        exchange.add_with_callback(bucket.data(), kColumns, kFloat, nullptr, keep);
      }
      exchange.finish().wait();
    } catch (const TransportError& error) {
      outcome.errors[rank] = error.what();
    }
  });
  return outcome;
}

/// Selects the message with the given number among those of one kind for the next rank.
auto only(int number, bool (*is_of_kind)(const Message&)) {
  return [=, seen = 0](const Message& m) mutable {
    return m.goes_to_next_rank() && is_of_kind(m) && seen++ == number;
  };
}

void check_results(const Outcome& outcome) {
  const std::vector<Bytes> right = reduce([](const Message&) { return false; }).results.front();
  CHECK(outcome.errors == std::vector<std::string>(kRanks));
  CHECK(std::ranges::count(outcome.results, right) == kRanks);
  for (const std::vector<Bytes>& announced : outcome.announced) {
    CHECK(std::equal(announced.begin(), announced.end(), right.begin()));
  }
}

}  // namespace

TEST_CASE("sum checks: a corrupted summary is sent again") {
  const int bucket = GENERATE(0, 1, 2);
  const Outcome outcome = reduce(only(bucket, [](const Message& m) {
    return m.channel == Channel::kDigests && m.size() > kShort;
  }));
  check_results(outcome);
  CHECK(outcome.warnings == std::set<std::string>{"[message-resent] the link from rank 2 to rank 3 "
                                                  "has altered a message; rank 2 sends it again"});
  CHECK(!outcome.has_compared);
}

TEST_CASE("sum checks: a rank that gets a corrupted row relies on the others") {
  const int bucket = GENERATE(0, 1, 2);
  const std::size_t byte = GENERATE(3, 19);  // in the digest, or in the sketch
  CAPTURE(bucket, byte);
  const Outcome outcome =
      reduce(only(bucket, [](const Message& m) { return m.channel == Channel::kAccounts; }), byte);
  check_results(outcome);
  CHECK(outcome.announced[0].size() == kBuckets - 1);
  CHECK(std::ssize(outcome.announced[kBad + 1]) == bucket);
  CHECK(outcome.warnings ==
        std::set<std::string>{"[check-damaged] a link to rank 3 has altered the check of a sum, "
                              "which other ranks have verified"});
  CHECK(!outcome.has_compared);
}

TEST_CASE("sum checks: a result that differs is repaired, and is not announced before that") {
  const int bucket = GENERATE(0, 1, 2);
  CAPTURE(bucket);
  const int last_hop = bucket * (kRanks - 1) + kRanks - 2;
  const Outcome outcome =
      reduce(only(last_hop, [](const Message& m) { return m.holds(Content::kCombined); }));
  check_results(outcome);
  for (const auto& announced : outcome.announced) CHECK(std::ssize(announced) == bucket);
  CHECK(outcome.warnings.size() == 1);
}

TEST_CASE("sum checks: a wrong sum that all ranks share is never announced") {
  const int bucket = GENERATE(0, 1, 2);
  const Outcome outcome =
      reduce(only(bucket * (kRanks - 1), [](const Message& m) { return m.holds(Content::kOwn); }));
  for (int rank = 0; rank < kRanks; ++rank) {
    CHECK(outcome.errors[rank].find(concat("has altered the sum of add ", bucket)) !=
          std::string::npos);
    CHECK(std::ssize(outcome.announced[rank]) == bucket);
  }
}

TEST_CASE("sum checks: a rank that has miscalculated its weight cannot verify the sum alone") {
  const test::Simulation simulation(1);
  // Its own norm changes in its memory after all ranks have confirmed the summaries.
  const auto memory_fault = [summary = std::span<std::byte>()](Message& m) mutable {
    if (m.channel != Channel::kDigests) return;
    if (m.size() > kShort) {
      summary = m.source;
    } else if (!summary.empty() && m.peer == kBad - 1) {
      const float norm = 1000;
      std::memcpy(&summary[rules::kNormAt * sizeof norm], &norm, sizeof norm);
      summary = {};
    }
  };
  const auto script_of = [&](int rank) {
    return rank == kBad ? test::Script{memory_fault} : test::Script{};
  };
  std::vector<std::string> errors(kRanks);
  test::run(test::scripted_group(kRanks, script_of),
            {.algorithm = Algorithm::kSketched, .integrity = Integrity::kChecked},
            [&](Communicator& communicator) {
              const int rank = communicator.rank();
              float first = 1;
              communicator.all_reduce(&first, 1, kFloat, Rule()).wait();
              Bytes x = rank == kBad ? test::constant_vector(1000, kColumns, kFloat)
                                     : test::random_vector(rank, kColumns, kFloat);
              try {
                communicator
                    .all_reduce(x.data(), kColumns, kFloat, Rule::parse("clipped_mean(f=1)"))
                    .wait();
              } catch (const TransportError& error) {
                errors[rank] = error.what();
              }
            });
  errors.erase(errors.begin() + kBad);
  for (const std::string& error : errors) {
    CHECK(error.find("has altered the sum of add 0") != std::string::npos);
  }
}

TEST_CASE("sum checks: a corrupted finding blames the link") {
  const int finding = GENERATE(range(0, kBuckets + 1));
  const std::size_t byte = GENERATE(0, 31);  // in the finding, or in its checksum
  CAPTURE(finding, byte);
  const auto is_finding = [](const Message& m) {
    return m.channel == Channel::kDigests && m.size() < kShort;
  };
  CHECK(reduce(only(finding, is_finding), byte)
            .errors[kBad + 1]
            .find("the link from rank 2 to rank 3 alters messages") != std::string::npos);
}

}  // namespace byzccl::sum_checks_test
