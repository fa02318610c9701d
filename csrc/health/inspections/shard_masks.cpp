// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/shard_masks.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <map>

namespace byzccl::health {
namespace {

bool explains_extreme(const Extreme& other, const Extreme& own) {
  if (other.shard == own.shard || std::isinf(other.value) != std::isinf(own.value)) return false;
  const bool is_no_jump =
      other.is_accepted && std::abs(own.value) <= kDamagingJump * std::abs(other.value);
  return own.is_first || is_no_jump || (own.may_repeat && own.value == other.value);
}

}  // namespace

void to_json(Json& json, const Extreme& extreme) {
  const Json value = std::isfinite(extreme.value) ? Json(extreme.value) : Json();
  json = Json::array({extreme.tensor, extreme.shard, value, extreme.is_accepted, extreme.may_repeat,
                      extreme.is_first});
}

void from_json(const Json& json, Extreme& extreme) {
  const Json& value = json.at(2);
  extreme = {json.at(0).get<std::string>(),
             json.at(1).get<std::string>(),
             value.is_null() ? -std::numeric_limits<double>::infinity() : value.get<double>(),
             json.at(3).get<bool>(),
             json.at(4).get<bool>(),
             json.at(5).get<bool>()};
}

std::set<Extreme> parts_of_masks(const std::vector<Extreme>& extremes) {
  std::map<std::string, std::set<Extreme>> by_tensor;
  for (const Extreme& each : extremes) by_tensor[each.tensor].insert(each);
  std::set<Extreme> parts;
  for (const auto& [tensor, several] : by_tensor) {
    for (const Extreme& own : several) {
      const auto explains = [&](const Extreme& other) { return explains_extreme(other, own); };
      if (!own.is_accepted && std::ranges::any_of(several, explains)) parts.insert(own);
    }
  }
  return parts;
}

}  // namespace byzccl::health
