// SPDX-License-Identifier: MIT
// Puts all mutants of a source into one build. sites.py replaces comparisons, indices and barriers
// with these helpers, which act like the original unless BYZCCL_MUTANT gives their number. If
// BYZCCL_MUTANTS_REACHED names a file, it receives the numbers of the mutants that would have made
// a difference: a comparison only if its mutant gives another result, and a check only if it fails.

#pragma once

// This is not a compiler flag, so that sources without mutants still hit the compiler cache.
#define _GLIBCXX_ASSERTIONS  // an out-of-range vector index aborts
// A literal that passes through a mutant's operator is no longer a constant.
#pragma GCC diagnostic ignored "-Wsign-compare"

#include <atomic>
#include <bitset>
#include <cstdlib>
#include <fstream>
#include <type_traits>

namespace byzccl_mutant {

inline const int chosen =
    std::getenv("BYZCCL_MUTANT") ? std::atoi(std::getenv("BYZCCL_MUTANT")) : -1;

class Reached {
 public:
  static constexpr int kMost = 4096;
  ~Reached() {
    if (path_ == nullptr) return;
    std::ofstream file(path_, std::ios::app);
    for (int i = 0; i < kMost; ++i) {
      if (seen_[i].load(std::memory_order_relaxed)) file << i << '\n';
    }
  }
  void see(int id) {
    if (path_ != nullptr) seen_[id].store(true, std::memory_order_relaxed);
  }

 private:
  const char* path_ = std::getenv("BYZCCL_MUTANTS_REACHED");
  std::atomic<bool> seen_[kMost] = {};
};
inline Reached reached;

constexpr bool on(int id) {
  if (std::is_constant_evaluated()) return false;
  reached.see(id);
  return chosen == id;
}

/// Returns `given`, or `changed` in the mutant.
constexpr bool either(int id, bool given, bool changed) {
  if (given == changed) return given;
  return on(id) ? changed : given;
}
/// The condition of a check; true in the mutant.
template <class Condition>
constexpr bool passes(int id, const Condition& condition) {
  return either(id, static_cast<bool>(condition), true);
}
/// The condition of an early exit; false in the mutant.
template <class Condition>
constexpr bool taken(int id, const Condition& condition) {
  return either(id, static_cast<bool>(condition), false);
}

/// A literal 1; 0 in the mutant.
constexpr int one(int id) { return on(id) ? 0 : 1; }
/// A literal 0; 1 in the mutant.
constexpr int zero(int id) { return on(id) ? 1 : 0; }
/// A memory order; relaxed in the mutant.
inline std::memory_order order(int id, std::memory_order given) {
  return on(id) ? std::memory_order_relaxed : given;
}

// a < b becomes a <Less{7}> b, whose two operators have the same precedence as the original.
struct Less {
  int id;
};
struct LessOrEqual {
  int id;
};
struct Greater {
  int id;
};
struct GreaterOrEqual {
  int id;
};
template <class A, class Kind>
struct Half {
  A a;
  Kind kind;
};
template <class A>
constexpr Half<A, Less> operator<(A a, Less kind) {
  return {a, kind};
}
template <class A>
constexpr Half<A, LessOrEqual> operator<(A a, LessOrEqual kind) {
  return {a, kind};
}
template <class A>
constexpr Half<A, Greater> operator<(A a, Greater kind) {
  return {a, kind};
}
template <class A>
constexpr Half<A, GreaterOrEqual> operator<(A a, GreaterOrEqual kind) {
  return {a, kind};
}
template <class A, class B>
constexpr bool operator>(Half<A, Less> left, const B& b) {
  return either(left.kind.id, left.a < b, left.a <= b);
}
template <class A, class B>
constexpr bool operator>(Half<A, LessOrEqual> left, const B& b) {
  return either(left.kind.id, left.a <= b, left.a < b);
}
template <class A, class B>
constexpr bool operator>(Half<A, Greater> left, const B& b) {
  return either(left.kind.id, left.a > b, left.a >= b);
}
template <class A, class B>
constexpr bool operator>(Half<A, GreaterOrEqual> left, const B& b) {
  return either(left.kind.id, left.a >= b, left.a > b);
}

}  // namespace byzccl_mutant
