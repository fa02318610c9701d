// SPDX-License-Identifier: MIT
// Tests Algorithm::kSketched with threads as ranks: its results and decisions compared with the
// exact ones, what it rejects, what its integrity checks detect, and what it has to trust.

#include <byzccl/byzccl.hpp>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <limits>
#include <memory>
#include <string>
#include <vector>

#include "csrc/pipeline/decide.hpp"
#include "support/catch.hpp"
#include "support/every_rule.hpp"
#include "support/reduced.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"
#include "support/stack.hpp"

namespace byzccl::sketched_test {
namespace {

using test::Bytes;
using test::expect;
using test::Expected;
using test::largest_difference;
using test::reduce_together;

constexpr DType kFloat = DType::kFloat32;
constexpr double kInfinity = std::numeric_limits<double>::infinity();

CommunicatorOptions sketched(std::uint64_t seed = 1, Integrity integrity = Integrity::kNone) {
  return {.algorithm = Algorithm::kSketched, .integrity = integrity, .sketch_seed = seed};
}

std::vector<Rule> supported_rules(int n) {
  std::vector<Rule> rules = test::every_rule(n);
  std::erase_if(rules, [&](const Rule& rule) {
    return !test::message_of<InvalidArgument>([&] {
              check_algorithm(rule, n, Algorithm::kSketched);
            }).empty();
  });
  return rules;
}

/// The sum of the vectors with the weights of a report.
Bytes weighted_sum(const std::vector<Bytes>& x, const Report& report, DType dtype) {
  std::vector<double> sum(x[0].size() / size_of(dtype));
  for (std::size_t rank = 0; rank < x.size(); ++rank) {
    const std::vector<double> values = test::unpack(x[rank], dtype);
    for (std::size_t c = 0; c < sum.size() && report.weights[rank] != 0; ++c) {
      sum[c] += report.weights[rank] * values[c];
    }
  }
  return test::encode(sum, dtype);
}

void set_element(Bytes& x, std::size_t column, double value, DType dtype = kFloat) {
  std::memcpy(x.data() + column * size_of(dtype), test::encode({value}, dtype).data(),
              size_of(dtype));
}

constexpr std::int64_t kLong = 6000;  // Such a vector is longer than its sketch.

/// Vectors in a plane, at very different distances from a common point.
std::vector<Bytes> in_a_plane(int n, test::SplitMix& random) {
  const auto axes = test::random_stack(2, kLong, kFloat, random.next());
  std::vector<Bytes> x(static_cast<std::size_t>(n));
  for (Bytes& row : x) {
    const double size = std::pow(10, 1.5 * random.uniform() - 1);
    const double along[] = {size * random.uniform(), size * random.uniform()};
    std::vector<double> values(kLong, 0.01);
    for (std::int64_t c = 0; c < kLong; ++c)
      values[c] += along[0] * axes[0].at(c) + along[1] * axes[1].at(c);
    row = test::encode(values, kFloat);
  }
  return x;
}

/// Independent vectors around one that is nearly zero.
std::vector<Bytes> in_a_star(int n, test::SplitMix& random) {
  const int centre = random.below(n);
  std::vector<Bytes> x(static_cast<std::size_t>(n));
  for (int rank = 0; rank < n; ++rank) {
    const double size = rank == centre ? 0.01 : std::pow(2, random.uniform());
    std::vector<double> values(kLong);
    for (double& value : values) value = size * random.uniform();
    x[rank] = test::encode(values, kFloat);
  }
  return x;
}

/// The decision over float32 vectors if each distance has the relative error +error or -error.
Report decide_with_errors(const std::vector<Bytes>& x, const Rule& rule, double error,
                          test::SplitMix& random) {
  const std::unique_ptr<Device> device = make_cpu_device();
  const Plan planned = plan(rule, static_cast<int>(x.size()));
  std::vector<const void*> vectors;
  vectors.reserve(x.size());
  for (const Bytes& row : x) vectors.push_back(row.data());
  const Rows rows{vectors, std::ssize(x[0]) / 4, kFloat};
  const auto measure = [&](Squares squares, const rules::Decision& decision) -> Sums {
    const std::size_t count = sums_count(planned, squares);
    std::shared_ptr<void> memory = device->allocate(count * sizeof(double));
    auto* const sums = static_cast<double*>(memory.get());
    if (squares == Squares::kNorms) {
      device->norms(planned, rows, 1024, sums);
    } else {
      device->pairwise_distances(planned, decision, rows, 1024, sums);
    }
    for (std::size_t i = 0; i < count; ++i) sums[i] *= random.below(2) == 0 ? 1 + error : 1 - error;
    return {std::move(memory)};
  };
  Phases phases;
  Report report;
  decide(planned, plain_votes(planned.ranks), kFloat, *device, measure, phases)
      .describe(rule, *device, report);
  return report;
}

/// Each rank all-reduces x[rank], while `alter` changes the messages that rank `bad` sends. Returns
/// each rank's error message.
std::vector<std::string> reduce_with(std::vector<Bytes>& x, const Rule& rule,
                                     const CommunicatorOptions& options, int bad,
                                     const std::function<void(test::Message&)>& alter) {
  const test::Simulation simulation(1);
  auto ends = local_transports(static_cast<int>(x.size()));
  ends[bad] = test::scripted(ends[bad], {.before_send = alter});
  std::vector<std::string> errors(x.size());
  test::run(std::move(ends), options, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    errors[rank] = test::message_of<TransportError>([&] {
      communicator.all_reduce(x[rank].data(), std::ssize(x[rank]) / 4, kFloat, rule).wait();
    });
  });
  return errors;
}

}  // namespace

