// SPDX-License-Identifier: MIT
// Reads the fault reports and answers of the other ranks from the store, and validates them.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <map>
#include <optional>
#include <string>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// The key of a rank's fault report. The first report written there is kept.
inline std::string fault_report_key(int rank) { return concat("byzccl/fault_report/", rank); }
inline std::string presence_key(int rank) { return concat("byzccl/present/", rank); }

class ReportReader {
 public:
  /// @param since  see Witness::since
  ReportReader(Transport& transport, Deadline since, std::chrono::milliseconds timeout);

  /// Adds all new reports and answers to `words`.
  void read(Statements& words);
  /// Rereads everything, because a rank extends its fault report before it writes a verdict.
  /// @return false if the store is gone, in which case `words` is final. The store's host stays
  ///         alive only for a limited time after a verdict.
  bool read_again(Statements& words);

 private:
  void read_old_answers(Statements& words);
  std::optional<Answer> answer_of(int rank);
  std::optional<FaultReport> fault_report_of(int rank);

  Store& store_;
  const int n_;
  const int me_;
  const Deadline late_from_;
  const std::chrono::milliseconds timeout_;
  std::map<int, Deadline> heard_;  // when each rank's timeout report was first seen
};

}  // namespace byzccl::collective
