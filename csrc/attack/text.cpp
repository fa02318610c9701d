// SPDX-License-Identifier: MIT
// Parses and prints the text form of an attack. It uses the table of attacks and the same grammar
// as rules.

#include <algorithm>
#include <byzccl/attack.hpp>
#include <byzccl/error.hpp>
#include <type_traits>
#include <utility>
#include <variant>

#include "csrc/attack/table.hpp"
#include "csrc/base/spelling.hpp"
#include "csrc/base/terms.hpp"

namespace byzccl {
namespace {

using attacks::kDirections;
using attacks::Parameter;
using attacks::Row;

constexpr TextKind kAttackText{
    .whole = "an attack", .term = "an attack", .value = "a value", .is_sum = false};

template <class T>
T read_value(std::string_view attack, const Argument& argument) {
  if constexpr (std::is_enum_v<T>) {
    const auto found = std::find(kDirections.begin(), kDirections.end(), argument.value);
    BYZCCL_CHECK(found != kDirections.end(), attack, ": ", argument.name,
                 " must be unit, std or sign, got \"", argument.value, "\"");
    return static_cast<T>(found - kDirections.begin());
  } else {
    return read_number<T>(attack, argument);
  }
}

using byzccl::value_text;
std::string_view value_text(Perturbation value) {
  return kDirections[static_cast<std::size_t>(value)];
}

// The default of a parameter.
std::string fallback_text(const Parameter& parameter) {
  if (!parameter.otherwise.empty()) return concat('<', parameter.otherwise, '>');
  return std::visit(
      [&]<class T>(std::optional<T> Attack::*) {
        return std::string(value_text(static_cast<T>(parameter.fallback)));
      },
      parameter.member);
}

}  // namespace

Attack Attack::parse(std::string_view text) {
  const Term term = read_terms(text, kAttackText)[0];
  const auto table = attacks::table();
  const auto row = std::find_if(table.begin(), table.end(),
                                [&](const Row& known) { return same_name(known.name, term.name); });
  BYZCCL_CHECK(row != table.end(), "unknown attack \"", term.name, "\"; known are ",
               names_of(table));
  Attack attack{.kind = row->kind};
  const auto& parameters = row->parameters;
  for (const Argument& argument : term.arguments) {
    const Parameter& parameter =
        parameter_named(spelled_as_in(parameters, argument.name), row->name, parameters);
    std::visit(
        [&]<class T>(std::optional<T> Attack::*member) {
          attack.*member = read_value<T>(row->name, argument);
        },
        parameter.member);
  }
  attacks::complete(attack);  // checks the bounds of the parameters
  return attack;
}

std::string to_text(const Attack& attack) {
  const Row& row = attacks::row_of(attack.kind);
  TermWriter term(row.name);
  for (const Parameter& parameter : row.parameters) {
    std::visit(
        [&](auto member) {
          if (attack.*member) term.add(parameter.name, value_text(*(attack.*member)));
        },
        parameter.member);
  }
  return term.text();
}

std::vector<AttackInfo> attack_table() {
  std::vector<AttackInfo> infos;
  for (const Row& row : attacks::table()) {
    std::vector<AttackParameter> parameters;
    parameters.reserve(row.parameters.size());
    for (const Parameter& parameter : row.parameters) {
      parameters.push_back({parameter.name, fallback_text(parameter)});
    }
    infos.push_back({row.kind, row.name, row.description, row.on_messages, row.asks_rule,
                     std::move(parameters)});
  }
  return infos;
}

}  // namespace byzccl
