// SPDX-License-Identifier: MIT
#include "csrc/rule/registry.hpp"

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <byzccl/rules/define.hpp>
#include <deque>
#include <limits>
#include <mutex>
#include <string>
#include <type_traits>
#include <utility>

#include "csrc/base/spelling.hpp"
#include "csrc/base/terms.hpp"

namespace byzccl {
namespace {

struct Registry {
  struct Entry {
    std::string name;
    RuleInfo row;
    std::shared_ptr<const RuleFunction> function;
  };

  /// It is never destroyed, because the threads of communicators may use it at exit.
  static Registry& instance() {
    static auto& registry = *new Registry;
    return registry;
  }

  std::mutex mutex;
  std::deque<Entry> entries;  // They never move, and only their functions change.
};

void check_name_of_rule(std::string_view name) {
  constexpr std::size_t kLongest = 64;  // A header has room for it behind pre-aggregations.
  BYZCCL_CHECK(is_name(name) && name.size() <= kLongest,
               "a rule's name is a letter, followed by at most ", kLongest - 1,
               " letters, digits, underscores and hyphens, got \"", name.substr(0, kMaxLetters),
               "\"");
  const auto names_rule = [&](const RuleInfo& row) {
    return same_name(name, row.name) || same_name(name, row.alias);
  };
  const auto names_step = [&](const PreAggregationInfo& row) { return same_name(name, row.name); };
  BYZCCL_CHECK(std::ranges::none_of(rule_table(), names_rule) &&
                   std::ranges::none_of(pre_aggregation_table(), names_step),
               "the name \"", name, "\" belongs to a rule or pre-aggregation of byzccl");
}

}  // namespace

void register_rule(std::string_view name, RuleFunction function) {
  static constexpr std::array kParameters{rules::required_f()};
  check_name_of_rule(name);
  BYZCCL_CHECK(function != nullptr, "the rule ", name, " needs a function");
  // It takes the function that is replaced, whose destructor then runs without the lock.
  auto shared = std::make_shared<const RuleFunction>(std::move(function));
  Registry& registry = Registry::instance();
  const std::lock_guard lock(registry.mutex);
  for (Registry::Entry& entry : registry.entries) {
    if (same_name(name, entry.name)) return entry.function.swap(shared);
  }
  const std::size_t kind = rule_table().size() + registry.entries.size();
  BYZCCL_CHECK(kind <= std::numeric_limits<std::underlying_type_t<RuleKind>>::max(),
               "a process can register at most ", registry.entries.size(), " rules");
  Registry::Entry& entry = registry.entries.emplace_back();
  entry.name = name;
  entry.function = std::move(shared);
  entry.row = {.name = entry.name,
               .bound = rules::kHonestMajority,
               .advice = {},
               .summary = {},
               .details = {},
               .parameters = kParameters,
               .kind = static_cast<RuleKind>(kind)};
}

std::vector<const RuleInfo*> registered_rules() {
  Registry& registry = Registry::instance();
  const std::lock_guard lock(registry.mutex);
  std::vector<const RuleInfo*> rows;
  rows.reserve(registry.entries.size());
  for (const Registry::Entry& entry : registry.entries) rows.push_back(&entry.row);
  return rows;
}

std::shared_ptr<const RuleFunction> function_of(RuleKind kind) {
  Registry& registry = Registry::instance();
  const std::lock_guard lock(registry.mutex);
  return registry.entries.at(static_cast<std::size_t>(kind) - rule_table().size()).function;
}

}  // namespace byzccl
