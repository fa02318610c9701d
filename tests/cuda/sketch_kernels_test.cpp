// SPDX-License-Identifier: MIT
// The kernels of algorithm="sketched": a vector's summary, the decision for a bucket, and the
// vector's share of a weighted sum.

#include <algorithm>
#include <byzccl/rules/weigh.hpp>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <deque>
#include <limits>
#include <memory>
#include <numeric>
#include <string>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/pipeline/decide.hpp"
#include "support/catch.hpp"
#include "support/reference_sketch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/two_sides.hpp"

namespace byzccl::sketch_kernels_test {
namespace {

using test::Row;

Row summary_on_device(const Row& x, std::int64_t d, DType dtype, std::int64_t first) {
  const cuda::Stream stream;
  const test::DeviceRow vector(x, stream.get());
  Row summary = test::summary_for(dtype);
  for (int i = 0; i < rules::kSummaryValues; ++i) summary.set(i, 77);  // All must be written.
  const test::DeviceRow on_device(summary, stream.get());
  cuda::make_device(stream.get())->summarize({vector.data(), d, dtype, 9, first}, on_device.data());
  on_device.download(summary);
  return summary;
}

void check_summary(std::int64_t d, DType dtype, std::int64_t first, std::size_t offset) {
  CAPTURE(to_text(dtype), d, first, offset);
  const auto x = test::random_stack(1, d, dtype, 3, offset);
  CHECK(test::summary_error(summary_on_device(x[0], d, dtype, first),
                            test::reference_summary(x[0], d, 9, first)) <=
        (dtype == DType::kFloat64 ? 1e-10 : 1e-3));
}

/// A bucket whose vectors have one column.
struct Bucket {
  std::vector<double> points;
  std::vector<double> weights = {};  ///< empty: all are 1
  bool is_counted = false;           ///< only the device knows the weights
  bool begins_step = false;
  int parts = 1;
  int zeros = 0;
};

/// Decides for successive buckets on a device, and with the host's selector and budget.
class BucketDecisions {
 public:
  explicit BucketDecisions(const Plan& plan) : plan_(plan) {}

  /// Checks that the device writes the host's bits, and returns the number of flagged vectors.
  std::int64_t check(const Bucket& bucket) {
    std::vector<double> D(totals_.size());
    for (int item = 0; item < std::ssize(D); ++item) {
      const int i = item / n_;
      const double difference = bucket.points[item % n_] - (i < n_ ? bucket.points[i] : 0);
      D[item] = i == item % n_ ? 0 : rules::finite_sum_or_infinity(difference * difference);
      totals_[item] += D[item];
    }
    Votes votes = plain_votes(n_);
    votes.weights = bucket.weights;
    std::vector<double> record(rules::budget_record_size(n_));
    rules::BudgetCall call = list_voters(votes);
    call.state = &state_;
    call.record = record.data();
    call.norms = &D[D.size() - n_];
    call.zeros = bucket.zeros;
    call.begins_step = bucket.begins_step;
    call.restarts = buckets_++ == 0;
    call.widens = buckets_ % 4 != 0;
    call.has_momentum = n_ % 2 == 0;
    test::Side host(make_cpu_device(), plan_, {});
    host.device->select(plan_, {D.data()}, host.decision);
    rules::apply_budget(rules::Solo{}, plan_, call, D.data(), host.decision, nullptr, call.weight);
    if (!bucket.weights.empty()) rules::weigh(rules::Solo{}, n_, call.weight, host.decision);

    const int own = buckets_ % (n_ + 1) - 1;
    decide_on_device(bucket, D, call, own);
    CHECK(side_.decided(plan_) == host.decided(plan_));
    CHECK(test::download<double>(record_.get(), record.size(), stream_.get()) == record);
    CHECK(test::download<double>(device_totals_.get(), D.size(), stream_.get()) == totals_);
    const auto share = test::download<rules::Share>(share_.get(), 1, stream_.get()).front();
    CHECK(share.weights[0] == rules::take_share(n_, host.decision, {own}).weights[0]);
    CHECK(share.outcome.failure == host.decision.outcome->failure);
    const auto state = test::download<rules::BudgetState>(device_state_.get(), 1, stream_.get());
    CHECK(numbers_of(state.front()) == numbers_of(state_));
    return n_ - std::count(host.decision.flagged, host.decision.flagged + n_, 0);
  }

