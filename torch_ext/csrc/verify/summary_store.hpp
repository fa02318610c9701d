// SPDX-License-Identifier: MIT
// How the ranks agree on the results of their checks, without a collective.
//
// Each rank keeps its summary under a key of its own. The first rank that asks for a step's results
// reads and merges them all, and the others read only what it has stored. So all ranks learn the
// same in the same step, and none waits for a straggler.

#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <random>
#include <string>
#include <vector>

#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch::verify {

class SummaryStore {
 public:
  /// Gets the summary of each rank, which is empty if the rank has published none.
  using Merge = std::function<std::string(const std::vector<std::string>&)>;

  /// A single rank needs no `store`.
  explicit SummaryStore(c10::intrusive_ptr<c10d::Store> store = {}, int rank = 0);

  /// Replaces this rank's summary. If the store fails, merged() tries again.
  void publish(std::string summary);
  /// Returns what `merge` has made of the summaries of `ranks`, on this rank or on another. Returns
  /// an empty text on all ranks if the merging rank has not answered in time.
  /// @throws Error if the store fails
  std::string merged(std::int64_t step, const std::vector<int>& ranks, const Merge& merge);
  /// Lets the steps begin again, without any summary. Call it on every rank.
  void restart();

 private:
  std::string send();
  std::vector<std::string> read_summaries(const std::string& prefix, const std::vector<int>& ranks);

  std::unique_ptr<TimedStore> store_;
  int rank_;
  /// Rank 0's tells the summaries from those that an earlier run has left in torchrun's store.
  std::string run_ = std::to_string(std::random_device()());
  int restarts_ = 0;
  std::string own_;
  std::string sent_under_;  ///< the prefix under which `own_` is in the store
  std::deque<std::string> written_;
};

}  // namespace byzccl::torch::verify
