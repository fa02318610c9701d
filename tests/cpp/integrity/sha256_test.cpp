// SPDX-License-Identifier: MIT
#include "csrc/integrity/sha256.hpp"

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>

#include "support/catch.hpp"

namespace byzccl::integrity::sha256_test {
namespace {

Sha256 digest_of(const std::string& text) { return sha256(std::as_bytes(std::span(text))); }

}  // namespace

// The first two values are examples from FIPS 180-4. The others come from Python's hashlib.
TEST_CASE("sha256 gives the published digests, whatever is left for the last block") {
  CHECK(digest_of("abc") == Sha256{0xba7816bf, 0x8f01cfea, 0x414140de, 0x5dae2223, 0xb00361a3,
                                   0x96177a9c, 0xb410ff61, 0xf20015ad});
  CHECK(digest_of("") == Sha256{0xe3b0c442, 0x98fc1c14, 0x9afbf4c8, 0x996fb924, 0x27ae41e4,
                                0x649b934c, 0xa495991b, 0x7852b855});
  const std::pair<int, std::uint32_t> first_words[] = {{55, 0x463eb28e},  {56, 0xda2ae4d6},
                                                       {64, 0xfdeab9ac},  {119, 0xda18797e},
                                                       {120, 0xf52b23db}, {1000, 0xa8af099b}};
  for (const auto& [size, first] : first_words) {
    std::string text;
    for (int i = 0; i < size; ++i) text += static_cast<char>(i % 256);
    CAPTURE(size);
    CHECK(digest_of(text).front() == first);
  }
}

}  // namespace byzccl::integrity::sha256_test
