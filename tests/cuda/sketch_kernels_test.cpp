// SPDX-License-Identifier: MIT
// The kernels of algorithm="sketched": a vector's summary, the decision for a bucket, and the
// vector's share of a weighted sum.

#include <cmath>
#include <cstdint>
#include <deque>
#include <limits>
#include <memory>
#include <string>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/pipeline/decide.hpp"
#include "support/catch.hpp"
#include "support/reference_sketch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_rows.hpp"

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

}  // namespace

TEST_CASE("a summary on a device is the reference's for any length, first column and alignment") {
  for (const DType dtype : test::kEveryDType) {
    check_summary(7000, dtype, 0, 0);
    if (test::kInstrumented) continue;
    check_summary(0, dtype, 5, 0);
    check_summary(1, dtype, 0, 0);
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
