// SPDX-License-Identifier: MIT
// Fused exchanges of several buckets, on the emulators. They give the same bits and reports as the
// message path, and all ranks fall back to messages from the point where fusing is impossible.

#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cmath>
#include <cstdint>
#include <limits>
#include <string>
#include <vector>

#include "kernels/fused/fused_memory.hpp"
#include "support/catch.hpp"
#include "support/every_rule.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::fused_adds_test {
namespace {

using test::Bytes;
using test::Devices;
using test::expect;
using test::NcclRank;

constexpr DType kF32 = DType::kFloat32;

struct Add {
  std::int64_t d;
  DType dtype = kF32;
  Bytes previous = {};  ///< empty: none
  int broken = 0;       ///< the number of ranks that send NaN
};

/// The vectors and the report that a rank ends with.
struct Ended {
  std::vector<Bytes> x;
  Report report;
};

/// One exchange for each rule, on each rank: [ranks][rules].
std::vector<std::vector<Ended>> exchange(int n, const std::vector<Rule>& rules,
                                         const std::vector<Add>& adds,
                                         const CommunicatorOptions& options) {
  std::vector<std::vector<Ended>> all(static_cast<std::size_t>(n));
  const auto run_rank = [&](NcclRank& rank) {
    Communicator communicator(rank.transport, options);
    auto& ended = all[static_cast<std::size_t>(communicator.rank())];
    for (const Rule& rule : rules) {
      Ended one;
      for (const Add& add : adds) {
        const int seed = static_cast<int>(one.x.size());
        one.x.push_back(communicator.rank() < add.broken
                            ? test::constant_vector(std::nan(""), add.d, add.dtype)
                            : test::random_vector(communicator.rank(), add.d, add.dtype, seed));
      }
      Exchange exchange = communicator.begin(rule);
      for (std::size_t i = 0; i < adds.size(); ++i) {
        const Bytes& previous = adds[i].previous;
        exchange.add(one.x[i].data(), adds[i].d, adds[i].dtype,
                     previous.empty() ? nullptr : previous.data());
      }
      one.report = exchange.finish().report();
      ended.push_back(std::move(one));
    }
  };
  // A group that never fuses needs no self-test, which takes longer than most exchanges.
  test::run_nccl(n, run_rank, test::Way::kControl, std::chrono::seconds(60),
                 {.fused = options.fused});
  return all;
}

/// Compares the results with the message path. Returns, for each rule, whether it was fused.
std::vector<bool> check(int n, const std::vector<Rule>& rules, const std::vector<Add>& adds,
                        const CommunicatorOptions& options) {
  CommunicatorOptions by_messages = options;
  by_messages.fused = Fused::kNever;
  const auto want = exchange(n, rules, adds, by_messages);
  const auto got = exchange(n, rules, adds, options);
  std::vector<bool> fused;
  for (std::size_t i = 0; i < rules.size(); ++i) {
    const std::string name = concat(to_text(rules[i]), " ", to_text(options.algorithm));
    CAPTURE(name, options.fused_table);
    for (std::size_t rank = 0; rank < got.size(); ++rank) {
      const bool same = got[rank][i].x == want[rank][i].x;
      CHECK(same);
      CHECK_NOTHROW(test::expect_same_report(got[rank][i].report, want[rank][i].report, name));
      CHECK(got[rank][i].report.fused == got[0][i].report.fused);
    }
    fused.push_back(got[0][i].report.fused);
  }
  return fused;
}

/// Options that select the one-shot, sharded and ring paths for small vectors.
std::vector<CommunicatorOptions> ways(int n) {
  return {{}, {.fused_table = concat(n, " sharded 0 kernel")}, {.algorithm = Algorithm::kRing}};
}

TEST_CASE("several adds have the bits and report of messages, by every rule that fuses") {
  const int n = test::kSampled ? 2 : 3;
  const Devices devices(n);
  const test::Wish wish("1");
  std::vector<Rule> rules = test::every_rule(n);
  std::erase_if(rules, [&](const Rule& rule) { return !kernels::fuses(plan(rule, n), kF32); });
  if (test::kInstrumented) rules = {Rule::parse("median"), Rule::parse("mda(f=0)")};
  const std::int64_t d = test::kInstrumented ? 7 : 3 * 1024 + 3;
  const std::vector<Add> adds = {{5}, {d}, {0}, {d + 2, DType::kBFloat16}, {9, DType::kFloat64}};
  for (const CommunicatorOptions& options : ways(n)) {
    CHECK(check(n, rules, adds, options) == std::vector<bool>(rules.size(), true));
  }
}

TEST_CASE("a previous output that is not finite counts as zeros in all adds, also earlier ones") {
  const Devices devices(2);
  const test::Wish wish("1");
  const std::vector<Rule> rules = {Rule::parse("centered_clipping(tau=1,f=0)")};
  const Bytes ones = test::constant_vector(1, 40, kF32);
  const Bytes bad = test::constant_vector(std::numeric_limits<double>::infinity(), 40, kF32);
  for (const CommunicatorOptions& options : ways(2)) {
    CHECK(check(2, rules, {{40, kF32, ones}, {40, kF32, ones}}, options)[0]);
    CHECK(check(2, rules, {{40, kF32, ones}, {40, kF32, bad}, {40, kF32, ones}}, options)[0]);
  }
}

TEST_CASE("rules that sort sums count NaN columns and fail closed as they do by messages") {
  const Devices devices(3);
  const test::Wish wish("1");
  // With one broken vector nnm leaves a row absent, which is too much for a median with f = 0.
  const std::vector<Rule> rules = {Rule::parse("nnm(f=1)+median(f=0)"),
                                   Rule::parse("nnm(f=1)+median(f=1)"), Rule::parse("bulyan(f=0)"),
                                   Rule::parse("bucketing(s=1)+median(f=0)")};
  const std::int64_t d = test::kInstrumented ? 7 : 3 * 1024 + 3;
  const Add bad{.d = d, .broken = 1};
  for (const CommunicatorOptions& options : ways(3)) {
    CHECK(check(3, rules, {{5}, bad, {d + 9}}, options) == std::vector<bool>(rules.size(), true));
    if (test::kInstrumented) break;
  }
}

TEST_CASE("an exchange without adds has nothing to reduce") {
  const Devices devices(2);
  const test::Wish wish("1");
  check(2, {Rule::parse("mda(f=0)"), Rule::parse("median")}, {}, {});
}

TEST_CASE("from an add on that no kernel can reduce, all ranks go on by messages") {
  const int n = 9;  // no kernel has registers for the distances of 9 float64 vectors
  const Devices devices(n);
  const test::Wish wish("1");
  const std::vector<Rule> rules = {Rule::parse("krum(f=1)"), Rule::parse("median")};
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    const std::vector<bool> fused =
        check(n, rules, {{40}, {50}, {60, DType::kFloat64}, {70}}, {.algorithm = algorithm});
    CHECK(fused == std::vector<bool>{false, true});
  }
  // The earlier buckets are already reduced here, and their decisions stay in the report.
  CHECK_FALSE(check(n, {Rule::parse("guarded_mean(f=1)")},
                    {{.d = 40, .broken = 1}, {60, DType::kFloat64}}, {.planned = true})[0]);
}

