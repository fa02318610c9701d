// SPDX-License-Identifier: MIT
// If the result is a weighted sum of the vectors, a witness checks every shard in every call.

#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "csrc/collective/bucket_state.hpp"
#include "csrc/collective/checks/message_reader.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/projector.hpp"

namespace byzccl::collective {

/// The witness checks of one exchange. Rank k + 1 is the witness for the shard that rank k owns.
///
/// 1. The witness draws the seed of a random vector r and sends it to all ranks but the owner.
/// 2. Each of them computes r . x over its columns of the shard, before the result overwrites them.
/// 3. The witness computes r . y over the owner's result. Only then does the owner get the seed,
///    and project the copy of its own columns.
/// 4. Each rank sends its number to the witness. Their weighted sum must equal r . y, up to
///    rounding (integrity::rounding_bound()).
///
/// An owner whose vector has weight can blame any change on its own columns. So the witness also
/// doubts a shard that is several times larger than the other ranks' whole vectors.
///
/// A doubt is no proof, because a rank may send the witness a false number. So a witness in doubt
/// repeats the owner's work: see Audits.
class Witnesses {
 public:
  Witnesses(Subgroup& group, const MessageReader& reader) : group_(group), reader_(reader) {}

  /// Call it before the columns of each bucket are posted. It sends the seeds ahead of the first.
  void post_seeds();
  /// Projects the caller's vector. `add` must hold a copy of this rank's columns until doubts().
  void project(const BucketState& add);
  /// Projects the result of the owner that this rank checks. Call it in the order of project().
  void project_result(const BucketState& add);
  /// Whether this rank doubts that owner. Call it after project_result() for all buckets.
  /// @param weights  [ranks] the weight of each vector
  bool doubts(std::span<const double> weights);

 private:
  using Projection = integrity::Projection;

  /// The owner whose shard `witness` checks.
  int owner_for(int witness) const { return (witness + group_.size() - 1) % group_.size(); }
  int owner() const { return owner_for(group_.rank()); }
  MessageReader::Columns columns_of(int shard_owner, const BucketState& add, const void* x) const;
  void project_own_columns();
  void exchange_projections();
  bool is_weighted_sum(std::size_t add, std::span<const double> weights) const;
  bool is_too_large(std::span<const double> weights) const;

  Subgroup& group_;
  const MessageReader& reader_;
  std::vector<const BucketState*> adds_;
  std::vector<Projection> results_;  // [buckets] of the shard that this rank checks
  PostedRange posted_seeds_;
  // These buffers are members because messages may still arrive in them after a failure.
  std::vector<std::uint64_t> seeds_;  // [ranks] by owner
  // [ranks, buckets + 1] by owner, for its witness. The last has the squares of the whole vector.
  std::vector<std::vector<Projection>> sent_;
  // The same by sender, for the shard that this rank checks.
  std::vector<std::vector<Projection>> received_;
};

}  // namespace byzccl::collective
