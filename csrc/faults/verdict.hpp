// SPDX-License-Identifier: MIT
// The verdict, which is the error that all ranks of a group throw, and the check of whether a rank
// can accept it. All functions are pure.

#pragma once

#include <optional>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

struct Verdict {
  std::vector<int> suspects;  ///< ascending, each once
  std::string message;
  bool contested = false;  ///< as in TransportError; never written to the store
};

std::string to_text(const Verdict& verdict);
/// Returns nullopt if `text` is not a valid verdict for `n` ranks.
std::optional<Verdict> parse_verdict(const std::string& text, int n);

/// Whether `verdict` agrees with the observations of rank `me`, whose fault report must be in
/// `words`. It does not agree if it
/// - blames a rank that nobody accuses or that is waiting as a victim, unless it blames exactly the
///   ranks of a wait-for cycle;
/// - blames a rank on the claim of at most f accusers (a protocol violation, or the lateness of a
///   rank that has answered and does not admit it) without blaming one of them too;
/// - spares a rank that `me` saw break the protocol, unless f > 1 and it blames another violation;
/// - blames no rank, although `me` misses a rank that is silent;
/// - blames `me`, unless `me` gave up, admits that it is late, or is accused as above and did not
///   time out itself.
/// @param n  the number of ranks
bool agrees(const Verdict& verdict, const Statements& words, int me, int n);

/// The verdict of rank `me` when it rejects the stored one: `own`, with a message that shows both.
Verdict contested(const Verdict& standing, Verdict own, int me, const JobRanks& job_ranks = {});

}  // namespace byzccl::collective
