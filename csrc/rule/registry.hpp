// SPDX-License-Identifier: MIT
// The rules of register_rule(). Their kinds follow those of rule_table() in the order of their
// registration, which differs between processes. So only a rule's text may leave the process.

#pragma once

#include <byzccl/register_rule.hpp>
#include <byzccl/rule.hpp>
#include <cstddef>
#include <memory>
#include <vector>

namespace byzccl {

inline bool is_registered(RuleKind kind) {
  return static_cast<std::size_t>(kind) >= rule_table().size();
}

/// In the order of their kinds. They live until the process ends.
std::vector<const RuleInfo*> registered_rules();

/// The current function of one of registered_rules().
std::shared_ptr<const RuleFunction> function_of(RuleKind kind);

}  // namespace byzccl