TEST_CASE("the result is the weighted sum that the report gives, with the same bits on all ranks") {
  const int n = test::kInstrumented ? 3 : GENERATE(1, 2, 3, 5, 8);
  const std::vector<std::int64_t> lengths{0, 1, n - 1, 700, 9001};
  std::size_t turn = 0;
  for (const Rule& rule : supported_rules(n)) {
    const DType dtype = test::kEveryDType[turn % 4];
    const std::int64_t d = lengths[turn % lengths.size()];
    CAPTURE(n, to_text(rule), d, to_text(dtype));
    const std::vector<Bytes> x = test::random_vectors(n, d, dtype);
    CommunicatorOptions options =
        sketched(turn, turn % 3 == 0 ? Integrity::kChecked : Integrity::kNone);
    const int adds = plan(rule, n).separable ? 1 : 1 + static_cast<int>(turn++ % 3);
    const Expected got = reduce_together(x, dtype, rule, options, adds);
    CHECK(got.report.algorithm == "sketched");
    CHECK(got.report.d == d);
    CHECK(largest_difference(got.out, weighted_sum(x, got.report, dtype), dtype) <=
          2 * (n + 1) * test::rounding_of(dtype));
    options.chunk_bytes = 1000;
    CHECK(reduce_together(x, dtype, rule, options, adds).out == got.out);
  }
}

TEST_CASE("reduce and reduce_scatter give their part of the all_reduce, and change nothing else") {
  const int n = GENERATE(1, 2, 5);
  const std::int64_t d = std::int64_t{n} * 1201;
  const Rule rule = Rule::parse("geometric_median");
  const std::vector<Bytes> x = test::random_vectors(n, d, kFloat);
  CommunicatorOptions options = sketched(3, GENERATE(Integrity::kNone, Integrity::kChecked));
  options.chunk_bytes = GENERATE(0, 1024);
  const Bytes all = reduce_together(x, kFloat, rule, options).out;
  const std::size_t part = all.size() / n;
  test::run(n, options, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    Bytes own = x[rank];
    communicator.reduce(own.data(), d, kFloat, rule, n - 1).wait();
    expect(own == (rank == n - 1 ? all : x[rank]), "reduce");
  });
  test::run(n, options, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    Bytes own = x[rank];
    communicator.reduce_scatter(own.data(), own.data() + rank * part, d, kFloat, rule).wait();
    Bytes expected = x[rank];
    std::memcpy(expected.data() + rank * part, all.data() + rank * part, part);
    expect(own == expected, "reduce_scatter");
  });
}

