// SPDX-License-Identifier: MIT
// What the ranks tell each other about their checks, and the verdicts that follow from it.

#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch::verify {

/// The state of one rank or of several. Its errors are all the recent ones, so none is lost if a
/// summary is late or never read.
struct Summary {
  struct Entry {
    int rank = 0;
    std::string name;
    std::int64_t errors = 0;  ///< 0 if the operator is only unrepeatable
    std::string evidence;
    std::int64_t since = -1;  ///< the step of its first error, or else of its first difference
    std::vector<std::uint64_t> checks = {};  ///< the last failed ones, as the rank counts them
    std::vector<std::uint64_t> calls = {};   ///< Call::signature() of the first failed calls
    /// Whether the shapes vary from step to step, and the errors keep to those of one step.
    bool depends_on_batch = false;
    std::int64_t span = 0;  ///< the number of checks from the first of `checks` to the newest
  };

  std::int64_t step = -1;  ///< the latest step that all these ranks have verified
  int slowest = 0;         ///< a rank that has verified no later one
  /// The latest step in which one of them had an error, or verified nothing.
  std::int64_t failed_step = -1;
  int spent_percent = 0;  ///< the most that one of them has used of its time for extra checks
  std::vector<Entry> entries;
  /// For the calls of entries: the checks in which ranks without such an error have passed them.
  std::map<std::uint64_t, std::int64_t> passed;
  std::string breakdown;  ///< why the first of these ranks that has given up did so, or empty

  void merge(const Summary& other);
  std::string text() const;
  /// Reads text(). If fields are missing, the rank has verified nothing.
  static Summary parse(std::string_view text);
};

struct RankVerdict {
  OperatorVerdict verdict;
  std::int64_t errors = 0;  ///< the wrong results that may be due to the rank's device
};

/// Returns the verdict on each rank that has one, given the summary of `ranks` ranks.
/// @param needs_proof  whether a kernel that is flaky on all ranks must be ruled out, because a
///                     later verdict could not undo the consequences of "device"
std::map<int, RankVerdict> verdicts_of(const Summary& summary, int ranks, bool needs_proof);

}  // namespace byzccl::torch::verify
