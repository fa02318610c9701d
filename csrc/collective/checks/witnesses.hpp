// SPDX-License-Identifier: MIT
// If the result is a weighted sum of the vectors, a witness checks every shard in every call.

#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "csrc/collective/bucket_state.hpp"
#include "csrc/collective/checks/message_reader.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/projector.hpp"

namespace byzccl::collective {

/// The witness checks of one exchange. Rank k + 1 is the witness for the shard that rank k owns.
///
/// 1. Each rank computes r . x over its columns of the shard, for a random vector r, before the
///    result overwrites them.
/// 2. The witness computes r . y over the owner's result.
/// 3. Each rank sends its number to the witness. Their weighted sum must equal r . y, up to
///    rounding (integrity::rounding_bound()).
///
/// If the owner's vector has no weight, r comes from a seed that the witness tells all ranks but
/// the owner. Otherwise r is public, because the owner could blame any change on its own columns
/// even if it learned r last. So the witness also doubts a shard that is several times larger than
/// the other ranks' whole vectors.
///
/// A doubt is no proof, because a rank may send the witness a false number. So a witness in doubt
/// repeats the owner's work: see Audits.
class Witnesses {
 public:
  using Projection = integrity::Projection;

  /// @param step  seeds the public vectors
  Witnesses(Subgroup& group, const MessageReader& reader, std::int64_t step);

  /// The seed that this rank tells `rank`, in any message before the results.
  std::uint64_t seed_for(int rank) const { return rank == owner() ? 0 : secret_; }
  /// @param seeds  [ranks] the seed_for() this rank of each witness
  void take_seeds(std::vector<std::uint64_t> seeds) { seeds_ = std::move(seeds); }
  /// Call it before the first project(). Without take_seeds(), the seeds take a round of their own.
  /// @param weights  [ranks] the weight of each vector
  void begin(std::vector<double> weights);
  /// Projects the caller's vector. `add` must live until doubts().
  void project(const BucketState& add);
  /// Projects the result of the owner that this rank checks. Call it in the order of project().
  void project_result(const BucketState& add);

  /// [ranks, buckets + 1]. The last projection has the squares of the whole vector.
  using Table = std::vector<std::vector<Projection>>;
  /// What this rank tells each witness. Call it after project_result() for all buckets.
  Table projections() const;
  /// Whether this rank doubts its owner. @param received  what each rank has told it
  bool doubts(const Table& received) const;

 private:
  /// The owner whose shard this rank checks.
  int owner() const { return group_.peer(-1); }
  int witness_of(int shard_owner) const { return (shard_owner + 1) % group_.size(); }
  PendingProjections::Columns columns_of(int shard_owner, const BucketState& add,
                                         const void* vector) const;
  bool is_weighted_sum(std::size_t add, const Projection& y, const Table& received) const;
  bool is_too_large(double squares, const Table& received) const;

  Subgroup& group_;
  const std::uint64_t public_seed_;
  const std::uint64_t secret_;
  std::vector<std::uint64_t> seeds_;  // [ranks] by witness; messages may arrive after a failure
  std::vector<double> weights_;
  std::vector<const BucketState*> adds_;
  PendingProjections own_;      // [buckets, ranks] by owner
  PendingProjections results_;  // [buckets] of the shard that this rank checks
};

}  // namespace byzccl::collective
