// SPDX-License-Identifier: MIT
// The first rank's output: a table with the summary of nccl-tests, and the two kinds of JSON.

#pragma once

#include <cstdint>
#include <nlohmann/json.hpp>
#include <string>

#include "benchmarks/all_reduce_perf/options.hpp"
#include "benchmarks/all_reduce_perf/places.hpp"
#include "benchmarks/all_reduce_perf/rank.hpp"

namespace byzccl::bench {

class Table {
 public:
  /// Prints the header.
  /// @param medium  as Meeting::medium()
  Table(const Options& options, const Places& places, const std::string& medium);
  /// Prints the row for one size and saves the JSON. @throws Error if a file cannot be written
  void add(std::int64_t bytes, DType dtype, const Measurement& measurement);
  /// Prints the summary. Returns whether all results were right and NCCL_TESTS_MIN_BW is met.
  bool finish();

 private:
  struct Row;

  void print_heading(const Places& places, const std::string& medium) const;
  void print_column_names() const;
  void print_row(const Row& row) const;
  void add_figure(const Row& row);
  void add_nccl_result(const Row& row);
  /// Replaces the JSON files that the options name.
  void save() const;

  const Options& options_;
  const int gpus_;  ///< the number of GPUs that the job's ranks share
  const int hosts_;
  const bool nvls_;  ///< NCCL may reduce in the switches: NCCL_NVLS_ENABLE is not 0
  long long wrong_ = 0;
  double bandwidth_sum_ = 0;  ///< over the rule's columns "busbw"
  long long bandwidths_ = 0;
  nlohmann::ordered_json json_;       ///< the file of --json
  nlohmann::ordered_json nccl_json_;  ///< the file of -J
};

}  // namespace byzccl::bench
