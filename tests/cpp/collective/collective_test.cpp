// SPDX-License-Identifier: MIT
// Collectives on the host beyond contract_test: bad values, long vectors, and the bytes sent.

#include <cmath>
#include <cstring>
#include <limits>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/sanitizers.hpp"

namespace byzccl::collective_test {
namespace {

using test::Bytes;
using test::expect;

TEST_CASE("bad vectors are data: NaN, infinities, and more of them than f") {
  const int n = 7;
  const int f = 1;
  const std::int64_t d = 3000;
  const double bad = GENERATE(1e30, std::numeric_limits<double>::infinity(),
                              std::numeric_limits<double>::quiet_NaN());
  const int liars = test::kInstrumented ? 2 : GENERATE(1, 2);
  CAPTURE(bad, liars);
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const auto vector_of = [&](int rank) {
    return rank < liars ? test::constant_vector(bad, d, DType::kFloat32)
                        : test::random_vector(rank, d, DType::kFloat32);
  };
  std::vector<Bytes> x;
  for (int rank = 0; rank < n; ++rank) x.push_back(vector_of(rank));
  for (const char* text :
       {"krum(f=1)", "mda(f=1)", "bulyan(f=1)", "median(f=1)", "trimmed_mean(f=1)",
        "guarded_mean(f=1)", "geometric_median(f=1)", "multi_bulyan(f=1)", "cge(f=1)", "smea(f=1)",
        "caf(f=1)", "faba(f=1)", "meamed(f=1)", "phocas(f=1)"}) {
    CAPTURE(text);
    const Rule rule = Rule::parse(text);
    const test::Expected expected = test::expected_of(x, d, DType::kFloat32, rule);
    Report report;
    test::run(n, {.algorithm = algorithm}, [&](Communicator& communicator) {
      Bytes mine = vector_of(communicator.rank());
      Pending pending = communicator.all_reduce(mine.data(), d, DType::kFloat32, rule);
      pending.wait();
      expect(mine == expected.out, text);
      test::expect_same_report(pending.report(), expected.report, text);
      if (communicator.rank() == 0) report = pending.report();
    });
    float first = 0;
    std::memcpy(&first, expected.out.data(), sizeof first);
    // 1e30 is finite as a coordinate, but its square overflows in a distance.
    const bool beyond = liars > f && (plan(rule, n).needs_distances || !std::isfinite(bad));
    CHECK(std::isnan(first) == beyond);
    if (beyond && !report.distances.empty()) {
      CHECK(report.failed);
      CHECK_FALSE(report.failure.empty());
    }
    if (beyond && report.distances.empty()) CHECK(report.nan_columns == d);
  }
}

TEST_CASE("a rule that differs by rank is refused on every rank") {
  test::run(3, {}, [&](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), 7, DType::kFloat32);
    const std::string message = test::message_of<InvalidArgument>([&] {
      communicator.all_reduce(x.data(), 7, DType::kFloat32, Rule::parse("monna(f=1)")).wait();
    });
    expect(message == "monna(f=1) gives every rank another result: it is for aggregate() alone",
           message);
  });
}

TEST_CASE("a long vector goes round a ring in several segments") {
  const int n = 3;
  const std::int64_t d = 3'000'001;  // 12 MB: one segment per shard
  for (const std::string text : {"krum(f=0)", "median"}) {
    if (test::kInstrumented && text == "median") continue;
    const Rule rule = Rule::parse(text);
    const auto x = test::random_vectors(n, d, DType::kFloat32);
    const test::Expected expected = test::expected_of(x, d, DType::kFloat32, rule);
    const CommunicatorOptions options{.algorithm = Algorithm::kRing, .chunk_bytes = 1'000'000};
    test::run(n, options, [&](Communicator& communicator) {
      Bytes own = x[static_cast<std::size_t>(communicator.rank())];
      communicator.all_reduce(own.data(), d, DType::kFloat32, rule).wait();
      expect(own == expected.out, text);
    });
  }
}

