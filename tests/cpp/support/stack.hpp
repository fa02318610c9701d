// SPDX-License-Identifier: MIT
// Test vectors of any dtype and alignment, each in an allocation of exactly its size.

#pragma once

#include <byzccl/dtype.hpp>
#include <cmath>
#include <cstddef>
#include <cstring>
#include <functional>
#include <memory>
#include <vector>

namespace byzccl::test {

/// One vector [d] that starts `offset` bytes after an aligned address.
class Row {
 public:
  Row(std::int64_t d, DType dtype, std::size_t offset = 0)
      : dtype_(dtype),
        offset_(offset),
        bytes_(static_cast<std::size_t>(d) * size_of(dtype)),
        memory_(new std::byte[bytes_ + offset]()) {}

  void* data() { return memory_.get() + offset_; }
  const void* data() const { return memory_.get() + offset_; }
  std::size_t bytes() const { return bytes_; }
  std::size_t offset() const { return offset_; }

  double at(std::int64_t i) const;

  /// Rounds x to the dtype.
  void set(std::int64_t i, double x);

  bool same_bits(const Row& other) const {
    return bytes_ == other.bytes_ &&
           (bytes_ == 0 || std::memcmp(data(), other.data(), bytes_) == 0);
  }

 private:
  DType dtype_;
  std::size_t offset_;
  std::size_t bytes_;
  std::unique_ptr<std::byte[]> memory_;
};

/// A small random generator that gives the same values on every platform.
class SplitMix {
 public:
  explicit SplitMix(std::uint64_t seed) : state_(seed) {}
  std::uint64_t next() {
    std::uint64_t z = (state_ += 0x9e3779b97f4a7c15u);
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9u;
    z = (z ^ z >> 27) * 0x94d049bb133111ebu;
    return z ^ z >> 31;
  }
  int below(int n) { return static_cast<int>(next() % static_cast<std::uint64_t>(n)); }
  /// A uniform value in [-1, 1).
  double uniform() { return static_cast<double>(next() >> 11) * 0x1p-52 - 1.0; }

 private:
  std::uint64_t state_;
};

/// @param offset  vector i starts (i + 1) * offset bytes after an aligned address, modulo 64
std::vector<Row> make_stack(int n, std::int64_t d, DType dtype,
                            const std::function<double(int, std::int64_t)>& value,
                            std::size_t offset = 0);

std::vector<Row> random_stack(int n, std::int64_t d, DType dtype, std::uint64_t seed = 1,
                              std::size_t offset = 0);

std::vector<const void*> pointers(const std::vector<Row>& rows);

/// The largest relative error of the squared distances [pairs] of the rows; infinite if one is NaN.
double distance_error(const std::vector<Row>& rows, std::int64_t d,
                      const std::vector<double>& sums);

inline constexpr DType kEveryDType[] = {DType::kFloat32, DType::kFloat16, DType::kBFloat16,
                                        DType::kFloat64};

}  // namespace byzccl::test