// A decision has a margin if errors within the sketch's accuracy do not change it.
TEST_CASE("a decision with a margin above the sketch's error is the exact one, for every rule") {
  constexpr int kRanks = 7;
  constexpr double kError = 0.16;  // relative error of a squared distance: five standard deviations
  const auto chosen = [](const Report& report) {
    std::vector<bool> used;
    used.reserve(report.weights.size());
    for (const double weight : report.weights) used.push_back(weight > 0);
    return std::pair(used, report.flagged);
  };
  for (const Rule& rule : supported_rules(kRanks)) {
    CAPTURE(to_text(rule));
    int with_margin = 0;
    for (std::uint64_t seed = 0; with_margin < (test::kSampled ? 1 : 4); ++seed) {
      REQUIRE(seed < 400);
      CAPTURE(seed);
      test::SplitMix random(seed);
      const std::vector<Bytes> x =
          seed % 2 == 0 ? in_a_plane(kRanks, random) : in_a_star(kRanks, random);
      const Report exact = decide_with_errors(x, rule, 0, random);
      bool has_margin = true;
      double moved = 0;
      for (int trial = 0; trial < 40 && has_margin; ++trial) {
        const Report other = decide_with_errors(x, rule, kError, random);
        has_margin = chosen(other) == chosen(exact);
        for (int i = 0; i < kRanks; ++i)
          moved = std::max(moved, std::abs(other.weights[i] - exact.weights[i]));
      }
      if (!has_margin) continue;
      ++with_margin;
      const Report got = reduce_together(x, kFloat, rule, sketched(seed)).report;
      CHECK(chosen(got) == chosen(exact));
      for (int i = 0; i < kRanks; ++i)
        CHECK(std::abs(got.weights[i] - exact.weights[i]) <= moved + 1e-5);
    }
  }
}

TEST_CASE("NaN, infinity and overflow on f ranks leave the result finite") {
  for (const char* text :
       {"guarded_mean(f=2)", "clipped_mean(f=2)", "krum(f=2)", "mda(f=2)", "geometric_median",
        "clip(tau=200)+mean", "nnm+cge(f=2)", "centered_clipping(tau=500,f=2)"}) {
    for (const DType dtype : test::kEveryDType) {
      for (const double value :
           {std::nan(""), -kInfinity, dtype == DType::kFloat64 ? 1e300 : 3e38}) {
        CAPTURE(text, to_text(dtype), value);
        std::vector<Bytes> x = test::random_vectors(7, 3000, dtype);
        set_element(x[0], 2999, value, dtype);
        x[4] = test::constant_vector(value, 3000, dtype);
        const Expected got =
            reduce_together(x, dtype, Rule::parse(text), sketched(1, Integrity::kChecked));
        CHECK(got.report.weights[0] + got.report.weights[4] == 0);
        CHECK(got.report.norms[4] == kInfinity);
        CHECK(largest_difference(got.out, test::constant_vector(1, 3000, dtype), dtype) < 1);
      }
    }
    if (test::kInstrumented) break;
  }
}

TEST_CASE("more than f ranks with NaN fail closed") {
  std::vector<Bytes> x = test::random_vectors(4, 100, kFloat);
  for (const int rank : {1, 2}) set_element(x[rank], 7, std::nan(""));
  const Expected got = reduce_together(x, kFloat, Rule::parse("clipped_mean(f=1)"),
                                       sketched(1, Integrity::kChecked));
  CHECK(got.report.failed);
  for (const double value : test::unpack(got.out, kFloat)) CHECK(std::isnan(value));
}