TEST_CASE("all_reduce on some ranks meets begin, add and finish on others") {
  const int n = 3;
  const Rule rule = Rule::parse("krum(f=0)");
  const std::int64_t d = 5000;
  const test::Expected expected =
      test::expected_of(test::random_vectors(n, d, DType::kFloat32), d, DType::kFloat32, rule);
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    test::run(n, {.algorithm = algorithm}, [&](Communicator& communicator) {
      Bytes x = test::random_vector(communicator.rank(), d, DType::kFloat32);
      if (communicator.rank() == 1) {
        Exchange exchange = communicator.begin(rule);
        exchange.add(x.data(), d, DType::kFloat32);
        exchange.finish().wait();
      } else {
        communicator.all_reduce(x.data(), d, DType::kFloat32, rule).wait();
      }
      expect(x == expected.out, std::string(to_text(algorithm)));
    });
  }
}

/// The bytes that a rank sends for a distance-based rule, by the formulas in
/// benchmarks/cases/wire_bytes.py.
/// @param vector  the size of each bucket in bytes
std::int64_t promised_bytes(int n, int adds, std::int64_t vector,
                            const CommunicatorOptions& options) {
  const std::int64_t peers = n - 1;
  const bool ring = options.algorithm == Algorithm::kRing;
  const std::int64_t pairs = n * peers / 2;
  const int headers = ring || adds > 1 ? adds + 1 : 1;
  const std::int64_t all = adds * vector;
  std::int64_t bytes = headers * (512 + n) * peers +
                       (ring ? peers * all : 2 * peers * all / n + 8 * pairs * peers * adds);
  const std::int64_t record = 24 * (2 * std::int64_t{n} + 17);  // for the test of the result
  if (options.integrity == Integrity::kNone) return bytes + record * peers;
  const int checked = ring ? adds : adds + 1;            // messages to each peer
  const int with_sums = 16 * (n + (adds == 1 ? 1 : 2));  // A single call saves a receipt.
  bytes += (ring ? 41 * checked + 32 * n + 104 : 32 * (checked + n) + 88 + with_sums) * peers;
  if (ring || options.integrity == Integrity::kChecked) return bytes;
  bytes += 40 * peers;
  bytes += (16 + 16 * adds) * peers;
  if (options.audit_rate == 0) return bytes;
  return bytes + all + 32L * n * adds + (16 * n + 128) * peers + (40 + 16 * adds) * (peers - 1);
}

TEST_CASE("bytes sent are those that the algorithm promises") {
  const int n = GENERATE(2, 3, 4, 8);
  const int adds = GENERATE(1, 3);
  if (test::kInstrumented && (n != 3 || adds != 1)) return;
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const Integrity integrity = GENERATE(Integrity::kNone, Integrity::kChecked, Integrity::kAudited);
  const std::int64_t d = n * 1024 * 16;  // every shard has the same number of tiles
  const Rule rule = Rule::parse("mda(f=0)");
  for (const double audit_rate : {0.0, 1.0}) {
    const CommunicatorOptions options{
        .algorithm = algorithm, .integrity = integrity, .audit_rate = audit_rate};
    test::run(n, options, [&](Communicator& communicator) {
      Bytes x = test::random_vector(communicator.rank(), adds * d, DType::kFloat32);
      const auto reduce = [&] {
        if (adds == 1) return communicator.all_reduce(x.data(), d, DType::kFloat32, rule);
        Exchange exchange = communicator.begin(rule);
        for (int i = 0; i < adds; ++i) exchange.add(x.data() + 4 * d * i, d, DType::kFloat32);
        return exchange.finish();
      };
      const std::int64_t sent = reduce().report().bytes_sent;
      const std::int64_t promised = promised_bytes(n, adds, 4 * d, options);
      expect(sent == promised,
             concat(n, " ranks, ", adds, " adds, ", to_text(algorithm), ", ", to_text(integrity),
                    ", audit_rate ", audit_rate, ": sent ", sent, ", promised ", promised));
      expect(communicator.bytes_sent() == sent, "counter of sent bytes");
      expect(communicator.bytes_received() == sent, "counter of received bytes");
    });
  }
}

}  // namespace
}  // namespace byzccl::collective_test
