// SPDX-License-Identifier: MIT
// The command line of nccl-tests' all_reduce_perf, plus byzccl's own options.

#pragma once

#include <byzccl/communicator.hpp>
#include <byzccl/dtype.hpp>
#include <cstdint>
#include <cstdlib>
#include <string>
#include <vector>

namespace byzccl::bench {

struct Options {
  std::int64_t min_bytes = std::int64_t{32} << 20;
  std::int64_t max_bytes = std::int64_t{32} << 20;
  std::int64_t step_bytes = std::int64_t{1} << 20;  ///< unless there is a factor
  int factor = 0;
  int iterations = 20;
  int warmup = 5;
  bool check = true;
  int threads = 1;  ///< ranks are threads x gpus, a process each
  int gpus = 1;
  DType dtype = DType::kFloat32;
  std::string rule;  ///< never empty once parsed
  Algorithm algorithm = Algorithm::kSharded;
  /// A run that is labelled "sharded" or "ring" must not fuse unless the user has asked for it.
  Fused fused = std::getenv("BYZCCL_FUSED") == nullptr ? Fused::kNever : Fused::kAuto;
  std::string fused_table;  ///< as in CommunicatorOptions
  Integrity integrity = Integrity::kNone;
  std::string tune;   ///< file of a PathTable; empty: none is made
  int byzantine = 0;  ///< the last ranks
  std::string attack = "sign_flip";
  bool registered = false;  ///< vectors lie in memory of Communicator::allocate()
  bool as_threads = false;  ///< ranks are threads of one process, a GPU each
  int timeout_seconds = 60;
  std::string json;
  std::string commit;

  int ranks() const { return threads * gpus; }
  /// As --algorithm has it.
  std::string way() const {
    const bool is_fused = fused == Fused::kRequire && algorithm == Algorithm::kSharded;
    return is_fused ? "fused" : std::string(to_text(algorithm));
  }
  /// Bytes of each line, ascending.
  std::vector<std::int64_t> sizes() const;
};

/// Reads the arguments. Ends the program after --help and after a mistake. @throws InvalidArgument
/// if the rule does not suit the ranks.
Options parse_options(int argc, char** argv);

}  // namespace byzccl::bench
