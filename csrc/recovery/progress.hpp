// SPDX-License-Identifier: MIT
// How far each rank is when ranks meet after a loss, as it says on the store, and whether the last
// result stands.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "csrc/recovery/key_store.hpp"

namespace byzccl::recovery {

struct Progress {
  std::int64_t settled = 0;  ///< exchanges
  bool has_result = false;   ///< of the exchange after those
};

/// The prefix of the keys under which these ranks meet.
std::string meeting_of(const std::vector<int>& left);

/// Where a rank that ends writes how many exchanges it has settled.
std::string ended_key(int rank);

void write_progress(KeyStore& store, const std::vector<int>& left, int rank, Progress progress);

/// Empty if the rank has not come to the meeting of `left`. Noise counts as no exchange.
std::optional<Progress> progress_of(KeyStore& store, const std::vector<int>& left, int rank);

/// Of those among `ranks` that have ended with more exchanges than this one has.
std::vector<Progress> ends_after(KeyStore& store, const std::vector<int>& ranks, Progress mine);

/// A rank that has ended with more exchanges knew that all have the result. It may lie, so the
/// others are heard, too.
enum class Ends {
  kNone,        ///< no rank has ended so, or another one contradicts it
  kSomeSilent,  ///< one has, but not all others have said how far they are
  kAllHeard,
};
Ends look_for_ends(KeyStore& store, const std::vector<int>& left, Progress mine);

/// Whether this rank keeps its result. Otherwise it makes the exchange again.
/// @throws Error  some have gone on, and others do not have what those had
bool stands(std::vector<Progress> of_all, Progress mine);

}  // namespace byzccl::recovery