TEST_CASE("guarded_mean decides for each add, and its report covers all of them") {
  std::vector<Bytes> x = test::random_vectors(4, 3000, kFloat);
  set_element(x[1], 10, std::nan(""));
  set_element(x[2], 1500, 1000);
  const Rule rule = Rule::parse("guarded_mean(f=1)");
  const Expected got = reduce_together(x, kFloat, rule, sketched(), 3);
  double distance = 0;
  for (std::ptrdiff_t add = 0; add < 3; ++add) {
    const auto part = [&](const Bytes& all) {
      return Bytes(all.begin() + 4000 * add, all.begin() + 4000 * (add + 1));
    };
    const Expected exact =
        test::expected_of({part(x[0]), part(x[1]), part(x[2]), part(x[3])}, 1000, kFloat, rule);
    CHECK(largest_difference(part(got.out), exact.out, kFloat) < 1e-6);
    distance += exact.report.distances[3];
  }
  CHECK(!got.report.failed);
  CHECK(got.report.d == 3000);
  CHECK(got.report.flagged == std::vector{1, 2});
  CHECK(got.report.broken == std::vector{1});
  CHECK(got.report.reach[1] == kInfinity);
  CHECK(got.report.reach[2] > 9 * got.report.typical_reach);
  CHECK(std::abs(got.report.distances[3] / distance - 1) <
        1e-5);                                                // Short buckets are sketched exactly.
  CHECK(std::abs(got.report.weights[1] - 7.0 / 36) < 1e-12);  // 0, 1/3 and 1/4
}

