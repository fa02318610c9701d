// SPDX-License-Identifier: MIT
// Checksums (digests) of vectors, for comparing replicas by 8 bytes per vector.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstdint>
#include <span>
#include <vector>

namespace byzccl {

/// One vector x [d]. Only its bits matter, so pass integers as a dtype of the same width.
struct VectorView {
  const void* x = nullptr;
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
};

/// Computes the checksum of each vector on the CPU: 64 bits that depend on every bit, its position,
/// and d.
///
/// Equal vectors have equal checksums, for any number of threads and on a CUDA device
/// (cuda::digests). Vectors that differ by accident collide with probability 2^-64. This is not a
/// cryptographic hash: an attacker can construct a vector with a given checksum.
std::vector<std::uint64_t> digests(std::span<const VectorView> vectors);

}  // namespace byzccl
