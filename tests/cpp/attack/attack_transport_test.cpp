// SPDX-License-Identifier: MIT
// Shows exactly which results each rank gets when one rank falsifies its messages. Integrity checks
// are off, so nothing is detected.

#include <byzccl/attack.hpp>
#include <byzccl/attack_transport.hpp>
#include <byzccl/byzccl.hpp>
#include <byzccl/rules/grid.hpp>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/sanitizers.hpp"
#include "support/simulation.hpp"

namespace byzccl::test::attack_transport_test {
namespace {

// The tests compare an exchange of five ranks, one of them malicious, with an honest exchange.

constexpr int kRanks = 5;

struct Setting {
  Algorithm algorithm;
  std::string attack;
  int liar;
  DType dtype = DType::kFloat32;
  std::vector<std::int64_t> adds{5000, 1, 2048};  ///< d of each bucket
  std::size_t chunk_bytes = std::size_t{4} << 20;
};

/// The results, indexed by [rank][bucket].
using Results = std::vector<std::vector<Bytes>>;

using Alter = std::function<void(Bytes& x, int rank, std::int64_t d)>;

/// Multiplies elements [begin, end) of x by `factor`, rounding once.
void scale(Bytes& x, std::int64_t begin, std::int64_t end, DType dtype, double factor) {
  with_dtype(dtype, [&]<class T>(Type<T>) {
    for (std::int64_t c = begin; c < end; ++c) {
      T value;
      std::byte* const at = x.data() + static_cast<std::size_t>(c) * sizeof(T);
      std::memcpy(&value, at, sizeof(T));
      value = narrow<T>(static_cast<Compute<T>>(factor) * widen(value));
      std::memcpy(at, &value, sizeof(T));
    }
  });
}

Bytes vector_of(int rank, std::size_t add, const Setting& s) {
  Bytes x = random_vector(rank, s.adds[add], s.dtype, static_cast<int>(add));
  if (rank == kRanks - 1) scale(x, 0, s.adds[add], s.dtype, 8);
  return x;
}

Results all_reduce(const Setting& s, const std::string& rule,
                   const std::vector<std::shared_ptr<Transport>>& ends, const Alter& alter) {
  // Simulated threads switch much faster, but only real ones can race.
  std::optional<Simulation> simulation;
  if (!kTsan) simulation.emplace(1);
  Results results(kRanks);
  run(kRanks, [&](int rank) {
    const auto r = static_cast<std::size_t>(rank);
    Communicator communicator(
        ends[r], {.algorithm = s.algorithm, .chunk_bytes = s.chunk_bytes, .tests_results = false});
    for (std::size_t a = 0; a < s.adds.size(); ++a) {
      results[r].push_back(vector_of(rank, a, s));
      alter(results[r].back(), rank, s.adds[a]);
    }
    Exchange exchange = communicator.begin(Rule::parse(rule));
    for (std::size_t a = 0; a < s.adds.size(); ++a) {
      exchange.add(results[r][a].data(), s.adds[a], s.dtype);
    }
    exchange.finish().wait();
  });
  return results;
}

/// The first column of a rank's shard in a bucket of d columns.
std::int64_t first_column(std::int64_t d, int rank) {
  return rules::grid(d, kRanks).first_column(rank);
}

/// Runs the exchange with one deceiving transport. The last rank's vector is scaled by 8.
Results deceived(const Setting& setting, const std::string& rule) {
  auto ends = local_transports(kRanks);
  auto& liar = ends[static_cast<std::size_t>(setting.liar)];
  liar = deceiving_transport(liar, Attack::parse(setting.attack));
  return all_reduce(setting, rule, ends, [](Bytes&, int, std::int64_t) {});
}

/// Runs the exchange over honest transports, after `alter` has changed each rank's buckets x [d].
Results honest(const Setting& setting, const std::string& rule, const Alter& alter) {
  return all_reduce(setting, rule, local_transports(kRanks), alter);
}

// Distance-based rules, a coordinate-wise rule, the mean, and each kind of pre-aggregation.
const std::vector<std::string> kRules{
    "krum(f=1)", "median",           "mean",
    "mda(f=1)",  "clip(tau=9)+mean", "bucketing(s=2)+clip(tau=40)+nnm(f=0)+geometric_median"};

void unaltered(Bytes&, int, std::int64_t) {}

std::vector<Setting> settings(Algorithm algorithm, const std::string& attack) {
  std::vector<Setting> all;
  for (const DType dtype : {DType::kFloat32, DType::kFloat16, DType::kBFloat16, DType::kFloat64}) {
    if (kInstrumented && dtype != DType::kFloat16) continue;
    all.push_back({algorithm, attack, 2, dtype});
  }
  all.push_back({algorithm, attack, 4, DType::kFloat32, {5000}, 512});
  all.push_back({algorithm, attack, 0, DType::kFloat32, {7}});
  all.push_back({algorithm, attack, 1, DType::kFloat32, {0, 6000}, 100});
  return all;
}

// Calls check(setting, rule, results) for each rule in each setting.
template <class Check>
void for_all(Algorithm algorithm, const std::string& attack, Check&& check) {
  for (const Setting& s : settings(algorithm, attack)) {
    for (const std::string& rule : kRules) {
      CAPTURE(s.attack, rule, s.liar, to_text(s.dtype), s.adds, s.chunk_bytes);
      check(s, rule, deceived(s, rule));
    }
  }
}

}  // namespace

// Each column has one owner, so no rank sees two versions of it. The effect is the same as if the
// malicious rank had contributed a different vector.
TEST_CASE("sharded: equivocation is one more bad vector, and replicas stay identical") {
  for_all(Algorithm::kSharded, "equivocate(scale=3)",
          [](const Setting& s, const std::string& rule, const Results& results) {
            const Results want = honest(s, rule, [&](Bytes& x, int rank, std::int64_t d) {
              if (rank != s.liar) return;
              for (const int offset : {1, 3}) {
                const int owner = (rank + offset) % kRanks;
                scale(x, first_column(d, owner), first_column(d, owner + 1), s.dtype, -3);
              }
            });
            CHECK(results == want);
          });
}

// In a ring, a rank sends only to one neighbour, which forwards what it got. All other ranks
// therefore see one version, and the malicious rank sees another.
TEST_CASE("ring: all but the equivocating rank itself see one vector") {
  for_all(Algorithm::kRing, "equivocate(scale=3)",
          [](const Setting& s, const std::string& rule, const Results& results) {
            const Results own = honest(s, rule, unaltered);
            const Results others = honest(s, rule, [&](Bytes& x, int rank, std::int64_t d) {
              if (rank == s.liar) scale(x, 0, d, s.dtype, -3);
            });
            for (int rank = 0; rank < kRanks; ++rank) {
              const auto r = static_cast<std::size_t>(rank);
              CHECK(results[r] == (rank == s.liar ? own[r] : others[r]));
            }
            // The replicas therefore diverge if the rule uses that vector.
            if (rule == "mean") CHECK(own != others);
          });
}

TEST_CASE("sharded: a tampering owner changes its shard on all other ranks") {
  for_all(Algorithm::kSharded, "tamper(scale=2)",
          [](const Setting& s, const std::string& rule, const Results& results) {
            const Results right = honest(s, rule, unaltered);
            for (int rank = 0; rank < kRanks; ++rank) {
              const auto r = static_cast<std::size_t>(rank);
              std::vector<Bytes> want = right[r];
              for (std::size_t a = 0; a < s.adds.size() && rank != s.liar; ++a) {
                const std::int64_t d = s.adds[a];
                scale(want[a], first_column(d, s.liar), first_column(d, s.liar + 1), s.dtype, -2);
              }
              CHECK(results[r] == want);
            }
          });
}

// Rank k receives rank o's vector through the malicious rank if that rank lies between o and k in
// the direction of the ring. The malicious rank and its left neighbour receive nothing through it.
TEST_CASE("ring: what a relay tampers with differs from rank to rank") {
  for_all(Algorithm::kRing, "tamper(scale=2)",
          [](const Setting& s, const std::string& rule, const Results& results) {
            const auto steps = [](int from, int to) { return (to - from + kRanks) % kRanks; };
            for (int rank = 0; rank < kRanks; ++rank) {
              const Results seen = honest(s, rule, [&](Bytes& x, int origin, std::int64_t d) {
                const bool through = origin != s.liar && rank != s.liar &&
                                     steps(origin, s.liar) < steps(origin, rank);
                if (through) scale(x, 0, d, s.dtype, -2);
              });
              const auto r = static_cast<std::size_t>(rank);
              CHECK(results[r] == seen[r]);
            }
            const std::size_t left = static_cast<std::size_t>((s.liar + kRanks - 1) % kRanks);
            CHECK(results[left] == results[static_cast<std::size_t>(s.liar)]);
            const std::size_t right = static_cast<std::size_t>((s.liar + 1) % kRanks);
            if (rule == "mean") CHECK(results[right] != results[left]);
          });
}

TEST_CASE("A tampering owner reaches every rank that wants its columns") {
  for (const std::string rule : {"krum(f=1)", "median"}) {
    for (const bool lies : {false, true}) {
      CAPTURE(rule, lies);
      constexpr std::int64_t kColumns = 10240;
      auto ends = local_transports(kRanks);
      if (lies) ends[1] = deceiving_transport(ends[1], Attack::parse("tamper"));
      std::vector<Bytes> parts(kRanks, Bytes(kColumns / kRanks * 4));
      std::vector<Bytes> x;
      for (int rank = 0; rank < kRanks; ++rank) {
        x.push_back(random_vector(rank, kColumns, DType::kFloat32));
      }
      std::vector<Bytes> reduced = x;
      run(kRanks, [&](int rank) {
        const auto r = static_cast<std::size_t>(rank);
        Communicator communicator(ends[r], {.tests_results = false});
        communicator
            .reduce_scatter(x[r].data(), parts[r].data(), kColumns, DType::kFloat32,
                            Rule::parse(rule))
            .wait();
        communicator.reduce(reduced[r].data(), kColumns, DType::kFloat32, Rule::parse(rule), 3)
            .wait();
      });
      Bytes want = expected_of(x, kColumns, DType::kFloat32, Rule::parse(rule)).out;
      Bytes all;
      for (const Bytes& part : parts) all.insert(all.end(), part.begin(), part.end());
      // With two tiles per shard, each rank's output is exactly the shard that it owns, so no
      // result passes through the malicious rank.
      CHECK(all == want);
      if (lies) {
        scale(want, first_column(kColumns, 1), first_column(kColumns, 2), DType::kFloat32, -1);
      }
      CHECK(reduced[3] == want);
      CHECK(reduced[1] == x[1]);
    }
  }
}

TEST_CASE("A liar keeps to the protocol after calls that did not go on") {
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    auto ends = local_transports(3);
    ends[0] = deceiving_transport(ends[0], Attack::parse("tamper(scale=-1)"));  // changes nothing
    std::vector<Bytes> x;
    for (int rank = 0; rank < 3; ++rank) {
      x.push_back(random_vector(rank, 100, DType::kFloat32));
    }
    const Bytes want = expected_of(x, 100, DType::kFloat32, Rule::parse("median"), {.step = 1}).out;
    run(3, [&](int rank) {
      Communicator communicator(ends[static_cast<std::size_t>(rank)], {.algorithm = algorithm});
      Bytes& mine = x[static_cast<std::size_t>(rank)];
      const Rule rule = Rule::parse(rank == 1 ? "mean" : "median");
      const std::string message = message_of<MismatchError>(
          [&] { communicator.all_reduce(mine.data(), 100, DType::kFloat32, rule).wait(); });
      expect(message.starts_with("ranks disagree on rule"), message);
      communicator.all_reduce(mine.data(), 100, DType::kFloat32, Rule::parse("median")).wait();
      expect(mine == want, "another result");
    });
  }
}

