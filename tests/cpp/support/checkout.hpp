// SPDX-License-Identifier: MIT
// Locates the source tree, for tests that read source files or expected results.

#pragma once

#include <filesystem>

namespace byzccl::test {

/// The root of the repository.
std::filesystem::path checkout();

}  // namespace byzccl::test
