// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/result_digest.hpp"

#include <algorithm>
#include <functional>

#include "csrc/integrity/digest.hpp"

namespace byzccl::collective {

std::span<const std::byte> ResultDigest::block(std::size_t index) const {
  const std::span<const std::byte> rest = result_.subspan(index * kBlockBytes);
  return rest.first(std::min(rest.size(), kBlockBytes));
}

std::uint64_t ResultDigest::digest_of(std::size_t index) const {
  static const integrity::Digester digester(0);  // No fault adapts to the keys.
  return digester(index, block(index).data(), block(index).size()).lanes[0];
}

void ResultDigest::read(std::span<const std::byte> part) {
  const std::less<const std::byte*> precedes;
  const std::byte* const end = part.data() + part.size();
  if (precedes(part.data(), result_.data()) || precedes(result_.data() + result_.size(), end))
    return;
  const auto first = static_cast<std::size_t>(part.data() - result_.data());
  for (std::size_t i = (first + kBlockBytes - 1) / kBlockBytes;
       i < is_read_.size() && block(i).data() + block(i).size() <= end; ++i) {
    if (!is_read_[i]) sum_ += digest_of(i);
    is_read_[i] = true;
  }
}

std::uint64_t ResultDigest::complete() const {
  std::uint64_t sum = sum_;
  for (std::size_t i = 0; i < is_read_.size(); ++i) sum += is_read_[i] ? 0 : digest_of(i);
  return sum;
}

}  // namespace byzccl::collective
