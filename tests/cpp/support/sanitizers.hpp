// SPDX-License-Identifier: MIT
// Says how many cases a test can afford. Instrumented code is ten times slower, and under TSan the
// device emulator's lanes are threads, so tests then use fewer or smaller cases.

#pragma once

#include <cstdlib>

namespace byzccl::test {

#if defined(__SANITIZE_ADDRESS__)
inline constexpr bool kAsan = true;
#else
inline constexpr bool kAsan = false;
#endif
#if defined(__SANITIZE_THREAD__)
inline constexpr bool kTsan = true;
#else
inline constexpr bool kTsan = false;
#endif
inline constexpr bool kInstrumented = kAsan || kTsan;

/// Whether long sweeps over sizes, dtypes and seeds run only a sample. `make ctest-whole` runs them
/// in full, and so do the tests on a GPU.
inline const bool kSampled = kInstrumented || std::getenv("BYZCCL_ALL_CASES") == nullptr;

/// The increment of a sweep whose sample is every `every`-th case.
inline int stride(int every) { return kSampled ? every : 1; }

}  // namespace byzccl::test
