// SPDX-License-Identifier: MIT
#include "csrc/communicator/arguments.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <string>

namespace byzccl {

using collective::Bucket;

namespace {

bool overlap(const void* a, std::uint64_t a_bytes, const void* b, std::uint64_t b_bytes) {
  const auto begin_a = reinterpret_cast<std::uintptr_t>(a);
  const auto begin_b = reinterpret_cast<std::uintptr_t>(b);
  return begin_a < begin_b + b_bytes && begin_b < begin_a + a_bytes;
}

}  // namespace

std::string find_bucket_error(const Bucket& bucket) {
  if (bucket.d < 0) return concat("d must not be negative, got ", bucket.d);
  if (bucket.dtype > DType::kFloat64) return "unknown dtype";
  if (bucket.d == 0) return "";
  if (bucket.x == nullptr) return concat("x is null, but d = ", bucket.d);
  const std::uint64_t bytes = static_cast<std::uint64_t>(bucket.d) * size_of(bucket.dtype);
  if (bucket.previous != nullptr && overlap(bucket.previous, bytes, bucket.x, bytes)) {
    return "the previous output overlaps x, which is written over";
  }
  return "";
}

std::string find_layout_error(std::span<const BucketShape> layout, std::size_t index,
                              const Bucket& bucket) {
  if (layout.empty()) return "";
  const auto is_valid = [](const BucketShape& shape) {
    constexpr std::int64_t kMaxColumns = std::int64_t{1} << 57;  // Its bytes cannot overflow.
    return shape.d >= 0 && shape.d <= kMaxColumns && shape.dtype <= DType::kFloat64;
  };
  if (index == 0 && !std::ranges::all_of(layout, is_valid)) {
    return "the layout has a bucket with an invalid d or dtype";
  }
  if (index >= layout.size()) return concat("the layout has only ", layout.size(), " buckets");
  if (layout[index] == BucketShape{bucket.d, bucket.result_dtype()}) return "";
  return concat("bucket ", index, " has ", bucket.d, " elements of ", to_text(bucket.dtype),
                ", but the layout has ", layout[index].d, " of ", to_text(layout[index].dtype));
}

std::string find_misaligned(const Bucket& bucket) {
  for (const void* const pointer :
       {bucket.x, bucket.previous, static_cast<const void*>(bucket.out)}) {
    const std::size_t element =
        size_of(pointer == bucket.out ? bucket.result_dtype() : bucket.dtype);
    if (reinterpret_cast<std::uintptr_t>(pointer) % element == 0) continue;
    return concat("on a CUDA device vectors are aligned to their elements of ", element,
                  " bytes, got ", pointer);
  }
  return "";
}

std::string find_scatter_error(const Bucket& bucket, int rank, int n) {
  if (bucket.d % n != 0) return concat("d = ", bucket.d, " is no multiple of n = ", n);
  if (bucket.d <= 0 || bucket.x == nullptr) return "";
  if (bucket.out == nullptr) return concat("out is null, but d = ", bucket.d);
  const std::uint64_t part = static_cast<std::uint64_t>(bucket.d / n) * size_of(bucket.dtype);
  const std::byte* const own = static_cast<const std::byte*>(bucket.x) + part * rank;
  if (bucket.widens) {
    const std::uint64_t out_bytes = static_cast<std::uint64_t>(bucket.d / n) * sizeof(float);
    return overlap(bucket.out, out_bytes, bucket.x, part * n)
               ? "out overlaps x, which has another dtype"
               : "";
  }
  if (bucket.out != own && overlap(bucket.out, part, bucket.x, part * n)) {
    return "out overlaps x, but is not this rank's columns of it";
  }
  return "";
}

}  // namespace byzccl
