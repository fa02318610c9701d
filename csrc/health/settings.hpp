// SPDX-License-Identifier: MIT
// The monitor's settings, and their defaults for both languages. They depend on no rule.

#pragma once

#include <byzccl/health.hpp>
#include <cstdint>
#include <filesystem>
#include <optional>

namespace byzccl::health {

/// They are the same on all ranks.
struct Settings {
  OnFault on_fault = OnFault::kWarn;
  /// Whether a damaged replica is repaired, and a confirmed device's gradient is left out.
  bool enforces = false;
  std::int64_t verify_every = 0;
  std::optional<std::filesystem::path> exclude_file = std::nullopt;
  /// Whether the program has not asked for the checks, so that they must give way and not refuse.
  bool verifies_by_default = false;
  /// If false, no verdict excludes a gradient. That lowers f, and an attacker can forge verdicts.
  bool trusts_ranks = true;

  /// Whether damage that the program may have caused counts as lasting. That stops healthy jobs,
  /// and rejects their checkpoints.
  bool counts_unproven_damage() const { return on_fault == OnFault::kThrow; }
};

/// Gives an omitted option the value of its environment variable, or else its default. By default,
/// every 100th step is a check, and damage stops a job that `enforces`.
/// @throws InvalidArgument if a variable that applies is invalid
Settings resolve_settings(std::optional<std::int64_t> verify_every, std::optional<OnFault> on_fault,
                          bool enforces);

}  // namespace byzccl::health
