// SPDX-License-Identifier: MIT
// Tests message checksums. The expected values come from tests/python/support/message_digest.py,
// which implements the definition with plain integers.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <string>
#include <vector>

#include "csrc/integrity/digest.hpp"
#include "support/catch.hpp"

namespace byzccl::message_digest_test {
namespace {

using integrity::Digest;
using integrity::Digester;
using Bytes = std::vector<std::byte>;

/// (i^2 + 7 i) mod 251 for i = 0, 1, ..
Bytes squares(std::size_t count) {
  Bytes bytes(count);
  for (std::size_t i = 0; i < count; ++i) {
    bytes[i] = static_cast<std::byte>((i * i + 7 * i) % 251);
  }
  return bytes;
}

Digest of(const Bytes& message, std::uint64_t number = 1) {
  static const Digester digester(5);
  return digester(number, message.data(), message.size());
}

}  // namespace

TEST_CASE("the digest of a message is that of its definition") {
  const std::string text = "byzccl";
  CHECK(Digester(0)(0, text.data(), 0) == Digest{});
  CHECK(Digester(0)(3, text.data(), text.size()) ==
        Digest{{0x0cd49ee467a3149fu, 0x02b082dbddfa0840u}});
  CHECK(Digester((std::uint64_t{1} << 63) + 11)(3, text.data(), text.size()) ==
        Digest{{0x1384b5e771a1e990u, 0x109c57c0e2e4bb86u}});
  CHECK(of(squares(5000)) == Digest{{0x1cd4fde5f71d9e3cu, 0x11087521fbc07112u}});
  CHECK(of(squares(1024)) == Digest{{0x145d991f7f9cf44cu, 0x0ba3b2085107b103u}});
  const Bytes ones(64, std::byte{0xff});
  CHECK(Digester(7)(0, ones.data(), ones.size()) ==
        Digest{{0x027edda358083751u, 0x1414af521319ac13u}});
}

TEST_CASE("no bit, place or length of a message can change alone") {
  for (const std::size_t bytes : {1, 63, 64, 65, 1023, 1024, 1025, 3000}) {
    CAPTURE(bytes);
    const Bytes message = squares(bytes);
    const Digest digest = of(message);
    CHECK(of(message, 2) != digest);
    Bytes other = message;
    for (std::size_t bit = 0; bit < 8 * bytes; bit += bytes > 100 ? 101 : 1) {
      const auto flip = static_cast<std::byte>(1 << bit % 8);
      other[bit / 8] ^= flip;
      for (int lane = 0; lane < 2; ++lane) CHECK(of(other).lanes[lane] != digest.lanes[lane]);
      other[bit / 8] ^= flip;
    }
    other.push_back(std::byte{0});
    CHECK(of(other) != digest);
  }
  const Bytes message = squares(4096);
  for (const std::size_t apart : {1, 4, 8, 64, 1024}) {
    CAPTURE(apart);
    Bytes other = message;
    REQUIRE(other[100] != other[100 + apart]);
    std::swap(other[100], other[100 + apart]);
    CHECK(of(other) != of(message));
  }
}

TEST_CASE("a digest does not depend on where the message lies") {
  const Bytes message = squares(3000);
  for (std::size_t shift = 1; shift < 9; ++shift) {
    Bytes room(message.size() + shift);
    std::memcpy(room.data() + shift, message.data(), message.size());
    CHECK(Digester(5)(1, room.data() + shift, message.size()) == of(message));
  }
}

}  // namespace byzccl::message_digest_test
