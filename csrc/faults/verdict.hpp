// SPDX-License-Identifier: MIT
// The error that all ranks of a group throw, and whether one of them can believe it. Pure
// functions.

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
/// Nothing if `text` is no verdict among `n` ranks.
std::optional<Verdict> parse_verdict(const std::string& text, int n);

/// Whether `verdict` agrees with what rank `me` has seen itself; the words hold its fault report.
/// It does not if it
/// - names a rank that nobody accuses, or one that waits as a victim does, unless it names just
///   the ranks of a circle;
/// - names a rank for a lie that one other alone speaks of, without that other, or calls one late
///   that has answered, likewise;
/// - spares a rank that `me` saw break the protocol;
/// - names nobody, although `me` misses a rank that is silent;
/// - names `me`, unless `me` gave up, or is accused as above and did not wait in vain itself.
/// @param n  ranks
bool agrees(const Verdict& verdict, const Statements& words, int me, int n);

/// The verdict of rank `me` where it cannot believe the one on the store: `own`, with both shown.
Verdict contested(const Verdict& standing, Verdict own, int me);

}  // namespace byzccl::collective