 private:
  void decide_on_device(const Bucket& bucket, const std::vector<double>& D, rules::BudgetCall call,
                        int own) {
    std::vector<double> measures;
    for (int part = 0; part < bucket.parts; ++part) {
      for (int i = 0; i <= n_; ++i) {
        for (int j = i < n_ ? i + 1 : 0; j < n_; ++j)
          measures.push_back(D[i * n_ + j] / bucket.parts);
      }
    }
    const auto on_device = test::upload(measures, stream_.get());
    const auto counted = test::upload(std::vector(call.weight, call.weight + n_), stream_.get());
    const auto plans = test::upload(std::vector(n_ + 1, plan_), stream_.get());
    if (bucket.is_counted) std::ranges::fill(call.weight, 1.0);
    call.state = static_cast<rules::BudgetState*>(device_state_.get());
    call.record = static_cast<double*>(record_.get());
    const std::vector<char> garbage(rules::decision_bytes(plan_), 77);  // All must be written.
    test::write(side_.memory.get(), garbage.data(), garbage.size(), stream_.get());
    side_.device->decide_bucket(
        {.plan = plan_,
         .measures = static_cast<const double*>(on_device.get()),
         .parts = bucket.parts,
         .weighs = !bucket.weights.empty() && !bucket.is_counted,
         .counted = bucket.is_counted ? static_cast<const double*>(counted.get()) : nullptr,
         .plans = static_cast<const Plan*>(plans.get()),
         .decision = side_.decision,
         .totals = static_cast<double*>(device_totals_.get()),
         .is_first = call.restarts,
         .own = own,
         .share = static_cast<rules::Share*>(share_.get())},
        call);
  }

  /// The parts of a budget that its record does not show.
  std::vector<double> numbers_of(const rules::BudgetState& state) const {
    const rules::BudgetHistory& history = state.history;
    std::vector<double> numbers{state.typical,
                                state.squared_norm,
                                state.threshold,
                                state.widens ? 1.0 : 0.0,
                                history.squared_norm,
                                history.outliers.pull,
                                static_cast<double>(state.f)};
    numbers.insert(numbers.end(), history.recent, history.recent + history.steps);
    for (const std::uint8_t* bytes : {history.exceeded, history.outliers.peaks,
                                      history.outliers.leads, history.outliers.tails}) {
      numbers.insert(numbers.end(), bytes, bytes + n_);
    }
    return numbers;
  }

