// SPDX-License-Identifier: MIT
// Bounds the store's load while a large group agrees on a failure. A few elected ranks read all
// statements, and the others check the verdict against the witnesses that its author has cited.
//
// A rank that contests the verdict blames only ranks whose statements it has read. The timeout
// should be at least twice the time to the verdict, or ranks that wait for a failed rank may look
// like a cycle. With integrity checks no rank may rely on a reader, so every rank reads all
// statements, except after a failure of the rendezvous.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <set>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// Whether the store would be overloaded if each of `n` ranks read a key of every other.
inline bool is_large_group(int n) { return n > 64; }

/// The pause with which `n` ranks together poll the store 5,000 times a second.
inline std::chrono::microseconds polling_pause(int n) { return n * std::chrono::microseconds(200); }

/// Elects one more reader after each period, because an earlier one may have died.
class ReaderElection {
 public:
  static constexpr int kReaders = 4;

  /// @param period  the time that all live ranks need to write their statements
  ReaderElection(Transport& transport, Clock::duration period)
      : transport_(transport), period_(period) {}

  /// Poll it until there is a verdict. If all readers are long overdue, it is true on every rank,
  /// so that neither their death nor a forged election hangs the group.
  bool should_read();

 private:
  Transport& transport_;
  const Clock::duration period_;
  const Deadline start_ = Clock::now();
  int round_ = 0;
};

/// Writes, for each of the `suspects`, a few ranks whose statements suffice to blame it.
void cite_witnesses(Store& store, const std::vector<int>& suspects, const Statements& words);

/// The ranks whose statements one rank reads to check a verdict.
struct Sample {
  std::set<int> examined;  ///< as in Statements
  std::set<int> witnesses;
};

/// Chooses this rank, the peer whose wait has failed, and up to three of the `suspects`. Ranks
/// choose different suspects, so that each is examined.
Sample sample_for(Transport& transport, const std::vector<int>& suspects, const FaultReport& own);

/// Every key that these functions may write for `n` ranks.
std::vector<std::string> keys_of_large_group(int n);

}  // namespace byzccl::collective
