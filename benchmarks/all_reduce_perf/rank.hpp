// SPDX-License-Identifier: MIT
// The work of one rank on its GPU: it measures a size and checks the results.

#pragma once

#include <cstdint>
#include <memory>
#include <optional>

#include "benchmarks/all_reduce_perf/meeting.hpp"
#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

/// The figures of one kind of call.
struct Figures {
  double seconds = 0;      ///< for one call
  double cpu_seconds = 0;  ///< the part of that in which the host enqueued it
  int checks = 0;          ///< results that each rank has compared
  long long wrong = 0;     ///< elements, over all checks
  /// The vectors that the rule has flagged in the last timed call. A graph gives no report.
  std::optional<int> outliers = std::nullopt;
};

/// The figures of one size. Without Options::has_both_placements(), only one placement is measured.
struct Measurement {
  Figures in_place;
  Figures out_of_place;
  Figures sum;

  /// The placement of NCCL's sum, which is that of DDP or of FSDP2.
  const Figures& usual(const Options& options) const {
    return options.scatters ? out_of_place : in_place;
  }
};

/// A rank's communicators on the current device. All ranks must make the same calls.
class Rank {
 public:
  /// @param spare_bytes  the memory for further inputs, beyond those of one iteration
  Rank(const Options& options, Meeting& meeting, std::int64_t spare_bytes);
  ~Rank();
  Rank(const Rank&) = delete;
  Rank& operator=(const Rank&) = delete;

  /// Returns the times as Options::average combines them, and the wrong elements of all ranks.
  Measurement measure(std::int64_t bytes, DType dtype);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace byzccl::bench
