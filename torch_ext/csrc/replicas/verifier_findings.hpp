// SPDX-License-Identifier: MIT
// Turns what a Verifier has collected into findings.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/findings.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch::replicas {

inline constexpr const char* kRoundedSums =
    "16-bit sums that are smaller than their limit for rounding";

health::WrongResult wrong_collective(const WrongCollective& call);
/// For one of VerifierResults::improbable_sums.
health::Notice improbable_sum(std::int64_t step, const std::string& reason);
/// For VerifierResults::problem.
health::Missed missed_check(std::int64_t step, const std::string& problem);
/// For the same, with VerifierResults::has_ended.
health::Notice ended_checks(std::int64_t step, const std::string& problem);
health::Diagnoses diagnoses_of(const VerifierResults& results);

/// Returns what the results say about the devices. Pass each to Checks::conclude(), in this order.
/// @param checked          VerifierResults::step, or else the current step
/// @param has_seen_passes  whether the check has seen what it must, such as a backward pass
std::vector<health::Evidence> evidence_on_devices(const VerifierResults& results,
                                                  std::int64_t checked, bool has_seen_passes);

/// Tells a job if its collectives go unverified.
class CollectiveCoverage {
 public:
  /// @param totals      Verifier::collectives()
  /// @param is_default  as in VerifierOptions; a gap then gets no warning
  health::Findings after_check(std::int64_t step, const VerifiedCollectives& totals,
                               bool is_default = false);

 private:
  std::optional<VerifiedCollectives> totals_;  // those of the last check
  int checks_ = 0;                             // in a row without a verified collective
};

}  // namespace byzccl::torch::replicas
