// SPDX-License-Identifier: MIT
// How the ranks agree on the results of their checks, without a collective.
//
// Each rank keeps its post under a key of its own. One rank merges them all, and the others read
// only its answer. The first value under a step's key stands, so all ranks learn the same in the
// same step, and none waits for a straggler.

#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <future>
#include <memory>
#include <optional>
#include <random>
#include <string>

#include "csrc/store/gather.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"
#include "torch_ext/csrc/verify/merge.hpp"

namespace byzccl::torch::verify {

/// A small job uses merge_now(), and a large one begin_merge() and poll(). These throw Error if the
/// store fails.
class SummaryStore {
 public:
  using Finish = std::function<MergedChecks(CheckMerge&)>;

  /// A single rank needs no `store`.
  explicit SummaryStore(c10::intrusive_ptr<c10d::Store> store = {}, int rank = 0, int size = 1);

  /// Replaces this rank's post, and the details that merge_now() may read. If the store fails, the
  /// next call tries again.
  void publish(std::string post, std::string details = "");

  /// The first rank to call it merges, and the others wait for that.
  /// @param finish        It may use the object, or let another thread use it.
  /// @param round         tells apart the merges of one step
  /// @param reads_details  Without it, the details that the posts lack become requests.
  MergedChecks merge_now(const CheckMerge::Scope& scope, const Finish& finish, int round = 0,
                         bool reads_details = true);

  /// Starts a thread that merges, unless this rank's last merge has yet to reach all ranks.
  void begin_merge(const CheckMerge::Scope& scope);
  /// Returns the answer that all ranks get in this step, if there is one. It waits for no merge.
  /// @param cleans  true on one rank, which removes the keys of earlier steps
  std::optional<MergedChecks> poll(std::int64_t step, bool cleans, const Finish& finish);
  /// It returns at once in a forked child, which lacks the thread.
  void await_thread() const;

  /// Drops any merge that has begun. Call it on every rank.
  void drop_merge();
  /// Lets the steps begin again, without any post. Call it on every rank.
  void restart();

 private:
  void send();
  StoreGather gather_of(const std::string& topic) const;
  StoreGather answer_of(std::int64_t step, int round = 0) const;
  void remove_later(StoreGather answer);
  void offer_answer(std::int64_t step, const Finish& finish);

  std::shared_ptr<TimedStore> store_;
  int rank_, size_;
  /// Rank 0's tells the posts from those that an earlier run has left in torchrun's store.
  std::string run_ = std::to_string(std::random_device()());
  bool knows_run_ = false;
  int restarts_ = 0;
  std::string prefix_;

  std::string post_, details_;
  std::optional<StoreGather> posts_, all_details_;
  bool is_post_due_ = false, are_details_due_ = false;
  std::deque<StoreGather> written_;

  std::future<std::unique_ptr<CheckMerge>> merging_;
  int merging_process_ = 0;
  std::string answer_;  ///< This rank has merged it, and has not yet got it back from the store.
  std::int64_t offered_for_ = -1;    ///< the step under whose key it stands
  std::deque<std::int64_t> unread_;  ///< the steps whose polls have failed
  int dropped_ = 0;
};

}  // namespace byzccl::torch::verify
