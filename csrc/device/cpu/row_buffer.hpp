// SPDX-License-Identifier: MIT
// Work space for each row of a column, whose number is usually small.

#pragma once

#include <hwy/aligned_allocator.h>

#include <byzccl/rule.hpp>
#include <cstddef>
#include <new>

namespace byzccl::cpu {

/// Uninitialized, aligned memory for kPerRow elements of each row. It is on the stack for up to
/// kMaxVectors rows. kRows is the most rows if that is known at compile time, or else 0.
template <class T, std::size_t kPerRow, int kRows = 0>
class RowBuffer {
 public:
  explicit RowBuffer(int rows) {
    if (kRows > 0 || rows <= kMaxVectors) return;
    heap_ = hwy::AllocateAligned<T>(static_cast<std::size_t>(rows) * kPerRow);
    if (!heap_) throw std::bad_alloc();
  }

  T* operator[](int row) {
    return (kRows == 0 && heap_ ? heap_.get() : stack_) + static_cast<std::size_t>(row) * kPerRow;
  }

 private:
  // The union calls no constructor of T. That of a NEON mask compiles only for its instruction set.
  union {
    alignas(64) T stack_[(kRows > 0 ? kRows : kMaxVectors) * kPerRow];
  };
  hwy::AlignedFreeUniquePtr<T[]> heap_;
};

}  // namespace byzccl::cpu
