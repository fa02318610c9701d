// SPDX-License-Identifier: MIT
#include "csrc/integrity/sha256.hpp"

// OpenSSL 3 deprecates these functions. Their successor, EVP, would link 4 MB of OpenSSL instead of
// 30 KB, and keep state that a configuration file can change.
#define OPENSSL_API_COMPAT 10101
#include <endian.h>
#include <openssl/sha.h>

namespace byzccl::integrity {

Sha256 sha256(std::span<const std::byte> message) {
  Sha256 digest;
  static_assert(sizeof digest == SHA256_DIGEST_LENGTH);
  SHA256_CTX state;  // none of the three calls can fail
  SHA256_Init(&state);
  SHA256_Update(&state, message.data(), message.size());
  SHA256_Final(reinterpret_cast<unsigned char*>(digest.data()), &state);
  for (std::uint32_t& word : digest) word = be32toh(word);
  return digest;
}

}  // namespace byzccl::integrity
