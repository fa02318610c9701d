// SPDX-License-Identifier: MIT
// The progress that each rank writes to the store when the survivors reconnect after a loss, and
// the decision whether to keep the last result.

#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "csrc/store/key_store.hpp"

namespace byzccl::recovery {

struct Progress {
  std::int64_t settled = 0;  ///< the number of committed exchanges
  bool has_result = false;   ///< whether the rank has the result of the next exchange
};

/// Identifies a rendezvous. The same ranks meet again after a broken connection.
struct Meeting {
  std::vector<int> left;
  int reconnections = 0;

  /// The prefix of its keys in the store.
  std::string prefix() const;
  /// In a large group, a key stands for all ranks with the same progress, so none reads n keys.
  bool is_large() const;
};

/// The key to which a rank that shuts down writes how many exchanges it has committed.
std::string ended_key(int rank);
/// In a large group, this key says that some rank has shut down after `settled` exchanges.
std::string ended_after_key(std::int64_t settled);
/// Writes these keys for one of `size` ranks.
void write_end(KeyStore& store, int rank, int size, std::int64_t settled);

void write_progress(KeyStore& store, const Meeting& meeting, int rank, Progress progress);

/// The progress of the ranks, once all have met. In a large group it has each value once, and only
/// those within two exchanges of `mine`. The next headers reveal a rank that is further off.
std::vector<Progress> progress_of_all(KeyStore& store, const Meeting& meeting, Progress mine);

/// The progress of those `ranks` that have shut down with more committed exchanges than `mine`.
std::vector<Progress> ends_after(KeyStore& store, const std::vector<int>& ranks, Progress mine);

/// A rank that shut down with more committed exchanges knew that all ranks have the result. It may
/// be malicious, so the progress of the others is checked too.
enum class Ends {
  kNone,        ///< no rank has shut down ahead of this one, or another rank contradicts it
  kSomeSilent,  ///< one has, but some other ranks have not reported their progress
  kAllHeard,
};
Ends look_for_ends(KeyStore& store, const Meeting& meeting, Progress mine);

/// Whether this rank keeps its result. Otherwise it repeats the exchange.
/// @throws Error if some ranks have moved past an exchange whose result others lack
bool stands(std::vector<Progress> of_all, Progress mine);

}  // namespace byzccl::recovery
