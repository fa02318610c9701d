// SPDX-License-Identifier: MIT
// Joins texts and numbers into one value for the store, and splits that value again.

#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>

#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch::verify {

/// It is the same in all processes of a job.
inline std::int64_t hash_of_text(std::string_view text) {
  return static_cast<std::int64_t>(std::hash<std::string_view>()(text));
}

struct FieldWriter {
  FieldWriter& operator<<(std::int64_t number) {
    bytes.append(reinterpret_cast<const char*>(&number), sizeof number);
    return *this;
  }
  FieldWriter& operator<<(std::string_view text) {
    (*this << std::ssize(text)).bytes += text;
    return *this;
  }
  FieldWriter& operator<<(const VerifiedOperators::Calls& calls) {
    FieldWriter all;
    for (const auto& [name, count] : calls) all << name << count;
    return *this << all.bytes;
  }

  std::string bytes;
};

/// The bytes come from another rank, and may be anything. Missing fields are zero or empty.
class FieldReader {
 public:
  /// `bytes` must outlive the reader and its texts.
  explicit FieldReader(std::string_view bytes) : rest_(bytes) {}

  bool has_more() const { return !rest_.empty(); }
  /// Whether a field was missing or cut short.
  bool has_overrun() const { return has_overrun_; }
  std::int64_t number() {
    std::int64_t value = 0;
    const std::string_view bytes = take(sizeof value);
    if (bytes.size() == sizeof value) std::memcpy(&value, bytes.data(), sizeof value);
    return value;
  }
  /// Reads a number, and limits it so that sums of counts cannot overflow.
  std::int64_t count() { return std::clamp<std::int64_t>(number(), 0, 1'000'000'000); }
  std::string_view text() { return take(static_cast<std::size_t>(number())); }
  void add_to(VerifiedOperators::Calls& calls) {
    for (FieldReader all(text()); all.has_more();) {
      std::int64_t& sum = calls[std::string(all.text())];
      sum += all.count();
    }
  }

 private:
  std::string_view take(std::size_t size) {
    const std::string_view bytes = rest_.substr(0, size);
    has_overrun_ |= bytes.size() < size;
    rest_.remove_prefix(bytes.size());
    return bytes;
  }

  std::string_view rest_;
  bool has_overrun_ = false;
};

}  // namespace byzccl::torch::verify
