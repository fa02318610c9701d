// SPDX-License-Identifier: MIT
// A vector's checksum on a stream equals the host's, and a non-finite previous output is zeroed
// without involving the host.

#include <byzccl/cuda.hpp>
#include <byzccl/dtype.hpp>
#include <cmath>
#include <cstdint>
#include <limits>
#include <list>
#include <utility>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "kernels/launch.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "support/stack.hpp"
#include "tests/cuda/support/device_rows.hpp"

namespace byzccl::digest_test {
namespace {

using test::Row;

// The last size exceeds what a block processes at a time, for every dtype.
const std::vector<std::int64_t> kColumns =
    test::kTsan ? std::vector<std::int64_t>{0, 1, 7}
                : std::vector<std::int64_t>{0, 1, 2, 3, 4, 5, 7, 8, 9, 4100, 6144, 33'001};

Row random_row(std::int64_t d, DType dtype, std::size_t offset) {
  test::SplitMix random(static_cast<std::uint64_t>(d) + 5);
  Row row(d, dtype, offset);
  for (std::int64_t i = 0; i < d; ++i) row.set(i, random.uniform());
  return row;
}

/// Computes the checksum on the host and on the device, and checks that they agree.
Digest digest_of(const Row& row, std::int64_t d, DType dtype) {
  const cuda::Stream stream;
  const test::DeviceRow on_device(row, stream.get());
  const Digest host = make_cpu_device()->digest(row.data(), d, dtype);
  const Digest device = cuda::make_device(stream.get())->digest(on_device.data(), d, dtype);
  CHECK(host.value == device.value);
  CHECK(host.finite == device.finite);
  CHECK(host.value != 0);
  return host;
}

TEST_CASE("the device has the host's digest, and tells what is not finite") {
  constexpr double kInfinity = std::numeric_limits<double>::infinity();
  for (const DType dtype : test::kEveryDType) {
    for (const std::int64_t d : kColumns) {
      for (const std::size_t offset : {std::size_t{0}, size_of(dtype)}) {
        CAPTURE(to_text(dtype), d, offset);
        Row row = random_row(d, dtype, offset);
        const Digest whole = digest_of(row, d, dtype);
        CHECK(whole.finite);
        if (d == 0) continue;
        for (const auto& [column, odd] :
             {std::pair{std::int64_t{0}, kInfinity}, {d / 2, -kInfinity}, {d - 1, std::nan("")}}) {
          const double before = row.at(column);
          row.set(column, odd);
          const Digest changed = digest_of(row, d, dtype);
          CHECK(!changed.finite);
          CHECK(changed.value != whole.value);
          row.set(column, before);
        }
        if (d > 1) CHECK(digest_of(row, d - 1, dtype).value != whole.value);
      }
    }
  }
}

#if !defined(__SANITIZE_THREAD__) && !defined(__SANITIZE_ADDRESS__)
TEST_CASE("a vector may be longer than all blocks take at a time") {
  const std::int64_t d = (1 << 20) + 5;
  Row row(d, DType::kFloat64);
  test::SplitMix random(8);
  for (std::int64_t i = 0; i < d; ++i) row.set(i, random.uniform());
  CHECK(digest_of(row, d, DType::kFloat64).finite);
  row.set(d - 1, std::nan(""));
  CHECK(!digest_of(row, d, DType::kFloat64).finite);
}
#endif

TEST_CASE("words that change places, and zeros at the end, change the digest") {
  const DType dtype = DType::kFloat32;
  Row row = random_row(4, dtype, 0);
  const std::uint64_t before = digest_of(row, 4, dtype).value;
  Row swapped(4, dtype);
  for (std::int64_t i = 0; i < 4; ++i) swapped.set(i, row.at((i + 2) % 4));
  CHECK(digest_of(swapped, 4, dtype).value != before);
  Row longer(5, dtype);
  for (std::int64_t i = 0; i < 4; ++i) longer.set(i, row.at(i));
  CHECK(digest_of(longer, 5, dtype).value != before);
}

TEST_CASE("vectors that are asked for together have the digests of each") {
  const cuda::Stream stream;
  std::list<Row> rows;
  std::list<test::DeviceRow> copies;
  std::vector<VectorView> here, there;
  std::vector<std::uint64_t> each;
  for (const DType dtype : test::kEveryDType) {
    for (const std::int64_t d : {0, 1, 7, 4100}) {
      const Row& row = rows.emplace_back(random_row(d, dtype, 0));
      here.push_back({row.data(), d, dtype});
      there.push_back({copies.emplace_back(row, stream.get()).data(), d, dtype});
      each.push_back(digest_of(row, d, dtype).value);
    }
  }
  CHECK(digests(here) == each);
  CHECK(cuda::digests(there, stream.get()) == each);
  CHECK(digests({}).empty());
  CHECK(cuda::digests({}, stream.get()).empty());
}

TEST_CASE("a copy is cleared where an element is not finite") {
  for (const DType dtype : test::kEveryDType) {
    for (const std::int64_t d : kColumns) {
      for (const bool finite : {true, false}) {
        if (d == 0) continue;
        CAPTURE(to_text(dtype), d, finite);
        Row row = random_row(d, dtype, size_of(dtype));
        if (!finite) row.set(d - 1, std::nan(""));
        const cuda::Stream stream;
        const test::DeviceRow x(row, stream.get());
        Row got(d, dtype, size_of(dtype));
        const test::DeviceRow copy(got, stream.get());
        const auto sums = test::upload(std::vector<rules::DigestSums>(1), stream.get());
        auto* const to = static_cast<rules::DigestSums*>(sums.get());
        kernels::digest(x.data(), d, dtype, to, copy.data(), stream.get());
        kernels::clear_odd(copy.data(), d, dtype, to, stream.get());
        copy.download(got);
        const Row zeros(d, dtype);
        CHECK(got.same_bits(finite ? row : zeros));
      }
    }
  }
}

}  // namespace
}  // namespace byzccl::digest_test
