// SPDX-License-Identifier: MIT
// A collision-resistant hash, for commitments and for digests that a malicious rank must not forge.

#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace byzccl::integrity {

using Sha256 = std::array<std::uint32_t, 8>;

/// SHA-256 by OpenSSL, as the eight words of FIPS 180-4.
Sha256 sha256(std::span<const std::byte> message);

}  // namespace byzccl::integrity
