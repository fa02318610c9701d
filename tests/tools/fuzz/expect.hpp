// SPDX-License-Identifier: MIT
#pragma once

#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <string>
#include <string_view>

/// Aborts unless `condition` holds. libFuzzer then reports the input.
inline void expect(bool condition, const std::string& what) {
  if (condition) return;
  std::fprintf(stderr, "%s\n", what.c_str());
  std::abort();
}

/// Whether the text has no control characters, so that it prints on one line.
inline bool prints(const std::string& text) {
  for (const char c : text) {
    if (static_cast<unsigned char>(c) < ' ' || c == '\x7f') return false;
  }
  return true;
}

/// Checks that the text of a rule or attack is either rejected, or survives printing and parsing
/// again.
template <class Parsed>
void expect_round_trip(const std::uint8_t* data, std::size_t size) {
  try {
    const Parsed value = Parsed::parse({reinterpret_cast<const char*>(data), size});
    const std::string written = to_text(value);
    const Parsed again = Parsed::parse(written);
    expect(again == value && to_text(again) == written, written);
  } catch (const byzccl::InvalidArgument& error) {
    expect(std::string_view(error.what()).size() < 2000, "a message of any length");
  }
}
