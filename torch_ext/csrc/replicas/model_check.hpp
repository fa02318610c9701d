// SPDX-License-Identifier: MIT
// Inspects the model of a C++ loop in each verified step, and derives its last clean step.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/path/path.hpp"
#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/replicas/vote.hpp"

namespace byzccl::torch::replicas {

/// Its texts travel as the attachments of a Verifier, so it needs no collective.
class ModelCheck {
 public:
  /// @param parts  as in CommunicatorOptions; ranks with the same part are replicas
  explicit ModelCheck(int parts, JobRanks job_ranks = {})
      : parts_(parts), job_ranks_(std::move(job_ranks)) {}

  /// Returns this rank's attachment and its details. It waits for the tensors' devices.
  /// @param compared  the parameters that must be equal on all replicas
  /// @param saved     all tensors that a checkpoint would hold
  /// @param has_seen_backward  whether the step's backward pass was verified; else it cannot pass
  std::pair<std::string, std::string> report(const NamedTensors& compared,
                                             const NamedTensors& saved,
                                             bool has_seen_backward = true);
  /// Serves as MergeDetails.
  std::string merge(const std::map<int, std::string>& by_rank, const FetchDetails& fetch) const;
  /// Takes what the verifier has collected. Returns a warning for each finding that is new.
  std::vector<std::string> judge(const VerifierResults& results);
  /// Lets no step after `step` be clean, because wrong data may have reached the model then.
  void note_wrong_data(std::int64_t step);

  std::optional<std::int64_t> last_clean_step() const {
    return clean_ < 0 ? std::nullopt : std::optional(clean_);
  }

 private:
  std::string find_non_finite(const NamedTensors& saved);
  void note_verdict(const OperatorVerdict& verdict);

  const int parts_;
  const JobRanks job_ranks_;
  std::map<std::string, NonFinite> at_first_;  // This is what each tensor held in its first check.

  // These are equal on all ranks.
  ReplicaVote vote_;
  std::set<std::string> standing_;  // It identifies the findings of the last check.
  std::set<int> faulty_;
  std::int64_t clean_ = -1;
  std::map<int, std::int64_t> clean_before_;  // This is `clean_` at each rank's first error.
  bool has_wrong_data_ = false, had_improbable_sum_ = false;
};

}  // namespace byzccl::torch::replicas
