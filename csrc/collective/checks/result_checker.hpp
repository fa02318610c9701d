// SPDX-License-Identifier: MIT
// Checks the results of an exchange after any algorithm, and discards harmful ones on all ranks
// alike (Ballot::checks_result). rules/result_check.hpp has the record and the verdict.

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
