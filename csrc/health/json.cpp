// SPDX-License-Identifier: MIT
#include "csrc/health/json.hpp"

#include <stdexcept>

namespace byzccl::health {

std::string json_text(const Json& json) {
  return json.dump(-1, ' ', /*ensure_ascii=*/true, Json::error_handler_t::replace);
}

Json parse_json(std::string_view text) {
  constexpr int kMostDepth = 64;  // Copying and printing a value are recursive.
  const auto check_depth = [](int depth, Json::parse_event_t, const Json&) {
    if (depth > kMostDepth) throw std::length_error("the JSON is too deep");
    return true;
  };
  try {
    Json json = Json::parse(text, check_depth, /*allow_exceptions=*/false);
    return json.is_discarded() ? Json() : json;
  } catch (const std::length_error&) {
    return {};
  }
}

const Json& field(const Json& object, std::string_view key) {
  static const Json kNull;
  const auto found = object.find(std::string(key));
  return found == object.end() ? kNull : *found;
}

Json joined(Json first, const Json& second) {
  if (first.is_null()) first = Json::object();
  for (auto each = second.begin(); each != second.end(); ++each) first[each.key()] = each.value();
  return first;
}

}  // namespace byzccl::health
