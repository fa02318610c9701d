// SPDX-License-Identifier: MIT
// Detects the sanitizer that a test runs under. Instrumented code is ten times slower, and under
// TSan the device emulator's lanes are threads, so tests then use fewer or smaller cases.

#pragma once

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

}  // namespace byzccl::test