  const Plan plan_;
  const int n_ = plan_.n;
  int buckets_ = 0;
  rules::BudgetState state_{};
  std::vector<double> totals_ = std::vector<double>(static_cast<std::size_t>(n_ + 1) * n_);
  const cuda::Stream stream_;
  test::Side side_{cuda::make_device(stream_.get()), plan_, {}};
  const std::shared_ptr<void> device_state_ = allocate_zeros(*side_.device, sizeof state_);
  const std::shared_ptr<void> device_totals_ =
      side_.device->allocate(sizeof(double) * totals_.size());
  const std::shared_ptr<void> record_ =
      side_.device->allocate(sizeof(double) * rules::budget_record_size(n_));
  const std::shared_ptr<void> share_ = side_.device->allocate(sizeof(rules::Share));
};

}  // namespace

TEST_CASE("a summary on a device is the reference's for any length, first column and alignment") {
  for (const DType dtype : test::kEveryDType) {
    check_summary(7000, dtype, 0, 0);
    if (test::kInstrumented) continue;
    check_summary(0, dtype, 5, 0);
    check_summary(0, dtype, 0, 0);
    check_summary(1, dtype, 0, 0);
    check_summary(7000, dtype, 8, 0);
    check_summary(4096, dtype, 2048, size_of(dtype));
    check_summary(5001, dtype, 1'000'003, 0);
  }
}

TEST_CASE("blocks share the rows of a long vector") {
  const std::int64_t blocks = test::kInstrumented ? 2 : 10;  // more than 8 are summed in turns
  check_summary((blocks - 1) * 4 * rules::kSketchValues + 100, DType::kFloat32, 0, 0);
}

TEST_CASE("a summary of integers, whose sums are exact in any order, has the bits of the CPU") {
  const std::int64_t d = 5 * rules::kSketchValues + 77;
  for (const DType dtype : test::kEveryDType) {
    const auto x = test::make_stack(1, d, dtype, [](int, std::int64_t column) {
      return static_cast<double>(column * column % 17 - 8);
    });
    Row want = test::summary_for(dtype);
    make_cpu_device()->summarize({x[0].data(), d, dtype, 9, 0}, want.data());
    CHECK(summary_on_device(x[0], d, dtype, 0).same_bits(want));
  }
}

TEST_CASE("the sketches of several vectors and buckets add up to the bits of the CPU") {
  constexpr int kVectors = 3;
  constexpr std::int64_t kSums = std::int64_t{kVectors} * rules::kSketchValues;
  const std::int64_t d = 4 * rules::kSketchValues + 77;  // two blocks for each vector
  const cuda::Stream stream;
  const auto device = cuda::make_device(stream.get());
  std::vector<double> want(kSums);
  const auto sums = allocate_zeros(*device, kSums * sizeof(double));
  std::int64_t first = 0;
  for (const DType dtype : test::kEveryDType) {
    const auto x = test::make_stack(kVectors, d, dtype, [](int row, std::int64_t column) {
      return static_cast<double>(column * (column + row) % 17 - 8);
    });
    std::deque<test::DeviceRow> copies;
    std::vector<const void*> on_host(kVectors);
    std::vector<const void*> on_device(kVectors);
    for (int i = 0; i < kVectors; ++i) {
      on_host[i] = x[i].data();
      on_device[i] = copies.emplace_back(x[i], stream.get()).data();
    }
    make_cpu_device()->accumulate_sketches({on_host, d, dtype}, 9, first, want.data());
    device->accumulate_sketches({on_device, d, dtype}, 9, first, static_cast<double*>(sums.get()));
    std::vector<double> got(kSums);
    device->read(got.data(), sums.get(), kSums * sizeof(double));
    CHECK(got == want);
    first += 1001;
    if (test::kInstrumented) break;
  }
}

TEST_CASE("a block with more rows than it draws for at a time has the bits of the CPU") {
  if (test::kInstrumented) return;
  constexpr std::size_t kVectors = 171;  // Each gets only two blocks, of 17 and 16 rows.
  const std::int64_t d = 32 * rules::kSketchValues + 77;
  test::SplitMix random(2);
  const auto x =
      test::make_stack(1, d, DType::kBFloat16, [&](int, std::int64_t) { return random.below(17); });
  std::vector<double> want(rules::kSketchValues);
  make_cpu_device()->accumulate_sketches({test::pointers(x), d, DType::kBFloat16}, 9, 0,
                                         want.data());
  const cuda::Stream stream;
  const auto device = cuda::make_device(stream.get());
  const test::DeviceRow row(x[0], stream.get());
  const std::vector<const void*> rows(kVectors, row.data());
  const auto sums = allocate_zeros(*device, kVectors * want.size() * sizeof(double));
  device->accumulate_sketches({rows, d, DType::kBFloat16}, 9, 0, static_cast<double*>(sums.get()));
  CHECK(test::download<double>(sums.get(), want.size(), stream.get()) == want);
}

TEST_CASE("a NaN gives a summary an infinite norm on a device") {
  auto x = test::random_stack(1, 3000, DType::kBFloat16);
  x[0].set(2500, std::nan(""));
  const Row summary = summary_on_device(x[0], 3000, DType::kBFloat16, 0);
  CHECK(summary.at(rules::kNormAt) == std::numeric_limits<double>::infinity());
  CHECK(summary.at(rules::kLostAt) == std::numeric_limits<double>::infinity());
}

TEST_CASE("the measures of summaries are their distances and norms, however many there are") {
  const DType dtype = GENERATE(DType::kFloat32, DType::kFloat64);
  const int n = test::kInstrumented ? 5 : GENERATE(1, 4, 11);
  CAPTURE(to_text(dtype), n);
  constexpr int kValues = rules::kSummaryValues;
  auto table = test::random_stack(1, std::int64_t{n} * kValues, dtype);
  const auto at = [&](int row, int value) { return table[0].at(row * kValues + value); };
  const cuda::Stream stream;
  const test::DeviceRow rows(table[0], stream.get());
  const auto measures = cuda::make_device(stream.get())
                            ->measure_summaries(rows.data(), kValues * size_of(dtype), n, dtype);
  const auto got = test::download<double>(measures.get(), rules::measure_count(n), stream.get());
  for (int i = 0; i < n; ++i) {
    CHECK(got[rules::pair_count(n) + i] ==
          Approx(std::pow(at(i, rules::kNormAt), 2)).epsilon(1e-6));
    for (int j = i + 1; j < n; ++j) {
      double wanted = 0;
      for (int k = 0; k <= rules::kLostAt; ++k) wanted += std::pow(at(i, k) - at(j, k), 2);
      CHECK(got[rules::pair_index(i, j, n)] == Approx(wanted).epsilon(1e-6));
    }
  }
}

TEST_CASE("a bucket's decision in one launch has the bits of the host's pipeline") {
  const std::string text = GENERATE("guarded_mean(f=2)", "clipped_mean(f=2,centered=1)");
  const int n = test::kInstrumented ? 7 : GENERATE(7, 130);  // Warps sort the lines of a large D.
  CAPTURE(text, n);
  test::SplitMix random(5);
  std::vector<double> points;  // The vectors have one column. Vector 1 is absent, and 3 an outlier.
  std::vector<Vote> cast;
  for (int i = 0; i < n; ++i) {
    points.push_back(i == 1 ? std::nan("") : i == 3 ? 100 : random.uniform());
    cast.push_back({.weight = i == 1 ? 0 : 1 + i % 3});
  }
  const auto measures_of = [&](const std::vector<int>& rows, bool has_zero_row) {
    std::vector<double> measures;
    for (std::size_t i = 0; i < rows.size(); ++i) {
      for (std::size_t j = i + 1; j < rows.size(); ++j)
        measures.push_back(std::pow(points[rows[i]] - points[rows[j]], 2));
      if (has_zero_row) measures.push_back(std::pow(points[rows[i]], 2));
    }
    for (const int row : rows) measures.push_back(std::pow(points[row], 2));
    return measures;
  };
  const Votes votes = count_votes(cast, kWeightCap);
  const Plan some = plan(Rule::parse(text), votes);
  std::vector<double> sums = measures_of(votes.voters, some.lines > some.n);
  Phases phases;
  const auto source = [&](Squares, const rules::Decision&) -> Sums {
    return {{sums.data(), [](void*) {}}};
  };
  const Selection host = decide(some, votes, DType::kFloat32, *make_cpu_device(), source, phases);
  REQUIRE(host.decision().flagged[votes.place_of(3)] != 0);

  const cuda::Stream stream;
  const auto device = cuda::make_device(stream.get());
  const auto measures = test::upload(measures_of(plain_votes(n).voters, false), stream.get());
  const Selection got{some, votes, device->allocate(rules::decision_bytes(some))};
  const auto totals = device->allocate(sizeof(double) * (some.n + 1) * some.n);
  const auto share = device->allocate(sizeof(rules::Share));
  device->decide_bucket({.plan = some,
                         .measures = static_cast<const double*>(measures.get()),
                         .weighs = true,
                         .decision = got.decision(),
                         .totals = static_cast<double*>(totals.get()),
                         .is_first = true,
                         .own = 1,
                         .share = static_cast<rules::Share*>(share.get())},
                        list_voters(votes));
  const std::size_t bytes = rules::decision_bytes(some);
  const auto* const wanted = static_cast<const std::byte*>(host.memory.get());
  CHECK(test::download<std::byte>(got.memory.get(), bytes, stream.get()) ==
        std::vector(wanted, wanted + bytes));
  CHECK(test::download<rules::Share>(share.get(), 1, stream.get()).front().weights[0] ==
        host.decision().weights[1]);
}

TEST_CASE("healthy buckets and others get the host's decisions and budget, step after step") {
  const std::string rule = GENERATE("guarded_mean(", "clipped_mean(", "clipped_mean(centered=1,");
  const int n = test::kInstrumented ? 3 : GENERATE(3, 8, 33, 64);
  const int f = (n + 1) / 4;
  CAPTURE(rule, n);
  BucketDecisions decisions(plan(Rule::parse(rule + "f=" + std::to_string(f) + ")"), n));
  test::SplitMix random(n);
  const auto points = [&](int odd = 0, double value = 0) {
    std::vector<double> x(n, value);
    for (int i = 0; i < n - odd; ++i) x[i] = 9 + i % 3 + random.uniform() / 8;
    return x;
  };
  std::vector<double> weights(n);
  for (int i = 0; i < n; ++i) weights[i] = 0.5 + i % 3;
  CHECK(decisions.check({.points = points()}) == 0);
  CHECK(decisions.check({.points = points()}) == 0);
  CHECK(decisions.check({.points = points(1, 1e3)}) == 1);
  CHECK(decisions.check({.points = points(), .weights = weights, .begins_step = true}) == 0);
  if (test::kInstrumented) return;
  CHECK(decisions.check({.points = points(), .weights = weights, .is_counted = true}) == 0);
  CHECK(decisions.check({.points = points(), .is_counted = true, .begins_step = true}) == 0);
  CHECK(decisions.check({.points = points(), .begins_step = true, .parts = 2}) == 0);
  CHECK(decisions.check({.points = weights, .begins_step = true}) == 0);  // Distances tie.
  CHECK(decisions.check({.points = points(n, 2)}) == 0);
  CHECK(decisions.check({.points = points(), .zeros = f + 1}) == 0);
  CHECK(decisions.check({.points = points(f + 1, 0)}) <= f);
  CHECK(decisions.check({.points = points(f, std::nan("")), .begins_step = true}) == f);
  CHECK(decisions.check({.points = points(f + 1, std::nan(""))}) == n);
  CHECK(decisions.check({.points = points(), .begins_step = true}) == 0);
}

TEST_CASE("a weighted vector has the bits of the CPU for every 16-bit value") {
  const DType dtype = GENERATE(DType::kBFloat16, DType::kFloat16, DType::kFloat32, DType::kFloat64);
  const double weight = GENERATE(0.125, 1.0 / 3, 1.5);  // They give ties, denormals and overflows.
  CAPTURE(to_text(dtype), weight);
  const std::int64_t d = size_of(dtype) == 2 && !test::kInstrumented ? 70'001 : 11'003;
  test::Case c{plan(Rule(), 1), test::random_stack(1, d, dtype), d, dtype};
  if (size_of(dtype) == 2) {
    std::vector<std::uint16_t> bits(d);
    std::iota(bits.begin(), bits.end(), std::uint16_t{0});
    std::memcpy(c.rows[0].data(), bits.data(), c.rows[0].bytes());
  }
  test::HostSide host(c);
  test::DeviceSide device(c);
  host.side.decision.outcome->rows = 1;
  host.side.decision.weights[0] = weight;
  test::write(device.side.memory.get(), host.side.memory.get(), rules::decision_bytes(c.plan),
              device.stream.get());
  Row want(d, dtype);
  Row got(d, dtype);
  host.side.device->combine(c.plan, host.side.decision, host.side.rows, want.data());
  device.combine(c.plan, got);
  for (Row* row : {&want, &got}) {
    for (std::int64_t i = 0; i < d; ++i) {
      if (std::isnan(row->at(i))) row->set(i, std::nan(""));  // Payloads may differ.
    }
  }
  CHECK(got.same_bits(want));
}

TEST_CASE("a vector's share is its net weight") {
  const cuda::Stream stream;
  const std::unique_ptr<Device> device = cuda::make_device(stream.get());
  const auto outcome =
      test::upload(std::vector{rules::Outcome{.divisor = 4, .rows = 1}}, stream.get());
  const auto weights = test::upload(std::vector<double>{1, 0, 1, 1, 1}, stream.get());
  const auto share = device->allocate(sizeof(rules::Share));
  const auto weight_of = [&](int vector) {
    device->take_share(
        plan(Rule(), 5),
        {static_cast<rules::Outcome*>(outcome.get()), static_cast<double*>(weights.get())},
        {vector}, static_cast<rules::Share*>(share.get()));
    return test::download<rules::Share>(share.get(), 1, stream.get()).front().weights[0];
  };
  CHECK(weight_of(0) == 0.25);
  CHECK(weight_of(1) == 0);
  CHECK(weight_of(-1) == 0);
}

}  // namespace byzccl::sketch_kernels_test
