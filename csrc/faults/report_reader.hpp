// SPDX-License-Identifier: MIT
// Reads the words of the other ranks from the store, as far as this rank can believe them.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <map>
#include <optional>
#include <string>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// A rank's first word stands.
inline std::string fault_report_key(int rank) { return concat("byzccl/fault_report/", rank); }
inline std::string presence_key(int rank) { return concat("byzccl/present/", rank); }

class ReportReader {
 public:
  /// @param since  as Witness::since
  ReportReader(Transport& transport, Deadline since, std::chrono::milliseconds timeout);

  /// Adds to `words` all that is new.
  void read(Statements& words);
  /// Reads all of it again, as a rank adds to its fault report before it writes a verdict.
  /// @return false: the store has ended, and `words` are all that there will be. Its host stays
  /// only so long after a verdict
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
  std::map<int, Deadline> heard_;  // when a report of lateness was there first
};

}  // namespace byzccl::collective
