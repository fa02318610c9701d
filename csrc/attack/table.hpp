// SPDX-License-Identifier: MIT
// The table of attacks: their names, parameters and defaults.

#pragma once

#include <array>
#include <byzccl/attack.hpp>
#include <optional>
#include <span>
#include <string_view>
#include <variant>
#include <vector>

namespace byzccl::attacks {

using Real = std::optional<double> Attack::*;
using Integer = std::optional<std::int64_t> Attack::*;
using Direction = std::optional<Perturbation> Attack::*;

struct Parameter {
  std::string_view name;
  std::variant<Real, Integer, Direction> member;
  double fallback = 0;  ///< the default; for a Direction, the enumerator's value
  double least = 0;
  std::string_view otherwise = {};  ///< describes a default that is not a fixed number
};

struct Row {
  AttackKind kind;
  std::string_view name;
  std::string_view description;
  std::vector<Parameter> parameters = {};
  bool on_messages = false;
  bool asks_rule = false;
};

/// The names of the perturbations, in the order of the enum.
inline constexpr std::array<std::string_view, 3> kDirections{"unit", "std", "sign"};

std::span<const Row> table();
/// @throws InvalidArgument if there is no such kind
const Row& row_of(AttackKind kind);
/// Returns the attack with the defaults of omitted parameters filled in.
/// @throws InvalidArgument if a parameter is below its minimum
Attack complete(const Attack& attack);

}  // namespace byzccl::attacks
