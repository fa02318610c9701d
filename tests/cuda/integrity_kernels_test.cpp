// SPDX-License-Identifier: MIT
// Message checksums on a device equal the host's, and projections match the host's up to rounding.

#include <byzccl/dtype.hpp>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/integrity/digest.hpp"
#include "csrc/integrity/projector.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "support/stack.hpp"
#include "tests/cuda/support/device_rows.hpp"

namespace byzccl::integrity_kernels_test {
namespace {

using integrity::Digest;
using integrity::Digester;
using integrity::Projection;
using integrity::Projector;
using test::Row;

/// Consecutive messages on a device, separated by `apart` bytes.
class Messages {
 public:
  Messages(const std::vector<std::int64_t>& lengths, std::size_t apart) {
    test::SplitMix random(7);
    for (const std::int64_t bytes : lengths) {
      begins_.push_back(bytes_.size() + apart);
      bytes_.resize(begins_.back() + static_cast<std::size_t>(bytes));
      for (std::size_t i = begins_.back(); i < bytes_.size(); ++i) {
        bytes_[i] = static_cast<std::byte>(256 * random.uniform());
      }
      views_.push_back({nullptr, bytes, 100 + views_.size()});
    }
    on_device_ = test::upload(bytes_, stream_.get());
    for (std::size_t i = 0; i < views_.size(); ++i) {
      views_[i].data = static_cast<const std::byte*>(on_device_.get()) + begins_[i];
    }
  }

  /// Compares the kernels' checksums with the host's.
  void check() const {
    const std::unique_ptr<Device> device = cuda::make_device(stream_.get());
    const auto chunks = test::download<rules::ChunkHashes>(device->hash_chunks(views_).get(),
                                                           views_.size(), stream_.get());
    for (std::size_t i = 0; i < views_.size(); ++i) {
      const auto bytes = static_cast<std::size_t>(views_[i].bytes);
      CAPTURE(bytes, begins_[i]);
      const Digester digest(views_[i].seed);
      const std::uint64_t number = ~std::uint64_t{0} - i;
      CHECK(digest(number, bytes, chunks[i]) == digest(number, bytes_.data() + begins_[i], bytes));
    }
  }

 private:
  const cuda::Stream stream_;
  std::vector<std::byte> bytes_;
  std::vector<std::size_t> begins_;
  std::vector<rules::MessageView> views_;
  std::shared_ptr<void> on_device_;
};

}  // namespace

TEST_CASE("the digest of a message on a device is the host's") {
  // Lengths around each boundary: a chunk's zeros, a chunk, and what a warp or a block reads at
  // once.
  const std::vector<std::int64_t> lengths =
      test::kTsan ? std::vector<std::int64_t>{2, 1100}
                  : std::vector<std::int64_t>{0,    2,    62,   64,   66,   1022,   1024,
                                              1026, 7168, 8190, 8192, 8194, 65'536, 70'010};
  for (const std::size_t apart : {0, 2, 4, 16}) Messages(lengths, apart).check();
}

TEST_CASE("more messages than a launch takes have the digests of each") {
  if (test::kTsan) return;
  std::vector<std::int64_t> lengths;
  for (std::int64_t i = 0; i < 70; ++i) lengths.push_back(2 * (i * i % 700));
  Messages(lengths, 0).check();
}

TEST_CASE("blocks share a long message") {
  if (test::kInstrumented) return;
  Messages({600 * 65'536 + 10}, 0).check();
}

TEST_CASE("a projection on a device is the host's but for rounding") {
  const std::vector<std::int64_t> lengths =
      test::kTsan ? std::vector<std::int64_t>{3} : std::vector<std::int64_t>{0, 1, 9, 1025, 40'000};
  for (const DType dtype : test::kEveryDType) {
    const cuda::Stream stream;
    const std::unique_ptr<Device> device = cuda::make_device(stream.get());
    std::vector<Row> rows;
    for (const std::int64_t d : lengths) {
      test::SplitMix random(static_cast<std::uint64_t>(d));
      rows.emplace_back(d, dtype, size_of(dtype));
      for (std::int64_t i = 0; i < d; ++i) rows.back().set(i, random.uniform() - 0.25);
    }
    const test::DeviceRows on_device(rows, stream.get());
    std::vector<rules::ProjectedView> views;
    for (std::size_t i = 0; i < rows.size(); ++i) {
      views.push_back({on_device.x()[i], lengths[i], rules::projection_seed(5, i)});
    }
    const auto found =
        test::download<Projection>(device->project(views, dtype).get(), rows.size(), stream.get());
    for (std::size_t i = 0; i < rows.size(); ++i) {
      CAPTURE(to_text(dtype), lengths[i]);
      const Projection host = Projector(5)(i, rows[i].data(), lengths[i], dtype);
      const double norm = std::sqrt(host.squares);
      // Only the last term of the bound applies here. The others are for sums of vectors.
      const double bound = integrity::rounding_bound(DType::kFloat64, 0, lengths[i], 0, norm);
      CHECK(std::fabs(found[i].along - host.along) <= bound);
      CHECK(std::fabs(found[i].squares - host.squares) <= bound * norm);
    }
  }
}

}  // namespace byzccl::integrity_kernels_test
