// SPDX-License-Identifier: MIT
// The calls that one rank has passed and failed. They tell a faulty device from a kernel that has a
// bug for some shapes.

#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <unordered_map>
#include <vector>

#include "torch_ext/csrc/verify/step_check.hpp"
#include "torch_ext/csrc/verify/verdicts.hpp"

namespace byzccl::torch::verify {

/// A rank reports only those of its passed calls that another rank has failed, so the summary of a
/// healthy job has none.
class CallHistory {
 public:
  /// Adds one check.
  void add(const CheckedCalls& check);
  /// Notes which calls have failed on any rank.
  void read(const Summary& all);
  /// Completes this rank's summary, which already has its entries, and drops the expired ones.
  void write(Summary& own) const;
  void forget_errors() { errors_.clear(); }

 private:
  /// The numbers of checks that have had an operator, and each of its calls.
  struct Uses {
    std::int64_t checks = 0;
    std::unordered_map<std::uint64_t, std::int64_t> calls;

    std::int64_t checks_of(std::uint64_t call) const;
  };
  struct Errors {
    std::vector<std::uint64_t> checks, calls;
    /// Whether a check has failed although it had none of the calls that had failed before.
    bool have_spread = false;
  };

  std::uint64_t checks_ = 0;
  // The keys are the names of operators.
  std::map<std::string, Uses> uses_;
  std::map<std::string, Errors> errors_;
  std::map<std::string, std::set<std::uint64_t>> failed_anywhere_;
};

}  // namespace byzccl::torch::verify
