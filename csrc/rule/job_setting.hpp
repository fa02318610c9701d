// SPDX-License-Identifier: MIT
// How a training job reduces its gradients, given the options that its program has not omitted.
// robustify and RobustDataParallel both take their defaults from here.

#pragma once

#include <byzccl/options.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/threat.hpp>
#include <cstdint>
#include <optional>

namespace byzccl {

/// An option without a value was omitted. Those of a communicator are as in CommunicatorOptions.
struct JobOptions {
  std::optional<Rule> rule = std::nullopt;
  std::optional<Threat> against = std::nullopt;
  std::optional<Algorithm> algorithm = std::nullopt;
  std::optional<Integrity> integrity = std::nullopt;
  std::optional<Fused> fused = std::nullopt;
  std::optional<bool> planned = std::nullopt;
  std::optional<std::uint64_t> sketch_seed = std::nullopt;
  std::optional<bool> history = std::nullopt;
  std::optional<std::uint64_t> history_seed = std::nullopt;
  double momentum = 0;
  bool survive = false;
};

struct JobSetting {
  Setting setting;
  std::optional<Threat> against = std::nullopt;  ///< It has none if only a rule was given.
};

/// Gives each omitted option its default. Without a rule or a threat, the threat is kFaults.
///
/// A default gives way to the options that were given. So only those can be refused later.
/// @throws InvalidArgument as setting_against()
JobSetting resolve_job(const JobOptions& given, const Cluster& cluster);

}  // namespace byzccl
