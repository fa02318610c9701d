// SPDX-License-Identifier: MIT
// Reads byzccl's environment variables. Those of NCCL and Gloo are read as their owners read them.

#pragma once

#include <cstddef>
#include <cstdlib>
#include <string>
#include <string_view>

namespace byzccl {

/// Returns the value without surrounding white space, such as the CR that a file with Windows line
/// ends leaves behind. It is empty if the variable is not set.
inline std::string environment_variable(const char* name) {
  constexpr std::string_view kWhiteSpace = " \t\n\v\f\r";
  const char* const value = std::getenv(name);
  const std::string_view text = value == nullptr ? "" : value;
  const std::size_t first = text.find_first_not_of(kWhiteSpace);
  if (first == std::string_view::npos) return "";
  return std::string(text.substr(first, text.find_last_not_of(kWhiteSpace) + 1 - first));
}

/// Expands a leading ~, which the shell does not do within quotes or in a file of variables.
inline std::string expand_home(std::string path) {
  const std::string home = environment_variable("HOME");
  if (path.starts_with("~/") && !home.empty()) path.replace(0, 1, home);
  return path;
}

}  // namespace byzccl
