// SPDX-License-Identifier: MIT
#pragma once

#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <string>
#include <string_view>

/// Ends the process, which libFuzzer reports with the input, unless `condition` holds.
inline void expect(bool condition, const std::string& what) {
  if (condition) return;
  std::fprintf(stderr, "%s\n", what.c_str());
  std::abort();
}

/// Whether users can be shown it on one line.
inline bool prints(const std::string& text) {
  for (const char c : text) {
    if (static_cast<unsigned char>(c) < ' ' || c == '\x7f') return false;
  }
  return true;
}

/// The text form of a rule or an attack: it is refused, or says the same when it is written again.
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
