// SPDX-License-Identifier: MIT
// What the ranks report about their replicas, and how one rank merges that into an outcome.
//
// A rank reports only hashes. If those of replicas differ, the merging rank fetches the details of
// one rank in each set that has reported the same, and gives it all their votes. So the cost grows
// with the number of different reports, and not with the job.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "csrc/health/inspections/inspection.hpp"
#include "torch_ext/csrc/replicas/vote.hpp"

namespace byzccl::torch::replicas {

struct ReplicaReport {
  struct Hashes {
    std::int64_t bits = 0;  ///< of the checksums
    std::int64_t rows = 0;  ///< of the whole Replica
  };

  std::string nonce;  ///< Only the lowest rank has one, so the other reports can be equal.
  std::map<std::string, Hashes> labels;
  std::int64_t details = 0;  ///< their hash
  bool is_partial = false;   ///< as in Outcome, and so is the next
  bool is_in_pass = false;
};
BYZCCL_JSON_FIELDS(ReplicaReport::Hashes, bits, rows)
BYZCCL_JSON_FIELDS(ReplicaReport, nonce, labels, details, is_partial, is_in_pass)

/// @param details  gets what FetchDetails must return for this rank
ReplicaReport report_of(const std::map<std::string, Replica>& by_label, bool has_nonce,
                        std::string& details);

/// Returns nothing if the details of a replica have not arrived.
/// @param keys_vary  whether the ranks of one label may share only some keys
std::optional<Outcome> merge_reports(const health::Monitor& monitor, const ReplicaVote& vote,
                                     const health::ByRank<ReplicaReport>& reports,
                                     const health::FetchDetails& fetch, bool keys_vary);

}  // namespace byzccl::torch::replicas
