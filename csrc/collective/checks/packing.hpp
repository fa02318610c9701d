// SPDX-License-Identifier: MIT
// Packs several values into one message, and unpacks them. All sizes are local knowledge.

#pragma once

#include <algorithm>
#include <cstddef>
#include <span>
#include <vector>

namespace byzccl::collective {

using Packet = std::vector<std::byte>;

template <class Values>
void pack_all(Packet& packet, const Values& values) {
  const std::span<const std::byte> bytes = std::as_bytes(std::span(values));
  packet.resize(packet.size() + bytes.size());
  std::ranges::copy_backward(bytes, packet.end());
}

template <class T>
void pack(Packet& packet, const T& value) {
  pack_all(packet, std::span(&value, 1));
}

/// Reads values in the order in which they were packed.
class Unpacker {
 public:
  explicit Unpacker(std::span<const std::byte> packet) : rest_(packet) {}

  template <class T>
  T next() {
    T value{};
    fill(std::as_writable_bytes(std::span(&value, 1)));
    return value;
  }

  template <class T>
  void append_to(std::vector<T>& values, std::size_t count) {
    values.resize(values.size() + count);
    fill(std::as_writable_bytes(std::span(values).last(count)));
  }

 private:
  void fill(std::span<std::byte> bytes) {
    std::ranges::copy(rest_.first(bytes.size()), bytes.begin());
    rest_ = rest_.subspan(bytes.size());
  }

  std::span<const std::byte> rest_;
};

}  // namespace byzccl::collective
