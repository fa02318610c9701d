// SPDX-License-Identifier: MIT
// Recognizes a job whose ranks keep their batches from step to step, as under L-BFGS. The order
// test would take each rank's batch for a lasting fault.

#pragma once

#include <byzccl/sights.hpp>
#include <vector>

namespace byzccl::health {

/// For pairs of ranks, it measures whether the one that is farther from the others stays so. With
/// new batches, that is chance for two healthy ranks. More than a quarter of all pairs are such as
/// long as most ranks are healthy, so faulty ranks cannot make the batches look fixed.
class FixedBatches {
 public:
  /// Takes the reports of one step. A step that failed or measured no distances is skipped.
  void observe(watch::Reports reports);

  /// Whether the steps so far look too similar for a finding of the order test to be evidence.
  bool are_likely() const;
  /// Whether that is beyond chance. It ends when the steps differ again.
  bool are_certain() const { return are_certain_; }

 private:
  struct Pair {
    double contrast = 0;     // the logarithm of the ratio of their distances from the others
    double correlation = 0;  // of consecutive contrasts, as a moving average
    int steps = 0;           // in that average

    void add(double next);
  };

  std::vector<Pair> pairs_;
  double correlation_ = 0;  // the lower quartile over the pairs
  bool are_certain_ = false;
};

}  // namespace byzccl::health
