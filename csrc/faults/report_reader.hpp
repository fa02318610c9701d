// SPDX-License-Identifier: MIT
// Reads the fault reports and answers of the other ranks from the store, and validates them.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <vector>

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
  /// @param interrupt  is called after every few hundred requests, and may throw
  void read(Statements& words, std::function<void()> interrupt = nullptr);
  /// Rereads everything, because a rank extends its fault report before it writes a verdict.
  /// @return false if the store is gone, in which case `words` is final. The store's host stays
  ///         alive only for a limited time after a verdict.
  bool read_again(Statements& words);
  /// Like read_again(), but reads only the sample by which this rank checks a verdict.
  bool read_sample(Statements& words, const std::vector<int>& suspects);

 private:
  bool replace(Statements& words, const std::function<void(Statements&)>& fill) const;
  void read_rank(int rank, Statements& words);
  std::optional<std::string> get(const std::string& key);
  void read_old_answers(Statements& words);
  std::optional<Answer> answer_of(int rank);
  std::optional<FaultReport> fault_report_of(int rank);

  Transport& transport_;
  const int n_;
  const int me_;
  const Deadline late_from_;
  const std::chrono::milliseconds timeout_;
  std::map<int, Deadline> heard_;  // when each rank's timeout report was first seen
  std::function<void()> interrupt_;
  int requests_ = 0;
};

}  // namespace byzccl::collective