TEST_CASE("clipped_mean and clip scale by the exact norms") {
  std::vector<Bytes> x = test::random_vectors(5, 20'000, kFloat);
  set_element(x[3], 12'345, 1e6);
  for (const char* text : {"clipped_mean(f=1)", "clip(tau=100)+mean", "arc(f=1)+mean"}) {
    CAPTURE(text);
    const Expected exact = test::expected_of(x, 20'000, kFloat, Rule::parse(text));
    const Expected got = reduce_together(x, kFloat, Rule::parse(text), sketched());
    CHECK(largest_difference(got.out, exact.out, kFloat) < 1e-4);
    CHECK(std::abs(got.report.norms[3] / 1e6 - 1) < 1e-6);
  }
}

TEST_CASE("weights, participation and ignored ranks count as they do without sketches") {
  std::vector<Bytes> x = test::random_vectors(7, 9000, kFloat);
  x[1] = test::constant_vector(std::nan(""), 9000, kFloat);
  x[5] = test::constant_vector(50, 9000, kFloat);
  const auto ballot = [](int rank) {
    return Ballot{.vote = {.participates = rank != 1, .weight = 1.0 + rank}, .ignored = {2}};
  };
  for (const char* text : {"clipped_mean(f=2)", "mda(f=2)"}) {
    const Expected exact = reduce_together(x, kFloat, Rule::parse(text), {}, 1, ballot);
    const Expected got =
        reduce_together(x, kFloat, Rule::parse(text), sketched(1, Integrity::kChecked), 1, ballot);
    CHECK(got.report.participating == std::vector{0, 3, 4, 5, 6});
    CHECK(largest_difference(got.out, exact.out, kFloat) < 1e-5);
  }
}

TEST_CASE("centered_clipping adds the previous output once") {
  const Rule rule = Rule::parse("centered_clipping(tau=5)");
  const std::vector<Bytes> x = test::random_vectors(3, 2000, kFloat);  // sketched exactly
  const Bytes previous = test::constant_vector(2, 2000, kFloat);
  const Expected exact = test::expected_of(x, 2000, kFloat, rule, {.previous = previous.data()});
  REQUIRE(exact.report.previous_weight > 0.5);
  test::run(3, sketched(1, Integrity::kChecked), [&](Communicator& communicator) {
    Bytes own = x[communicator.rank()];
    communicator.all_reduce(own.data(), 2000, kFloat, rule, previous.data()).wait();
    expect(largest_difference(own, exact.out, kFloat) < 1e-5, "the result");
  });
}

TEST_CASE("vectors in parts get one decision") {
  std::vector<Bytes> x = test::random_vectors(8, 5000, kFloat);
  set_element(x[3], 1, 1e4);  // part 1 of vector 1
  for (const char* text : {"guarded_mean(f=1)", "mda(f=1)"}) {
    CommunicatorOptions options = sketched(1, GENERATE(Integrity::kNone, Integrity::kChecked));
    options.parts = 2;
    test::run(8, options, [&](Communicator& communicator) {
      const int part = communicator.rank() % 2;
      Bytes own = x[communicator.rank()];
      const Report report =
          communicator.all_reduce(own.data(), 5000, kFloat, Rule::parse(text)).report();
      expect(report.weights[1] == 0 && report.norms[1] > 1e4, "the report");
      const Bytes mean =
          weighted_sum({x[part], x[2 + part], x[4 + part], x[6 + part]}, report, kFloat);
      expect(largest_difference(own, mean, kFloat) < 1e-5, "the result");
    });
  }
}

TEST_CASE("the sketches differ in every step and add, and are drawn unless a seed is given") {
  const std::vector<Bytes> x = test::random_vectors(3, 10'000, kFloat);
  const auto distances = [&](const CommunicatorOptions& options) {
    std::vector<double> found(3);
    test::run(3, options, [&](Communicator& communicator) {
      for (int step = 0; step < 3; ++step) {
        std::vector<Bytes> own(step < 2 ? 1 : 2, x[communicator.rank()]);
        Exchange exchange = communicator.begin(Rule::parse("mda(f=1)"));
        for (Bytes& add : own) exchange.add(add.data(), 10'000, kFloat);
        const double distance = exchange.finish().report().distances[1];
        if (communicator.rank() == 0) found[step] = distance;
      }
    });
    return found;
  };
  const std::vector<double> given = distances(sketched(7));
  CHECK(given == distances(sketched(7)));
  CHECK(given[0] != given[1]);
  CommunicatorOptions last_step = sketched(7);
  last_step.first_step = 2;
  CHECK(given[2] != 2 * distances(last_step)[0]);
  CHECK(distances({.algorithm = Algorithm::kSketched}) !=
        distances({.algorithm = Algorithm::kSketched}));
}

TEST_CASE("a rank sends what a plain all-reduce sends, and one summary and record to each peer") {
  const Report report = reduce_together(test::random_vectors(4, 400'000, kFloat), kFloat,
                                        Rule::parse("mda(f=1)"), sketched())
                            .report;
  const std::int64_t plain = 2L * 3 * 400'000;
  const std::int64_t record = 3L * 8 * (9 + 133 + 16);  // for the test of the result
  CHECK(report.bytes_sent >= plain + 3 * (record + 8192));
  CHECK(report.bytes_sent <= plain + 3 * (record + 10'000));
}

TEST_CASE("the ranks of a node add up their vectors before these cross the network") {
  const int n = GENERATE(6, 7);  // The seventh rank is alone on its node, so all form one ring.
  const std::int64_t d = GENERATE(1, 60'000);
  std::vector<Bytes> x = test::random_vectors(n, d, kFloat);
  x[0] = test::constant_vector(std::nan(""), d, kFloat);
  const Rule rule = Rule::parse("guarded_mean(f=1,threshold=1e7)");
  const Bytes expected = test::expected_of(x, d, kFloat, rule).out;
  std::int64_t crossed = 0;
  setenv("LOCAL_WORLD_SIZE", "3", 1);
  const std::vector<std::string> errors =
      reduce_with(x, rule, sketched(1, Integrity::kChecked), 2, [&](test::Message& m) {
        const bool is_vector = m.holds(Content::kOwn) || m.holds(Content::kCombined);
        if (is_vector && m.peer > 2) crossed += std::ssize(m.source);
      });
  unsetenv("LOCAL_WORLD_SIZE");
  CHECK(errors == std::vector<std::string>(n));
  for (const Bytes& result : x) CHECK(result == x[0]);
  CHECK(largest_difference(x[0], expected, kFloat) < 1e-6);
  if (d > 1) CHECK((n == 6 ? crossed == 4 * d / 3 : crossed > 6 * d));
}

TEST_CASE("slices inside the nodes leave the bits of the result as they are") {
  const int nodes = GENERATE(2, 3, 4);
  const int per_node = GENERATE(2, 3);
  const std::int64_t d = GENERATE(700, 2304, 5003);
  CAPTURE(nodes, per_node, d);
  const test::Simulation simulation(1);
  const std::vector<Bytes> x = test::random_vectors(nodes * per_node, d, kFloat);
  const auto result_with = [&](std::size_t chunk_bytes) {
    CommunicatorOptions options = sketched(1);
    options.chunk_bytes = chunk_bytes;  // Shards of at least this size are sliced.
    return reduce_together(x, kFloat, Rule::parse("clipped_mean(f=1)"), options, 3).out;
  };
  setenv("LOCAL_WORLD_SIZE", std::to_string(per_node).c_str(), 1);
  const Bytes whole = result_with(1 << 20);
  CHECK(result_with(64) == whole);
  CHECK(result_with(256) == whole);
  unsetenv("LOCAL_WORLD_SIZE");
}

TEST_CASE("checked repairs a result that is altered inside a node from the rank that summed it") {
  std::vector<Bytes> right = test::random_vectors(4, 4000, kFloat);
  std::vector<Bytes> x = right;
  const CommunicatorOptions options = sketched(1, Integrity::kChecked);
  setenv("LOCAL_WORLD_SIZE", "2", 1);
  reduce_with(right, Rule(), options, 0, [](test::Message&) {});
  bool is_altered = false;
  const std::vector<std::string> errors = reduce_with(x, Rule(), options, 0, [&](test::Message& m) {
    if (!m.holds(Content::kCombined) || m.peer != 1 || m.size() == 0) return;
    if (!std::exchange(is_altered, true)) m.flip(m.size() - 4);
  });
  unsetenv("LOCAL_WORLD_SIZE");
  CHECK(is_altered);
  CHECK(errors == std::vector<std::string>(4));
  CHECK(x == right);
}

TEST_CASE("rules that compare coordinates are refused on all ranks, unless the call is exact") {
  test::run(7, sketched(), [](Communicator& communicator) {
    float x = static_cast<float>(communicator.rank());
    for (const char* text : {"median", "bulyan(f=1)", "aksel", "nnm+trimmed_mean(f=1)"}) {
      const std::string error = test::message_of<InvalidArgument>(
          [&] { communicator.all_reduce(&x, 1, kFloat, Rule::parse(text)).wait(); });
      expect(error.find("sketched cannot run") != std::string::npos &&
                 error.find("ranks_per_voter") != std::string::npos,
             error);
    }
    Pending exact =
        communicator.all_reduce(&x, 1, kFloat, Rule::parse("median"), nullptr, {.exact = true});
    expect(exact.report().algorithm == "sharded" && x == 3, "the exact call");
  });
  CHECK_THROWS_WITH(
      Communicator(local_transports(1)[0], sketched(1, Integrity::kAudited)),
      "the algorithm sketched cannot be audited, because no rank holds the vectors of "
      "others: use integrity \"checked\", or the algorithm sharded");
}

TEST_CASE("a sketched rank among sharded ones is a mismatch, after which all go on") {
  test::run(3, sketched(), [](Communicator& communicator) {
    float x = 3;
    const std::string error = test::message_of<MismatchError>([&] {
      communicator.all_reduce(&x, 1, kFloat, Rule(), nullptr, {.exact = communicator.rank() > 0})
          .wait();
    });
    expect(error == "ranks disagree on algorithm: sketched from rank 0; sharded from ranks 1, 2",
           error);
    communicator.all_reduce(&x, 1, kFloat, Rule()).wait();
    expect(x == 3, "the next call");
  });
}

TEST_CASE("a false sketch defeats sketched or fails the call, and does not defeat sharded") {
  const Rule rule = Rule::parse("guarded_mean(f=1)");
  const std::vector<Bytes> honest = test::random_vectors(4, 5000, kFloat);
  // The malicious rank sketches an honest vector, and then sends a huge one in its place.
  const auto swap_vector = [](test::Message& m) {
    if (!m.holds(Content::kOwn)) return;
    m.altered = test::constant_vector(1e6, std::ssize(m.source) / 4, kFloat);
  };
  const auto harm = [&](const CommunicatorOptions& options) {
    std::vector<Bytes> x = honest;
    CHECK(reduce_with(x, rule, options, 3, swap_vector) == std::vector<std::string>(4));
    return largest_difference(x[0], honest[0], kFloat);
  };
  std::vector<Bytes> tested = honest;
  for (const std::string& error : reduce_with(tested, rule, sketched(), 3, swap_vector)) {
    CHECK(error.find("the result of a reduction was wrong") != std::string::npos);
  }
  CommunicatorOptions untested = sketched();
  untested.tests_results = false;
  CHECK(harm(untested) > 1e5);
  CHECK(harm({.algorithm = Algorithm::kSharded}) < 1);
}

TEST_CASE("checked finds one element that is altered in either half of the ring") {
  const Content half = GENERATE(Content::kOwn, Content::kCombined);
  const char* const rule = GENERATE("mean", "clipped_mean(f=1)", "mda(f=1)");
  const int altered = GENERATE(0, 1, 2);
  CAPTURE(half, rule, altered);
  std::vector<Bytes> right = test::random_vectors(4, 50'000, kFloat);
  std::vector<Bytes> x = right;
  const CommunicatorOptions options = sketched(1, Integrity::kChecked);
  REQUIRE(reduce_with(right, Rule::parse(rule), options, 2, [](test::Message&) {}) ==
          std::vector<std::string>(4));
  int sent = 0;
  const std::vector<std::string> errors =
      reduce_with(x, Rule::parse(rule), options, 2, [&](test::Message& m) {
        if (m.holds(half) && m.size() > 0 && sent++ == altered) set_element(m.alter(), 5, 3);
      });
  // If most ranks have the right result, the others get it from them. Otherwise all ranks fail.
  if (errors == std::vector<std::string>(4)) {
    CHECK(half == Content::kCombined);
    CHECK(x == right);
  } else {
    for (const std::string& error : errors) CHECK(!error.empty());
  }
  if (half == Content::kOwn)
    CHECK(errors[0].find("has altered the sum of add 0") != std::string::npos);
}

TEST_CASE("checked names the altered bucket among many of different dtypes") {
  constexpr int kBuckets = 21;
  const int altered = GENERATE(-1, 0, 15, 16, 18, 20);
  CAPTURE(altered);
  const auto columns_of = [](int bucket) { return 4 * (100 + bucket); };
  const auto dtype_of = [](int bucket) { return bucket == 18 ? DType::kFloat64 : kFloat; };
  const auto alter = [&, is_done = altered < 0](test::Message& m) mutable {
    if (is_done || !m.holds(Content::kOwn)) return;
    if (m.size() != columns_of(altered) / 4 * size_of(dtype_of(altered))) return;
    std::ranges::fill(m.alter(), std::byte{0});
    is_done = true;
  };
  const test::Transports ends = test::scripted_group(
      4, [&](int rank) { return rank == 2 ? test::Script{alter} : test::Script{}; });
  test::run(ends, sketched(1, Integrity::kChecked), [&](Communicator& communicator) {
    std::vector<Bytes> x;
    x.reserve(kBuckets);
    Exchange exchange = communicator.begin(Rule::parse("clipped_mean(f=1)"));
    for (int i = 0; i < kBuckets; ++i) {
      x.push_back(test::random_vector(communicator.rank(), columns_of(i), dtype_of(i)));
      exchange.add(x.back().data(), columns_of(i), dtype_of(i));
    }
    if (altered < 0) return exchange.finish().wait();
    const std::string error = test::message_of<TransportError>([&] { exchange.finish().wait(); });
    test::expect(error.find(concat("sum of add ", altered, ":")) != std::string::npos, error);
  });
}

TEST_CASE("checked raises no false alarm where rounding errors add up, or values are tiny") {
  for (const DType dtype : test::kEveryDType) {
    for (const double value : {1.0, 0.1, 6e-8, 3e-5, 1e-30, 1e-44, 1e-320, 6e4}) {
      CAPTURE(to_text(dtype), value);
      const std::vector<Bytes> x(7, test::constant_vector(value, 30'000, dtype));
      CHECK_NOTHROW(reduce_together(x, dtype, Rule::parse("guarded_mean(f=1)"),
                                    sketched(1, Integrity::kChecked)));
    }
    if (test::kInstrumented) break;
  }
}

TEST_CASE("without enforce the result is the plain mean, and the report is the rule's") {
  std::vector<Bytes> x = test::random_vectors(5, 3000, kFloat);
  x[2] = test::constant_vector(100, 3000, kFloat);
  const Bytes mean = test::expected_of(x, 3000, kFloat, Rule()).out;
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched}) {
    for (const char* text : {"guarded_mean(f=1)", "krum(f=1)"}) {
      CAPTURE(to_text(algorithm), text);
      const Integrity integrity =
          algorithm == Algorithm::kSketched ? Integrity::kChecked : Integrity::kAudited;
      const Expected got =
          reduce_together(x, kFloat, Rule::parse(text),
                          {.algorithm = algorithm, .integrity = integrity, .audit_rate = 1}, 2,
                          [](int) { return Ballot{.enforce = false}; });
      CHECK(largest_difference(got.out, mean, kFloat) <=
            (algorithm == Algorithm::kSketched ? 1e-5 : 0));
      CHECK(!got.report.enforced);
      CHECK(got.report.weights[2] == 0);
    }
  }
  CHECK(reduce_together(x, kFloat, Rule::parse("median"), {}, 2, [](int) {
          return Ballot{.enforce = false};
        }).out == mean);
  CHECK_THROWS_WITH(reduce_together(x, kFloat, Rule(), {}, 1,
                                    [](int rank) { return Ballot{.enforce = rank > 0}; }),
                    "ranks disagree on enforce: false from rank 0; true from ranks 1, 2, 3, 4");
}

TEST_CASE("a report lists the vectors that are zero in all adds") {
  std::vector<Bytes> x = test::random_vectors(5, 3000, kFloat);
  x[1] = test::constant_vector(-0.0, 3000, kFloat);
  x[3] = x[1];
  set_element(x[3], 2999, 1e-3);
  const Rule rule = Rule::parse("krum(f=1)");
  CHECK(test::expected_of(x, 3000, kFloat, rule).report.zeros == std::vector{1});
  CHECK(reduce_together(x, kFloat, rule, sketched(), 3).report.zeros == std::vector{1});
  CHECK(reduce_together(x, kFloat, rule, {}, 3, [](int) {
          return Ballot{.finds_zeros = true};
        }).report.zeros == std::vector{1});
}

}  // namespace byzccl::sketched_test
