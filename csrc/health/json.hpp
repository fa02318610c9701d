// SPDX-License-Identifier: MIT
// The JSON of the run log, of saved states, and of the reports that ranks exchange.

#pragma once

#include <cstdint>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace byzccl::health {

template <class T, class = void>
struct Serializer : nlohmann::adl_serializer<T> {};

/// An object keeps the order of its keys. The type differs from those of a program's own copy of
/// the library, whose version may be another.
using Json = nlohmann::basic_json<nlohmann::ordered_map, std::vector, std::string, bool,
                                  std::int64_t, std::uint64_t, double, std::allocator, Serializer>;

template <class T>
struct Serializer<std::optional<T>, void> {
  static void to_json(Json& json, const std::optional<T>& value) {
    json = value ? Json(*value) : Json();
  }
  static void from_json(const Json& json, std::optional<T>& value) {
    value = json.is_null() ? std::nullopt : std::optional(json.template get<T>());
  }
};

/// Returns one line of ASCII. NaN and infinity become null, and invalid UTF-8 is replaced.
std::string json_text(const Json& json);
/// Returns null unless `text` is JSON with at most 64 levels and no repeated key. Its time is
/// proportional to the text, which may therefore come from a hostile rank.
Json parse_json(std::string_view text);
/// Returns the value under `key`, or null if `object` has none or is no object.
const Json& field(const Json& object, std::string_view key);
/// Returns the object `first` with the entries of `second`, which prevail. Either may be null.
Json joined(Json first, const Json& second);

}  // namespace byzccl::health

/// Converts a struct to and from an object with these members. Use it in the struct's namespace.
#define BYZCCL_JSON_FIELDS(Type, ...)                                                           \
  inline void to_json(::byzccl::health::Json& nlohmann_json_j, const Type& nlohmann_json_t) {   \
    NLOHMANN_JSON_EXPAND(NLOHMANN_JSON_PASTE(NLOHMANN_JSON_TO, __VA_ARGS__))                    \
  }                                                                                             \
  inline void from_json(const ::byzccl::health::Json& nlohmann_json_j, Type& nlohmann_json_t) { \
    NLOHMANN_JSON_EXPAND(NLOHMANN_JSON_PASTE(NLOHMANN_JSON_FROM, __VA_ARGS__))                  \
  }
