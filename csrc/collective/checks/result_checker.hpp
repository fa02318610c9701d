// SPDX-License-Identifier: MIT
// Checks the results of an exchange after any algorithm, and discards harmful ones on all ranks
// alike (Ballot::checks_result). rules/result_check.hpp has the record and the verdict.
//
// The check needs neither a copy of the gradient nor a wait of the host. The records of all ranks
// are added up, and their total shows the following:
//
//   token     a new number in each check           the sum has arrived, and no rank has aborted
//   results   a checksum, in a slot for each rank  the replicas are bitwise identical
//   decision  the same of distances and weights    all ranks have decided from the same data
//   evidence  for each bucket                      the sketch of the error
//
// A rank's evidence is its weighted sketch, less the sketch of its share of the result. It accounts
// only for its own term and its own share, so one form serves all-reduces, reduce-scatters, parts
// and voters.
//
// A rank that misread the total would split the replicas. NCCL adds the records on their way, so
// they cannot have a checksum, and travel as three copies instead. Any damage within one copy is
// outvoted, and a run of bytes that reaches the same value in two copies must cross a token. If no
// two copies agree, the rank fails, and the others do so in the same exchange or the next.
//
// A discarded step must lose all its buckets, so no result may be used before the last one is
// checked. Without Ballot::checks_result, a harmful result fails the call. The hosts of GPUs learn
// of that at different points of their programs, so the communicator cannot go on.
//
// Let A be the sum of the norms of a bucket's weighted terms, and u the unit roundoff. In any order
// of n - 1 additions, with a rounded weight and product, the error is at most about (n + 2) u A.
// With voters, that holds inside the voter and again among the voters. rules::relative_limit()
// follows from this bound. An error is harmful only beyond about A, far above rounding, because no
// GPU has run the check yet. A sum is not tested if a term with a weight is not finite, or if an
// overflow explains it. The checksums are compared in both cases.

#pragma once

#include <byzccl/rules/result_check.hpp>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "csrc/collective/reduction.hpp"

namespace byzccl::collective {

class ResultChecker {
 public:
  /// @param scratch  receives the memory that messages and kernels may use until the exchange ends
  ResultChecker(Tools tools, const Call& call, std::vector<std::shared_ptr<void>>& scratch);

  /// Appends the next bucket, and the memory of this rank's result.
  void add(const Bucket& bucket, std::span<std::byte> result);
  /// On the host, reads the results that are complete, while the latest bucket is in flight.
  void read_earlier_results(const Reduction& reduction);

  /// Judges the results after Reduction::finish(), and adds the verdict to `report`. The host
  /// discards them here. On a device, the kernel that ends the exchange does that.
  /// @return what Device::fill_nan_if_aborted() takes as `completion`
  /// @throws PeerError, also if a link has damaged a record beyond repair
  std::shared_ptr<void> finish(const Reduction& reduction, std::int64_t step,
                               PendingReport& report);

 private:
  bool has_evidence() const;
  void take_term(const Reduction& reduction, std::size_t index);
  void add_decision(const PendingReport& report);
  void read_on_host(const Reduction& reduction, std::size_t end);
  void finish_on_host(const rules::ResultCheck& check, std::int64_t step);
  void add_up_on_host(Subgroup& group, const rules::ResultCheck& check,
                      std::span<const double> tokens);
  void* allocate(std::size_t bytes);

  const Tools tools_;
  const Call& call_;
  std::vector<std::shared_ptr<void>>& scratch_;
  std::vector<std::span<std::byte>> results_;
  std::vector<rules::CheckedBlock> blocks_;
  // Only the host uses these.
  std::vector<std::uint64_t> digests_;
  std::vector<rules::SumEvidence> evidence_;
  int damaged_from_ = -1;  // the first rank from which a damaged record has arrived
};

}  // namespace byzccl::collective
