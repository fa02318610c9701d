// SPDX-License-Identifier: MIT
// The kernels of algorithm="sketched": a vector's summary, and its share of a weighted sum.

#include <cmath>
#include <cstdint>
#include <limits>
#include <memory>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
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
  check_summary((blocks - 1) * 16 * rules::kSketchValues + 100, DType::kFloat32, 0, 0);
}

TEST_CASE("a NaN gives a summary an infinite norm on a device") {
  auto x = test::random_stack(1, 3000, DType::kBFloat16);
  x[0].set(2500, std::nan(""));
  const Row summary = summary_on_device(x[0], 3000, DType::kBFloat16, 0);
  CHECK(summary.at(rules::kNormAt) == std::numeric_limits<double>::infinity());
  CHECK(summary.at(rules::kLostAt) == std::numeric_limits<double>::infinity());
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
