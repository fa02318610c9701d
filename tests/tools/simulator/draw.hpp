// SPDX-License-Identifier: MIT
// The random choices of a scenario, which are the same on every machine.

#pragma once

#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <random>
#include <span>

namespace byzccl::test {

class Draw {
 public:
  explicit Draw(std::uint64_t seed) : random_(seed * 0x9e3779b97f4a7c15u + 1) {}

  int below(int end) { return static_cast<int>(random_() % static_cast<std::uint64_t>(end)); }
  bool one_in(int n) { return below(n) == 0; }
  template <class T>
  const T& of(std::span<const T> all) {
    return all[static_cast<std::size_t>(below(static_cast<int>(all.size())))];
  }
  template <class T>
  T of(std::initializer_list<T> all) {
    return of(std::span<const T>(all.begin(), all.size()));
  }

 private:
  std::mt19937_64 random_;
};

}  // namespace byzccl::test
