// SPDX-License-Identifier: MIT
// The core's refusals (csrc/path/), for C++ and Python callers that check before their first call.

#pragma once

#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <string>
#include <string_view>

#include "csrc/path/resolve.hpp"

namespace byzccl::torch {

/// Checks nothing if only the rendezvous can count the voters: with kRanksOfNode, or with a
/// `ranks_per_voter` that the rendezvous will reject.
/// @throws InvalidArgument if this number of ranks cannot use `rule` with these options
inline void check_ranks(const Rule& rule, int ranks, const CommunicatorOptions& options) {
  const int together = options.ranks_per_voter * options.parts;
  if (together >= 1 && ranks % together == 0) resolve(options, {ranks}, {.rule = &rule});
}

/// @throws InvalidArgument if an all_reduce with these arguments cannot survive lost ranks
inline void check_surviving_call(const Rule& rule, bool has_previous = false) {
  check({}, {.rule = &rule, .has_previous = has_previous, .survives = true});
}

/// Whether the calling thread launches the reductions of such a communicator on a CUDA device.
inline bool launches_from_caller(const CommunicatorOptions& options, int ranks) {
  return resolve(options, {.ranks = ranks, .on_device = true}).executor == ExecutorKind::kPlanned;
}

/// Returns why a CUDA graph cannot capture the calls of such a communicator, or "" if it can.
inline std::string find_capture_refusal(const CommunicatorOptions& options, int ranks) {
  return find_refusal(resolve(options, {ranks}), {.is_captured = true});
}

/// Returns why a CUDA graph cannot capture a training step with an option that needs the host.
inline std::string describe_host_work(std::string_view option) {
  return find_refusal({}, {.is_captured = true, .host_work = option});
}

/// @throws InvalidArgument if these options exclude a history filter
inline void check_history(const CommunicatorOptions& options) {
  check({.algorithm = options.algorithm, .planned = options.planned}, {.has_history = true});
}

}  // namespace byzccl::torch
