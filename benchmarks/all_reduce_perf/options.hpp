// SPDX-License-Identifier: MIT
// The command line of nccl-tests' all_reduce_perf, plus byzccl's own options.

#pragma once

#include <byzccl/communicator.hpp>
#include <byzccl/dtype.hpp>
#include <byzccl/threat.hpp>
#include <cstdint>
#include <cstdlib>
#include <optional>
#include <string>
#include <vector>

namespace byzccl::bench {

struct Options {
  std::int64_t min_bytes = std::int64_t{32} << 20;
  std::int64_t max_bytes = std::int64_t{32} << 20;
  std::int64_t step_bytes = std::int64_t{1} << 20;  ///< ignored if a factor is set
  int factor = 0;
  int iterations = 20;
  int warmup = 5;
  bool check = true;
  bool planned = false;    ///< as in CommunicatorOptions
  int graph_launches = 0;  ///< replays of a CUDA graph with all iterations; 0: no graph
  int threads = 1;         ///< there are threads x gpus ranks, one process each
  int gpus = 1;
  DType dtype = DType::kFloat32;
  std::string rule;  ///< never empty once parsed
  Algorithm algorithm = Algorithm::kSharded;
  /// A run that is labelled "sharded" or "ring" must not fuse unless the user has asked for it.
  Fused fused = std::getenv("BYZCCL_FUSED") == nullptr ? Fused::kNever : Fused::kAuto;
  std::string fused_table;  ///< as in CommunicatorOptions
  Integrity integrity = Integrity::kNone;
  std::string tune;   ///< output file for a FusedTable; empty: no tuning
  int byzantine = 0;  ///< the number of malicious ranks, which come last
  std::string attack = "sign_flip";
  bool registered = false;  ///< vectors are allocated with Communicator::allocate()
  bool as_threads = false;  ///< ranks are threads of one process, a GPU each
  int timeout_seconds = 60;
  std::string json;
  std::string commit;
  std::optional<Threat> against;  ///< the recipe from which the options above were taken
  bool scatters = false;          ///< a reduce-scatter instead of an all-reduce

  int ranks() const { return threads * gpus; }
  const char* collective() const { return scatters ? "reduce_scatter" : "all_reduce"; }
  /// The elements of each rank's input. A reduce-scatter needs a multiple of the ranks.
  std::int64_t elements(std::int64_t bytes) const {
    const std::int64_t d = bytes / static_cast<std::int64_t>(size_of(dtype));
    return scatters ? d - d % ranks() : d;
  }
  /// The recipe's setting, or the default one.
  Setting setting() const {
    return against ? setting_against(*against, {.ranks = ranks(), .has_gpus = true}) : Setting{};
  }
  /// The algorithm, spelled as for --algorithm.
  std::string way() const {
    const bool is_fused = fused == Fused::kRequire && algorithm == Algorithm::kSharded;
    return is_fused ? "fused" : std::string(to_text(algorithm));
  }
  /// The size in bytes of each table row, in ascending order.
  std::vector<std::int64_t> sizes() const;
};

/// Parses the arguments. Exits after --help or a usage error.
/// @throws InvalidArgument if the rule does not support the number of ranks
Options parse_options(int argc, char** argv);

}  // namespace byzccl::bench
