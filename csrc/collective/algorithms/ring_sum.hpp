// SPDX-License-Identifier: MIT
// The ordinary all-reduce, with a weight for each rank's vector: a reduce-scatter and an all-gather
// around a ring, or on a device the transport's own collectives.

#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>

#include "csrc/collective/call.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/device/device.hpp"
#include "csrc/pipeline/decide.hpp"

namespace byzccl::collective {

/// The columns whose sum ends at rank k of n. If n divides d, all shards are equally long.
Range ring_shard(std::int64_t d, int n, int k);

/// A bound on how often a term is rounded in a sum over n ranks: as a weight, as a product, in each
/// of n - 1 additions, and with a previous output.
inline int roundings_in_sum(int n) { return n + 2; }

/// Whether the steps inside a node run in slices, between those that send `shard_bytes` at a time
/// across the nodes. Slices multiply the messages inside a node, so small shards are not sliced.
bool is_worth_slicing(std::size_t shard_bytes, const Path& path);

/// Each column is summed once, in an order fixed by d and n, so all ranks get bitwise identical
/// results. Every partial sum may be rounded to the dtype of the vectors. Each call but
/// all_reduce() returns when its result is written or enqueued, and leaves no message posted. The
/// echoes must be settled first.
///
/// After a PeerError the object must live until the transport has been aborted.
class RingSum {
 public:
  RingSum(Subgroup& group, Device& device);
  ~RingSum();
  RingSum(const RingSum&) = delete;
  RingSum& operator=(const RingSum&) = delete;

  /// From now on this rank's vectors are multiplied by their net weight in `selection`, which stays
  /// on the device.
  /// @param vector  as rules::ShareOf
  /// @param share   that vector's rules::Share, if the device has computed it already
  void use_weight(const Selection& selection, int vector, std::shared_ptr<void> share = nullptr);
  /// Returns the rules::Share with which this rank's vector enters the sums.
  const std::shared_ptr<void>& applied_share();

  /// Declares that each node has `ranks_per_node` consecutive ranks. all_reduce() then sums within
  /// the nodes first, to reduce network traffic, and the summation order depends on that number
  /// too.
  void use_nodes(int ranks_per_node);

  /// The columns of an all_reduce() whose sum `rank` completes, unless the transport sums.
  Range owned_by(std::int64_t d, int rank) const;

  /// out [d] = the sum over all ranks. If `out` is null, this rank only takes part. It returns
  /// once the last messages are posted, and the next all_reduce() or drain() completes the result.
  /// On a device, the event or the kernel that ends the exchange waits for it.
  /// @param between_messages  is called repeatedly while messages are in flight
  /// @param after_previous    is called once the previous result is complete, unless there is only
  ///     one rank or the transport sums
  void all_reduce(const Bucket& bucket, const std::function<void()>& between_messages,
                  const std::function<void()>& after_previous);
  void drain();
  /// out = this rank's ring_shard() of the sum. The rest of x changes only if it is discarded.
  /// @param factor  as PlainSum::factor, in place of the weight; only if the transport sums
  void reduce_scatter(const Bucket& bucket, const void* factor = nullptr);
  /// The first half of all_reduce() in place: this rank's ring_shard() of x gets the sum, and the
  /// rest of x may be overwritten.
  void scatter_in_place(const Bucket& bucket);
  /// Posts the transfer of one whole shard in each direction, and waits for both.
  using Step = std::function<void(const Outgoing& out, const Incoming& in)>;
  /// Like the overload above, with the order of additions that it has on the host, but `step` moves
  /// the partial sums, and only `columns_of` each rank's ring_shard() are summed.
  void scatter_in_place(const Bucket& bucket, const std::function<Range(int rank)>& columns_of,
                        const Step& step);
  /// The second half of all_reduce(): completes out [d], of which each rank has its ring_shard().
  void all_gather(const Bucket& bucket);

 private:
  class Pass;
  enum class Steps : std::uint8_t { kScatter, kGather, kBoth };
  using Slice = std::optional<int>;  ///< Without a value, it stands for all columns.

  /// Runs a whole Pass.
  void run(Subgroup group, Steps steps, void* share, const Bucket& bucket, void* whole,
           Slice slice = std::nullopt);
  /// The ranks of this rank's node.
  Subgroup node() const;

  std::shared_ptr<void> share_of(const Selection& selection, const rules::ShareOf& whose);
  void* own_share() { return applied_share().get(); }
  /// out = the weight in `share` times `columns` of the bucket, plus `partial` unless that is null.
  void add_term(void* share, const Bucket& bucket, Range columns, const void* partial, void* out);
  void sum_by_transport(const Bucket& bucket, void* out);
  Slice slice_at(int distance) const;
  std::unique_ptr<Pass> start_across_nodes(const Bucket& bucket, void* out, bool is_sliced);
  void run_slices(const Bucket& bucket, void* out, const std::function<void()>& between_messages);
  void end_previous();

  Subgroup& group_;
  Device& device_;
  Selection selection_;
  int vector_ = -1;
  std::shared_ptr<void> share_;  // rules::Share, once applied_share() has computed it
  int ranks_per_node_ = 1;
  std::shared_ptr<void> whole_share_;  // a weight of 1, for data that is already weighted
  // These are members, because messages may still use them after a failure.
  std::unique_ptr<Pass> running_;   // the pass in run()
  std::unique_ptr<Pass> starting_;  // the pass in all_reduce()
  std::unique_ptr<Pass> ending_;    // the pass that all_reduce() has left in flight
  Bucket ending_bucket_;
  Slice ending_slice_;
  std::shared_ptr<void> arriving_;
  std::shared_ptr<void> partial_;
  std::shared_ptr<void> unwanted_;  // the sum, on a rank that has no `out`
};

}  // namespace byzccl::collective
