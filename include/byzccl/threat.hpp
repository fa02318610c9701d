// SPDX-License-Identifier: MIT
// The setting for each threat. Python's `against=`, C++ and the C API all take it from here.

#pragma once

#include <byzccl/options.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>
#include <cstdint>
#include <string_view>

namespace byzccl {

enum class Threat : std::uint8_t {
  kFaults,     ///< broken hardware, bugs and bad data
  kAttackers,  ///< ranks that may run altered code
};

/// Converts to and from "faults" and "attackers". @throws InvalidArgument
std::string_view to_text(Threat threat);
Threat parse_threat(std::string_view text);

/// The ranks that reduce together.
struct Cluster {
  int ranks = 1;
  bool has_gpus = false;
  int ranks_per_node = 1;
  /// As in CommunicatorOptions. With 0 it is 1 up to kMaxVectors ranks, and otherwise as few whole
  /// nodes as possible.
  int ranks_per_voter = 0;
};

struct Setting {
  Rule rule;
  CommunicatorOptions options;
  double momentum = 0;         ///< the momentum of each rank's gradient; no threat needs one
  bool lowers_f = false;       ///< as in Ballot
  bool widens = false;         ///< as in Ballot
  bool history = false;        ///< whether a training loop should pass a Ballot::history
  bool checks_result = false;  ///< as in Ballot

  /// Returns a Ballot with these four. Each has a new history filter, so a rank makes one for each
  /// gradient that it reduces, and passes it in every step.
  Ballot make_ballot() const;
};

/// Returns the rule against `threat` for so many voters, with f = max(1, voters / 4). One or two
/// voters have no majority, and get the plain mean against faults. With the options and the ballot
/// of that setting, the mean of two excludes a vector that is not finite.
/// @throws InvalidArgument for fewer than three voters against attackers
Rule rule_against(Threat threat, int voters);

/// Whether this is the rule against attackers, with any f. Behind a HistoryFilter, the plain mean
/// takes its place for as long as the data look IID.
bool is_rule_against_attackers(const Rule& rule);

/// Whether Setting::history still applies after the caller has changed these parts of the setting.
/// Momentum replaces the filter, some options exclude it, and `sketched` has it only on request.
bool keeps_history(const CommunicatorOptions& options, double momentum);

/// Returns the whole setting against `threat`. The caller may change any part of it.
/// @throws InvalidArgument as rule_against(), or if the ranks cannot be divided into voters
Setting setting_against(Threat threat, const Cluster& cluster);

}  // namespace byzccl
