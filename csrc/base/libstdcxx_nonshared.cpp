// SPDX-License-Identifier: MIT
// The functions that GCC 16's code calls, and that the libstdc++ of GCC 12 lacks. torch loads the
// system's libstdc++ before byzccl, so our libraries and programs find them here instead. manylinux
// has libstdc++_nonshared.a for this purpose. A whole static libstdc++ crashes beside torch's.

#include <cxxabi.h>

#include <exception>
#include <ios>

// NOLINTBEGIN(bugprone-reserved-identifier,bugprone-std-namespace-modification): GCC's names
extern "C" [[noreturn]] void __cxa_call_terminate(void* exception) noexcept {
  if (exception != nullptr) abi::__cxa_begin_catch(exception);
  std::terminate();
}

namespace std {
/// Nothing calls it. <iostream> refers to it to ask for a library that constructs std::cout.
void ios_base_library_init() {}
}  // namespace std
// NOLINTEND(bugprone-reserved-identifier,bugprone-std-namespace-modification)

// NOLINTNEXTLINE(bugprone-throwing-static-initialization): as in the <iostream> of GCC 12
static const std::ios_base::Init kStandardStreams;