TEST_CASE("A tampering owner alters each add in its own dtype") {
  constexpr std::int64_t kColumns = 3072;
  for (const bool wide_first : {false, true}) {
    const DType first = wide_first ? DType::kFloat64 : DType::kFloat32;
    const DType second = wide_first ? DType::kFloat32 : DType::kFloat64;
    auto ends = local_transports(3);
    ends[0] = deceiving_transport(ends[0], Attack::parse("tamper"));
    std::vector<Bytes> a(3), b(3);
    run(3, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      a[r] = constant_vector(1, kColumns, first);
      b[r] = constant_vector(1, kColumns, second);
      Communicator communicator(ends[r], {.tests_results = false});
      Exchange exchange = communicator.begin(Rule::parse("krum(f=0)"));
      exchange.add(a[r].data(), kColumns, first);
      exchange.add(b[r].data(), kColumns, second);
      exchange.finish().wait();
    });
    for (const DType dtype : {first, second}) {
      Bytes want = constant_vector(1, kColumns, dtype);
      scale(want, 0, rules::grid(kColumns, 3).columns(0), dtype, -1);
      const std::vector<Bytes>& got = dtype == first ? a : b;
      CAPTURE(wide_first, to_text(dtype));
      CHECK(got[1] == want);
      CHECK(got[2] == want);
    }
  }
}

TEST_CASE("A deceiving transport sends no payload that it cannot tell the content of") {
  const auto liar = deceiving_transport(local_transports(2)[0], Attack::parse("tamper"));
  const float x = 1;
  CHECK(message_of<Error>([&] { liar->send(1, &x, sizeof(x)); }) ==
        "an adversary met a message of 4 bytes without a tag");
}

TEST_CASE("Only an attack on messages makes a deceiving transport") {
  CHECK(message_of<InvalidArgument>([] {
          deceiving_transport(local_transports(1)[0], Attack::parse("alie(z=1)"));
        }).find("alie does not act on messages") == 0);
  CHECK_THROWS_AS(deceiving_transport(nullptr, Attack::parse("tamper")), InvalidArgument);
}

}  // namespace byzccl::test::attack_transport_test
