// SPDX-License-Identifier: MIT
// The fingerprints of a vector's pieces on a stream add up to the host's of the whole vector.

#include <byzccl/fingerprint.hpp>
#include <cmath>
#include <cstdint>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_rows.hpp"

namespace byzccl::fingerprint_test {
namespace {

using verification::Fingerprint;
using verification::kCells;
using verification::Piece;

Fingerprint on_host(const Piece& piece) {
  Fingerprint fingerprint;
  verification::add_fingerprint(piece, fingerprint);
  return fingerprint;
}

/// The row is split at an odd place.
Fingerprint on_device(const test::Row& row, Piece piece) {
  const cuda::Stream stream;
  const test::DeviceRow x(row, stream.get());
  const auto out = test::upload(std::vector<Fingerprint>(1), stream.get());
  const auto scratch =
      cuda::allocate(verification::kScratchCells * sizeof(verification::Cell), stream.get());
  const std::size_t size = piece.integer_bytes > 0 ? piece.integer_bytes : size_of(piece.dtype);
  for (const std::int64_t count : {piece.count / 7, piece.count - piece.count / 7}) {
    piece.x = static_cast<const std::byte*>(x.data()) + piece.first * size;
    piece.count = count;
    cuda::add_fingerprint(piece, static_cast<verification::Cell*>(scratch.get()),
                          static_cast<Fingerprint*>(out.get()), stream.get());
    piece.first += count;
  }
  return test::download<Fingerprint>(out.get(), 1, stream.get()).front();
}

TEST_CASE("the device has the host's fingerprint") {
  // The last cell size takes several blocks.
  using Sizes = std::vector<std::pair<std::int64_t, std::int64_t>>;
  const Sizes sizes = test::kTsan ? Sizes{{9, 9}} : Sizes{{0, 1}, {1, 1}, {47, 3}, {9001, 4500}};
  for (const DType dtype : test::kEveryDType) {
    for (const auto& [d, cell_size] : sizes) {
      test::SplitMix random(7);
      test::Row row(d, dtype, size_of(dtype));
      for (std::int64_t i = 0; i < d; ++i) row.set(i, random.uniform());
      for (const int integer_bytes : {0, 1, static_cast<int>(size_of(dtype))}) {
        CAPTURE(to_text(dtype), row.bytes(), integer_bytes);
        const Piece piece{row.data(), d, 0, cell_size, 5, integer_bytes, dtype};
        const Fingerprint expected = on_host(piece), found = on_device(row, piece);
        for (int c = 0; c < kCells; ++c) {
          const verification::Cell& cell = expected.cells[c];
          CHECK((cell.digest != 0) == (c * cell_size < d));
          CHECK(found.cells[c].digest == cell.digest);
          CHECK(std::abs(found.cells[c].sum - cell.sum) <= 1e-12 * std::sqrt(cell.squares));
          CHECK(std::abs(found.cells[c].squares - cell.squares) <= 1e-12 * cell.squares);
        }
      }
    }
  }
}

TEST_CASE("two opposite errors cancel in the sum of only some seeds, and never in the digest") {
  const std::vector<double> x{1, 2}, swapped{2, 1};
  int cancelled = 0;
  for (std::uint64_t seed = 0; seed < 200; ++seed) {
    const auto a = on_host({x.data(), 2, 0, 2, seed, 0, DType::kFloat64}).cells[0];
    const auto b = on_host({swapped.data(), 2, 0, 2, seed, 0, DType::kFloat64}).cells[0];
    CHECK(a.squares == 5);
    CHECK(a.digest != b.digest);
    cancelled += a.sum == b.sum ? 1 : 0;
  }
  CHECK(std::abs(cancelled - 100) < 30);
}

}  // namespace
}  // namespace byzccl::fingerprint_test
