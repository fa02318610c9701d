// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/registry.hpp"

#include <zstd.h>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <deque>
#include <map>
#include <mutex>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>

#include "ptx_on_cpu/parse.hpp"

namespace ptx_on_cpu {
namespace {

// Extracts the PTX that nvcc embeds in a program, and keeps the registry of its kernels.

struct Wrapper {
  std::uint32_t magic;
  std::uint32_t version;
  const std::byte* data;
};

struct Header {
  std::uint32_t magic;
  std::uint16_t version;
  std::uint16_t header_bytes;
  std::uint64_t bytes;  // the total size of the entries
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

/// The text of all PTX files in a fat binary, as passed to __cudaRegisterFatBinary(). Supports zstd
/// compression, which CUDA 13 uses.
/// @throws std::runtime_error for any other compression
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

struct Registry {
  std::mutex mutex;
  std::deque<std::string> texts;
  std::map<std::string, std::string_view> texts_by_kernel;
  std::map<const void*, std::string> names;
  std::map<std::string, Kernel> kernels;
};

Registry& registry() {
  static Registry all;
  return all;
}

}  // namespace

void add_kernels(const void* fat_binary) {
  const std::lock_guard lock(registry().mutex);
  const std::string& text = registry().texts.emplace_back(ptx_of(fat_binary));
  registry().texts_by_kernel.merge(find_kernels(text));
}

void name_kernel(const void* function, const char* kernel) {
  const std::lock_guard lock(registry().mutex);
  registry().names[function] = kernel;
}

const Kernel& kernel_of(const void* function) {
  const std::lock_guard lock(registry().mutex);
  const std::string& name = registry().names.at(function);
  const auto known = registry().kernels.find(name);
  if (known != registry().kernels.end()) return known->second;
  Kernel kernel = parse_kernel(name, registry().texts_by_kernel.at(name));
  return registry().kernels.emplace(name, std::move(kernel)).first->second;
}

}  // namespace ptx_on_cpu
