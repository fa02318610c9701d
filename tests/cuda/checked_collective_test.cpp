// SPDX-License-Identifier: MIT
// integrity="checked" and "audited" with device vectors give the same bits as no checks, however
// the NCCL communicator was created.

#include <byzccl/byzccl.hpp>
#include <cstddef>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::checked_collective_test {
namespace {

using test::Bytes;
using test::expect;
using test::NcclRank;
using test::run_nccl;
using test::Way;

constexpr DType kF32 = DType::kFloat32;

struct Setting {
  int n = 4;
  Algorithm algorithm = Algorithm::kSharded;
  Way way = Way::kControl;
};

/// Returns, for each rank, the concatenated outputs of all calls.
std::vector<Bytes> results(const Setting& setting, Integrity integrity) {
  const int n = setting.n;
  std::vector<std::string> rules{concat("mda(f=", (n - 1) / 2, ")"), "mean", "median",
                                 "clip(tau=1)+mean", "centered_clipping(tau=1)"};
  if (test::kSampled) rules = {rules[0], "median"};
  if (test::kTsan) rules.resize(1);
  const std::int64_t longest = test::kTsan ? 9 : 1500;
  std::vector<Bytes> all(static_cast<std::size_t>(n));
  const auto work = [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.algorithm = setting.algorithm,
                                               .integrity = integrity,
                                               .audit_rate = 1,
                                               .chunk_bytes = 4096});
    Bytes& mine = all[static_cast<std::size_t>(communicator.rank())];
    const auto keep = [&](const Bytes& x) { mine.insert(mine.end(), x.begin(), x.end()); };
    for (const std::string& text : rules) {
      const Rule rule = Rule::parse(text);
      for (const std::int64_t d : {std::int64_t{0}, longest * n}) {
        const Bytes own = test::random_vector(communicator.rank(), d, kF32);
        Bytes x = own;
        communicator.all_reduce(x.data(), d, kF32, rule).report();
        keep(x);
        if (test::kTsan) continue;  // a checksum takes 256 threads
        x = own;
        communicator.reduce(x.data(), d, kF32, rule, n - 1).report();
        if (communicator.rank() == n - 1) keep(x);
        x = own;
        Bytes part(own.size() / static_cast<std::size_t>(n));
        communicator.reduce_scatter(x.data(), part.data(), d, kF32, rule).report();
        keep(part);
        Bytes second = test::random_vector(communicator.rank(), 700, kF32, 1);
        Exchange exchange = communicator.begin(rule);
        exchange.add(x.data(), d, kF32);
        exchange.add(second.data(), 700, kF32);
        exchange.finish().report();
        keep(x);
        keep(second);
      }
    }
  };
  run_nccl(n, work, setting.way);
  return all;
}

}  // namespace

TEST_CASE("no result depends on the integrity that ranks with devices ask for") {
  Setting setting;
  setting.algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  setting.n = test::kTsan ? 2 : GENERATE(1, test::kSampled ? 3 : 4);
  CAPTURE(setting.n, to_text(setting.algorithm));
  const std::vector<Bytes> plain = results(setting, Integrity::kNone);
  if (!test::kTsan) CHECK(results(setting, Integrity::kChecked) == plain);
  CHECK(results(setting, Integrity::kAudited) == plain);  // includes the checks
}

TEST_CASE("ranks check each other where there is nothing but NCCL") {
  if (test::kTsan) return;
  const Setting setting{.n = 3, .way = Way::kId};
  CHECK(results(setting, Integrity::kAudited) == results(setting, Integrity::kNone));
}

TEST_CASE("messages that are to be checked cannot be one kernel") {
  const test::Wish wish("1");
  for (const Fused fused : {Fused::kRequire, Fused::kAuto}) {
    run_nccl(2, [&](NcclRank& rank) {
      Communicator communicator(rank.transport, {.fused = fused, .integrity = Integrity::kChecked});
      Bytes x = test::random_vector(communicator.rank(), 100, kF32);
      const auto reduce = [&] {
        return communicator.all_reduce(x.data(), 100, kF32, Rule::parse("mean")).report();
      };
      if (fused == Fused::kAuto) return expect(!reduce().fused, "it was one kernel");
      const std::string said = test::message_of<InvalidArgument>([&] { reduce(); });
      expect(said ==
                 "fused is \"require\", but all_reduce mean cannot be one kernel: integrity is "
                 "\"checked\"",
             said);
    });
  }
}

}  // namespace byzccl::checked_collective_test
