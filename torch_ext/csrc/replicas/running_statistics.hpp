// SPDX-License-Identifier: MIT
// Undoes a forward pass's update of running statistics, such as BatchNorm's, if it has ruined them.
// No rule sees those buffers, and one NaN would stay in them for good.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "csrc/store/key_store.hpp"

namespace byzccl::torch::replicas {

/// Whether the name is that of a running mean or variance, which is never infinite on purpose.
bool is_running_statistic(std::string_view name);

struct StatisticsGroup;

/// Guards the running statistics of one model on one rank. One thread at a time may use it.
///
/// A layer gets its previous values back if they were finite and no longer are. Once it has seen
/// data, it also does if its largest standard deviation or mean has grown tenfold and beyond 1. In
/// its first ten updates, after such a growth and in a CUDA graph, that factor is 1,000. Only an
/// isolated growth is undone: the fifth in a row stays, and so does one that recurs within 1,000
/// updates. One that several ranks have in the same step is given back.
///
/// Until it has undone a pass, it neither communicates nor waits for a device. Its number of
/// operators does not depend on the number of layers. A CUDA graph can capture it, and autograd
/// does not see its writes.
class RunningStatistics {
 public:
  /// They may include any other buffers. Statistics that are not plain, dense tensors are skipped.
  using Buffers = std::vector<std::pair<std::string, at::Tensor>>;

  /// @param store  one that only the guards of this model share, or null. It must outlive this.
  /// @param voter  this rank's. The ranks of one voter may share a batch, so they count as one.
  RunningStatistics(recovery::KeyStore* store, int voter);
  ~RunningStatistics();
  RunningStatistics(const RunningStatistics&) = delete;
  RunningStatistics& operator=(const RunningStatistics&) = delete;

  /// Begins a pass, and copies the values to which undo_damage() returns.
  /// @param step  the same on all ranks, although they may run different numbers of passes
  void remember(const Buffers& buffers, std::int64_t step);
  /// It may follow remember() directly before the pass, and so after DDP's broadcast. A layer that
  /// trains with its statistics then gets back a growth that the last pass has lost. If this pass
  /// does not continue that growth, it is undone too.
  void resume_growth();
  /// Undoes the damage since its last call or that of remember(). It may be repeated within a pass.
  /// @param may_have_loaded  whether the program may have written the statistics in between. If it
  ///                         has, they may have any finite size.
  void undo_damage(const Buffers& buffers, bool may_have_loaded);
  /// Gives an undone growth back if another voter has had one in the same step. Call it after
  /// undo_damage(), and again after the reduction, by which the other ranks have run their passes.
  /// It waits for no rank, so on a GPU the growth may return some passes later.
  void compare_ranks(const Buffers& buffers);
  /// Whether that call would do anything.
  bool is_comparing() const;
  /// Returns the number of undone passes so far, if it has grown and is due for the warning
  /// "statistics-restored". A pass counts only after the device has run it.
  std::optional<std::int64_t> take_news();
  /// Whether a layer has run again since then, as it does under activation checkpointing. BatchNorm
  /// then changes the version of its counter, but not of its statistics, as a load would.
  bool has_run_again(const Buffers& buffers) const;

 private:
  class Layers;
  /// The address and the version of each tensor.
  using Stamps = std::vector<std::pair<const void*, std::int64_t>>;

  /// Adapts the state after a cast or a move. Returns false if a capture does not allow that.
  bool follow(const std::vector<StatisticsGroup>& groups);
  static Stamps stamps_of(const Buffers& buffers, bool of_statistics);
  void note_stamps(const Buffers& buffers);
  /// Returns whether the program has written the statistics, which no earlier growth may replace.
  bool note_load(const Buffers& buffers);
  std::int64_t undone_in_all_groups() const;
  /// Posts the last growth, if there is one. @throws as the store's calls
  void post_growth();

  recovery::KeyStore* const store_;
  const int voter_;
  std::vector<Layers> groups_;
  std::vector<StatisticsGroup> remembered_;  // for resume_growth()
  Stamps statistics_;
  Stamps others_;
  std::int64_t told_ = 0;
  std::int64_t compared_ = 0;  // the undone passes of all groups that compare_ranks() has seen
  std::int64_t step_ = 0;      // from 1 on
  std::int64_t posted_step_ = 0;
  int polls_left_ = 0;  // for another voter's growth in that step
};

}  // namespace byzccl::torch::replicas
