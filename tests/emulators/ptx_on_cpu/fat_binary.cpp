// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/fat_binary.hpp"

#include <zstd.h>

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <stdexcept>

namespace ptx_on_cpu {
namespace {

struct Wrapper {
  std::uint32_t magic;
  std::uint32_t version;
  const std::byte* data;
};

struct Header {
  std::uint32_t magic;
  std::uint16_t version;
  std::uint16_t header_bytes;
  std::uint64_t bytes;  // of all entries
};

struct Entry {
  std::uint16_t kind;
  std::uint16_t version;
  std::uint32_t header_bytes;
  std::uint64_t padded_bytes;
  std::uint32_t bytes;  // if compressed
  std::uint32_t unused[5];
  std::uint64_t flags;
  std::uint64_t unused_either;
  std::uint64_t text_bytes;  // if compressed, else 0
};

constexpr std::uint32_t kMagic = 0xBA55ED50;
constexpr std::uint16_t kPtx = 1;
constexpr std::uint64_t kZstd = 0x8000;

template <class T>
T read(const std::byte* from) {
  T value;
  std::memcpy(&value, from, sizeof value);
  return value;
}

std::string text_of(const Entry& entry, const std::byte* payload) {
  if (entry.text_bytes == 0) {
    return {reinterpret_cast<const char*>(payload), entry.padded_bytes};
  }
  std::string text(entry.text_bytes, '\0');
  if ((entry.flags & kZstd) == 0 ||
      ZSTD_decompress(text.data(), text.size(), payload, entry.bytes) != text.size()) {
    throw std::runtime_error("cannot unpack the PTX: build with CUDA 13");
  }
  return text;
}

}  // namespace

std::string ptx_of(const void* wrapper) {
  const std::byte* const begin = static_cast<const Wrapper*>(wrapper)->data;
  const auto header = read<Header>(begin);
  if (header.magic != kMagic) throw std::runtime_error("not a fat binary");
  std::string text;
  const std::byte* const end = begin + header.header_bytes + header.bytes;
  for (const std::byte* at = begin + header.header_bytes; at < end;) {
    const auto entry = read<Entry>(at);
    if (entry.kind == kPtx) text += text_of(entry, at + entry.header_bytes).c_str();
    at += entry.header_bytes + entry.padded_bytes;
  }
  return text;
}

}  // namespace ptx_on_cpu