TEST_CASE("a later add that must go by a kernel and cannot is refused on all ranks") {
  const int n = 9;
  const Devices devices(n);
  std::vector<std::string> said(n);
  test::run_nccl(n, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire});
    const int self = communicator.rank();
    Bytes x = test::random_vector(self, 40, kF32);
    Bytes wide = test::random_vector(self, 40, DType::kFloat64);
    const Bytes before = x;
    Exchange exchange = communicator.begin(Rule::parse("krum(f=1)"));
    exchange.add(x.data(), 40, kF32);
    exchange.add(wide.data(), 40, DType::kFloat64);
    Pending pending = exchange.finish();
    said[static_cast<std::size_t>(self)] =
        test::message_of<InvalidArgument>([&] { pending.wait(); });
    expect(x == before, "a vector changed");
  });
  for (const std::string& text : said) {
    CHECK(text ==
          "fused is \"require\", but all_reduce krum(f=1) cannot be one kernel: no kernel "
          "does that for 9 vectors of float64");
  }
}

TEST_CASE("where there is no memory for a larger add, a rule without distances cuts it") {
  if (test::kTsan) {
    WARN("left out under TSan, which cannot start a thread for each lane of so many blocks");
    return;
  }
  const Devices devices(2);
  const test::Wish wish("1");
  // Flags and slots take 8 MiB of this.
  cuda_on_cpu::machine().largest_block = std::size_t{10} << 20;
  const std::vector<Rule> rules = {Rule::parse("mda(f=0)"), Rule::parse("median"),
                                   Rule::parse("mean")};
  const std::int64_t large = (std::int64_t{9} << 18) / 4;  // 2.25 MiB
  const std::vector<bool> fused =
      check(2, rules, {{100}, {large}, {100}}, {.fused_table = "2 sharded 0 kernel"});
  CHECK(fused == std::vector<bool>{false, true, true});
}

}  // namespace
}  // namespace byzccl::fused_adds_test
