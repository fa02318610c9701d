// SPDX-License-Identifier: MIT
// The ranks that a communicator has left after losses, and what they are called.

#pragma once

#include <string>
#include <vector>

#include "byzccl/error.hpp"
#include "byzccl/report.hpp"
#include "byzccl/vote.hpp"

namespace byzccl::recovery {

/// "0, 2, 3"
std::string listed(const std::vector<int>& ranks);

/// The core numbers the ranks that are left from 0 on. To callers each keeps its first number.
struct Members {
  int size = 0;            ///< ranks that there were
  std::vector<int> ranks;  ///< those that are left, ascending

  /// All of them.
  static Members all(int size);

  bool are_all() const { return static_cast<int>(ranks.size()) == size; }
  std::vector<int> lost() const;

  /// The ballot with the core's numbers. Lost ranks are dropped from `ignored`.
  Ballot for_core(Ballot ballot) const;
  /// The report with the first numbers. Lost ranks do not participate.
  Report for_callers(Report report) const;
  TransportError for_callers(const TransportError& error) const;
  /// The core's text, with a note on which ranks its numbers count.
  std::string for_callers(const std::string& text) const;

 private:
  std::vector<int> named(std::vector<int> numbers) const;
};

}  // namespace byzccl::recovery
