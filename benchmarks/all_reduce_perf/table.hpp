// SPDX-License-Identifier: MIT
// The first rank's output: the columns of nccl-tests, and JSON.

#pragma once

#include <cstdint>
#include <string>

#include "benchmarks/all_reduce_perf/meeting.hpp"
#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

class Table {
 public:
  /// Prints the header.
  explicit Table(const Options& options);
  /// Prints the row for one size and saves the JSON.
  void add(std::int64_t bytes, const Meeting::Note& note);

 private:
  /// Replaces the JSON file atomically, if the options name one.
  void save() const;

  const Options& options_;
  const int gpus_;       ///< the number of GPUs that the ranks share
  const bool nvls_;      ///< NCCL may reduce in the switches: NCCL_NVLS_ENABLE is not 0
  std::string facts_;    ///< the JSON members before "figures", one per line
  std::string figures_;  ///< the JSON objects of the sizes so far, one per line
};

}  // namespace byzccl::bench
