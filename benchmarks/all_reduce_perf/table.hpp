// SPDX-License-Identifier: MIT
// The first rank's output: the columns of nccl-tests, and JSON.

#pragma once

#include <cstdint>

#include "benchmarks/all_reduce_perf/meeting.hpp"
#include "benchmarks/all_reduce_perf/options.hpp"
#include "benchmarks/common/record.hpp"

namespace byzccl::bench {

class Table {
 public:
  /// Prints the header.
  explicit Table(const Options& options);
  /// Prints the row for one size and saves the JSON.
  void add(std::int64_t bytes, const Meeting::Note& note);

 private:
  const Options& options_;
  const int gpus_;   ///< the number of GPUs that the ranks share
  const bool nvls_;  ///< NCCL may reduce in the switches: NCCL_NVLS_ENABLE is not 0
  Record record_;
};

}  // namespace byzccl::bench
