// SPDX-License-Identifier: MIT
#include <algorithm>
#include <array>
#include <byzccl/column_sums.hpp>
#include <byzccl/digest.hpp>

#include "csrc/device/cpu/digest.hpp"
#include "csrc/device/cpu/loops.hpp"
#include "csrc/device/device.hpp"

namespace byzccl {

std::vector<std::uint64_t> digests(std::span<const VectorView> vectors) {
  std::vector<std::uint64_t> values;
  values.reserve(vectors.size());
  for (const auto& [x, d, dtype] : vectors) values.push_back(cpu::digest(x, d, dtype).value);
  return values;
}

std::vector<float> column_sums(std::span<const VectorView> vectors) {
  std::vector<float> sums(vectors.size() * kSummedColumns);
  std::int64_t elements = 0;
  for (const VectorView& each : vectors) elements += each.d;
  cpu::parallel(std::ssize(vectors), elements, [&](std::int64_t item) {
    const VectorView& vector = vectors[item];
    std::array<double, kSummedColumns> wide{};
    with_dtype(vector.dtype, [&]<class T>(Type<T>) {
      for (std::int64_t first = 0; first < vector.d; first += kSummedColumns) {
        const T* const row = static_cast<const T*>(vector.x) + first;
        const std::int64_t count = std::min(kSummedColumns, vector.d - first);
        for (std::int64_t i = 0; i < count; ++i) wide[i] += widen(row[i]);
      }
    });
    std::ranges::transform(wide, &sums[item * kSummedColumns],
                           [](double sum) { return static_cast<float>(sum); });
  });
  return sums;
}

}  // namespace byzccl
