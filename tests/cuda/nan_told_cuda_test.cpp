// SPDX-License-Identifier: MIT
// Every NaN result on a device is reported, for every rule, pre-aggregation and edge-case input.

#include <byzccl/cuda.hpp>
#include <string>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "support/awkward.hpp"
#include "support/catch.hpp"
#include "support/nan_told.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_rows.hpp"

namespace byzccl::nan_told_cuda_test {
namespace {

using test::Row;

/// Checks each input with every `stride`-th rule, at varying offsets, because the emulator is slow.
void check(const std::vector<std::string>& texts, int n, DType dtype, std::size_t stride) {
  const std::int64_t d = 9;
  const cuda::Stream stream;
  const auto memory = cuda::allocate(d * size_of(dtype), stream.get());
  std::size_t first = 0;
  for (const test::Awkward& input : test::awkward_inputs(n, d, dtype)) {
    const test::DeviceRows rows(input.rows, stream.get());
    for (std::size_t k = first++ % stride; k < texts.size(); k += stride) {
      const std::string& text = texts[k];
      const Rule rule = Rule::parse(text);
      if (test::passes_nan(rule, plan(rule, n))) continue;
      CAPTURE(text, n, to_text(dtype), input.name);
      Row out(d, dtype);
      const Report report = cuda::explain(rows.x(), d, dtype, rule, memory.get(), stream.get(),
                                          {.own = n - 1, .step = 1})
                                .read();
      test::read(out.data(), memory.get(), out.bytes(), stream.get());
      test::check_nan_is_told(out, d, report);
    }
  }
}

TEST_CASE("a device's result is NaN only where the report says failed or counts the columns") {
  for (const DType dtype : test::kEveryDType) {
    if (test::kInstrumented && dtype != DType::kFloat32) continue;
    check(test::every_rule_pre_aggregated(7), 7, dtype,
          dtype == DType::kFloat32 && !test::kTsan ? (test::kSampled ? 17 : 5)
                                                   : (test::kSampled ? 67 : 17));
    check({"clip(tau=1)+mean", "clip(tau=1)+median", "clip(tau=1)+geometric_median"}, 1, dtype, 1);
  }
}

}  // namespace
}  // namespace byzccl::nan_told_cuda_test
