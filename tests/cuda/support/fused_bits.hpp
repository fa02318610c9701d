// SPDX-License-Identifier: MIT
// Compares a fused all-reduce of random vectors with the bits of cuda::aggregate.

#pragma once

#include <byzccl/cuda.hpp>
#include <memory>
#include <vector>

#include "support/catch.hpp"
#include "tests/cuda/support/fused_ranks.hpp"

namespace byzccl::test {

using kernels::FusedShape;

inline const std::vector<FusedShape> kShapes = {FusedShape::kSharded, FusedShape::kRing,
                                                FusedShape::kOneShot};

inline Row aggregated(const std::vector<Row>& rows, std::int64_t d, DType dtype, const Rule& rule,
                      const Row* previous = nullptr) {
  const cuda::Stream stream;
  const DeviceRows device(rows, stream.get());
  Row out(d, dtype);
  const DeviceRow to(out, stream.get());
  std::unique_ptr<DeviceRow> before;
  if (previous != nullptr) before = std::make_unique<DeviceRow>(*previous, stream.get());
  cuda::aggregate(device.x(), d, dtype, rule, to.data(), stream.get(),
                  {.previous = before ? before->data() : nullptr});
  to.download(out);
  return out;
}

/// Returns the shapes for check number `turn`. Ring and one-shot alternate, because they differ
/// only in how the vectors arrive.
inline std::vector<FusedShape> shapes(std::int64_t turn) {
  return {FusedShape::kSharded, turn % 2 == 0 ? FusedShape::kRing : FusedShape::kOneShot};
}

/// @param offset  vector i starts (i + 1) * offset elements after an aligned address
inline void check_fused(const FusedRanks& ranks, const std::vector<FusedShape>& shapes,
                        std::int64_t d, DType dtype, const Rule& rule, FusedSetting setting = {},
                        std::size_t offset = 0) {
  const int n = ranks.size();
  const auto rows = random_stack(n, d, dtype, 11, offset * size_of(dtype));
  const std::vector<Row> before = random_stack(1, d, dtype, 12);
  const Row& previous = before.front();
  const Row want = aggregated(rows, d, dtype, rule, &previous);
  for (const FusedShape shape : shapes) {
    CAPTURE(n, d, to_text(dtype), to_text(rule), static_cast<int>(shape), offset, setting.in_place);
    setting.shape = shape;
    const FusedRun run(ranks, rows, d, dtype, rule, setting, &previous);
    run.enqueue();
    int faults = 0;
    for (int rank = 0; rank < n; ++rank) {
      CAPTURE(rank);
      CHECK(run.output(rank).same_bits(want));
      const int missing = ranks.fault(rank).rank;
      CHECK(missing == -1);
      faults += missing != -1;
    }
    REQUIRE(faults == 0);  // stop here, or the next ranks may each wait for the timeout again
  }
}

}  // namespace byzccl::test
