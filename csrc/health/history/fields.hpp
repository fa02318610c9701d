// SPDX-License-Identifier: MIT
// Reads the values of an entry, which any release or a tool may have written.

#pragma once

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/health.hpp>
#include <cmath>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// An entry lacks a field that its event needs, or has a value of the wrong type.
class MalformedEntry : public Error {
 public:
  using Error::Error;
};

namespace logged {

/// Returns null if there is no such field. It allocates nothing, as a log may have many checks.
inline const Json* find(const Json& entry, std::string_view key) {
  if (!entry.is_object()) return nullptr;
  for (const auto& [name, value] : entry.get_ref<const Json::object_t&>()) {
    if (name == key) return &value;
  }
  return nullptr;
}

inline const Json& required(const Json& entry, std::string_view key) {
  const Json* value = find(entry, key);
  if (value == nullptr) throw MalformedEntry(concat("it lacks \"", key, "\""));
  return *value;
}

inline bool is_true(const Json& value) {
  if (value.is_boolean()) return value.get<bool>();
  if (value.is_number()) return value.get<double>() != 0;
  if (value.is_string()) return !value.get_ref<const std::string&>().empty();
  return !value.empty();
}

inline double number(const Json& value) {
  if (value.is_number()) return value.get<double>();
  if (value.is_boolean()) return value.get<bool>() ? 1 : 0;
  constexpr std::size_t kMostDigits = 32;
  if (value.is_string() && value.get_ref<const std::string&>().size() <= kMostDigits) {
    const Json quoted = parse_json(value.get_ref<const std::string&>());
    if (quoted.is_number()) return quoted.get<double>();
  }
  throw MalformedEntry("a value is no number");
}

inline std::optional<double> number_if_any(const Json& value) {
  return value.is_null() ? std::nullopt : std::optional(number(value));
}

/// Saturates, so that a sum of a few results cannot overflow.
inline std::int64_t integer(const Json& value) {
  constexpr double kLargest = 0x1p61;
  const double count = number(value);
  if (!std::isfinite(count)) throw MalformedEntry("a count is not finite");
  return static_cast<std::int64_t>(std::clamp(count, -kLargest, kLargest));
}

inline std::optional<std::int64_t> integer_if_any(const Json& value) {
  if (!value.is_number() || !std::isfinite(value.get<double>())) return std::nullopt;
  return integer(value);
}

inline std::string text(const Json& value) {
  return value.is_string() ? value.get<std::string>() : json_text(value);
}

inline Machine machine(const Json& fields) {
  return {text(required(fields, "host")), text(required(fields, "gpu"))};
}

}  // namespace logged
}  // namespace byzccl::health
