// SPDX-License-Identifier: MIT
// The one table of the features that cannot be combined. All refusals of a communicator come from
// it, and so does the table in docs/reference/options.md.

#pragma once

#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "csrc/path/operation.hpp"
#include "csrc/path/path.hpp"

namespace byzccl {

struct Rule;

/// What a caller asks of a Path. Each check sets the members that it knows.
struct Use {
  const Rule* rule = nullptr;
  Operation operation = Operation::kAllReduce;
  int root = 0;
  std::optional<Algorithm> algorithm = std::nullopt;  ///< It replaces that of the path.
  bool enforces = true;                               ///< as Ballot::enforce
  bool has_history = false;                           ///< Ballot::history is set.
  bool keeps_f = false;                               ///< Ballot::lowers_f is not set.
  bool has_previous = false;                          ///< The caller passes a previous output.
  bool has_unequal_votes = false;     ///< Weights differ, or some vector does not participate.
  bool abstains_unannounced = false;  ///< This rank stays out, and no device would learn of it.
  bool is_captured = false;           ///< A CUDA graph captures the call.
  bool survives = false;              ///< The group continues without lost ranks.
  bool lacks_sum = false;             ///< The transport has no sum of its own.
  bool is_on_device = false;          ///< The vectors are in the memory of a GPU.
  bool compares_replicas = false;     ///< The ranks vote on their parameters or buffers.
  std::string_view host_work = {};    ///< an option that makes the host act in a training step
  /// The features that only the wrapper of a model or a call knows, by their keywords in the table.
  std::vector<std::string> declared = {};
};

/// Returns why the path does not support this use, or "" if it does.
/// @throws InvalidArgument if the rule's bound on n does not hold for Path::voters, or if the table
///         lacks a declared feature
std::string find_refusal(const Path& path, const Use& use);

/// @throws InvalidArgument as find_refusal(), or with its result
void check(const Path& path, const Use& use);

/// Returns why this use cannot run as a fused kernel on any device, or "" if it can.
std::string why_not_fused(const Path& path, const Use& use);

/// Returns each feature with those that it excludes, by their names in the manual.
std::vector<std::pair<std::string_view, std::vector<std::string_view>>> excluded_combinations();

}  // namespace byzccl
