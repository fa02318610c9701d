// SPDX-License-Identifier: MIT
// Which sanitizer a test runs under. Instrumented code is ten times slower, and the device
// emulator's lanes are threads under TSan: such tests take fewer cases, or smaller ones.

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
