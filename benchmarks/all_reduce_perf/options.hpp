// SPDX-License-Identifier: MIT
// The command line of nccl-tests' all_reduce_perf, plus byzccl's own options.

#pragma once

#include <byzccl/communicator.hpp>
#include <byzccl/dtype.hpp>
#include <byzccl/launcher.hpp>
#include <byzccl/threat.hpp>
#include <cstdint>
#include <cstdlib>
#include <optional>
#include <string>
#include <vector>

namespace byzccl::bench {

// The next two have the numbers of nccl-tests' -a and -z.
enum class Average : std::uint8_t { kFirstRank, kMean, kFastest, kSlowest };
enum class Blocking : std::uint8_t { kNone, kCallAndBarrier, kCall, kIteration };

struct Options {
  std::int64_t min_bytes = std::int64_t{32} << 20;
  std::int64_t max_bytes = std::int64_t{32} << 20;
  std::int64_t step_bytes = std::int64_t{1} << 20;  ///< ignored if the factor is above 1
  int factor = 0;
  int iterations = 20;
  int calls_per_iteration = 1;
  int warmup = 5;
  int checks = 1;
  int cycles = 1;  ///< passes over all sizes; 0: without end
  Average average = Average::kSlowest;
  Blocking blocking = Blocking::kNone;
  bool planned = false;    ///< as in CommunicatorOptions
  int graph_launches = 0;  ///< replays of a CUDA graph with all iterations; 0: no graph
  bool null_stream = false;
  int misalignment = 0;  ///< elements by which the vectors are shifted in their buffers
  std::vector<DType> dtypes = {DType::kFloat32};
  bool baseline_averages = false;  ///< NCCL's call has ncclAvg instead of ncclSum

  std::string rule;  ///< never empty once parsed
  Algorithm algorithm = Algorithm::kSharded;
  /// A run that is labelled "sharded" or "ring" must not fuse unless the user has asked for it.
  Fused fused = std::getenv("BYZCCL_FUSED") == nullptr ? Fused::kNever : Fused::kAuto;
  std::string fused_table;  ///< as in CommunicatorOptions
  Integrity integrity = Integrity::kNone;
  std::string tune;   ///< output file for a FusedTable; empty: no tuning
  int byzantine = 0;  ///< the number of malicious ranks, which come last
  std::string attack = "sign_flip";
  int registration = 0;           ///< above 0: vectors are allocated with Communicator::allocate()
  std::optional<Threat> against;  ///< the recipe from which the options above were taken
  bool scatters = false;          ///< a reduce-scatter instead of an all-reduce

  Launch launch;
  int threads = 1;  ///< each launched process starts threads x gpus ranks
  int gpus = 1;
  bool as_threads = false;          ///< those ranks are its threads, and not its children
  std::optional<int> first_device;  ///< NCCL_TESTS_DEVICE
  /// The group of each launched process, from NCCL_TESTS_SPLIT. All groups have the same size.
  std::vector<int> groups = {0};
  bool avoids_mpi = false;
  int port = 0;              ///< where the first process listens if MPI is not used
  int timeout_seconds = 60;  ///< for one call, and for the meeting of the processes
  int test_seconds = 0;      ///< for all calls of one measurement; 0: no such limit

  bool nccl_columns = false;  ///< the table has the columns of nccl-tests
  bool shows_cpu_time = false;
  bool shows_timestamps = false;
  std::optional<double> min_bandwidth;  ///< NCCL_TESTS_MIN_BW
  std::string json;
  std::string nccl_json;  ///< a file in the format of nccl-tests
  std::string commit;
  std::vector<std::string> arguments;  ///< the command line, with the program's path

  int ranks_per_process() const { return threads * gpus; }
  /// The ranks of all groups.
  int job_ranks() const { return launch.size * ranks_per_process(); }
  /// The ranks that reduce together.
  int ranks() const;
  int group_of(int job_rank) const { return groups.at(job_rank / ranks_per_process()); }
  int rank_in_group(int job_rank) const;

  const char* collective() const { return scatters ? "reduce_scatter" : "all_reduce"; }
  /// The elements of each rank's input. A reduce-scatter needs a multiple of the ranks.
  std::int64_t elements(std::int64_t bytes, DType dtype) const {
    const std::int64_t d = bytes / static_cast<std::int64_t>(size_of(dtype));
    return scatters ? d - d % ranks() : d;
  }
  /// Whether the rule runs both in place and out of place, as the formats of nccl-tests need.
  bool has_both_placements() const { return nccl_columns || !nccl_json.empty(); }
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
  /// A hash of the options that must be equal in all processes.
  std::size_t signature() const;
};

/// Parses the arguments and the environment. Exits after --help or a usage error.
/// @throws InvalidArgument if a value is refused, or the rule does not support the number of ranks
Options parse_options(int argc, char** argv);

}  // namespace byzccl::bench
