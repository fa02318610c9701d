// SPDX-License-Identifier: MIT
// Vectors of gigabytes that use only megabytes of memory. Linux only.

#pragma once

#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "support/catch.hpp"

namespace byzccl::test {

/// `bytes` bytes of zeros. Pages that are written cost memory, pages that are only read do not.
class ZeroPages {
 public:
  explicit ZeroPages(std::size_t bytes) : bytes_(bytes) {
    data_ = mmap(nullptr, bytes, PROT_READ | PROT_WRITE,
                 MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    REQUIRE(data_ != MAP_FAILED);
    madvise(data_, bytes, MADV_HUGEPAGE);  // fewer page faults; a failure is harmless
  }
  ~ZeroPages() { munmap(data_, bytes_); }
  ZeroPages(const ZeroPages&) = delete;
  ZeroPages& operator=(const ZeroPages&) = delete;
  void* data() { return data_; }

  /// Maps the same kAlias bytes at every aligned range of kAlias bytes, except for the first, the
  /// last and those around the middle. Writes to these ranges cost no memory, and must not be read
  /// back.
  void alias() {
    const int file = memfd_create("alias", 0);
    REQUIRE(file >= 0);
    REQUIRE(ftruncate(file, kAlias) == 0);
    const std::size_t stretches = bytes_ / kAlias;
    for (std::size_t k = 1; k + 1 < stretches; ++k) {
      if (k + 1 == stretches / 2 || k == stretches / 2) continue;
      void* at = static_cast<char*>(data_) + k * kAlias;
      REQUIRE(mmap(at, kAlias, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, file, 0) == at);
    }
    close(file);
  }

 private:
  static constexpr std::size_t kAlias = std::size_t{32} << 20;
  std::size_t bytes_;
  void* data_;
};

}  // namespace byzccl::test
