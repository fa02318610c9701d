// SPDX-License-Identifier: MIT
// If the result is a weighted sum of the vectors, a witness checks every shard in every call.

#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "csrc/collective/bucket_state.hpp"
#include "csrc/collective/message_reader.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/device/device.hpp"
#include "csrc/integrity/projector.hpp"

namespace byzccl::collective {

/// The witness checks of one exchange. Rank k + 1 is the witness for the shard that rank k owns.
///
/// 1. The witness receives the owner's own columns of the shard. It draws the seed of a random
///    vector r and sends it to all ranks but the owner.
/// 2. Each rank computes r . x over its columns of the shard, before the result overwrites them.
/// 3. Once all results have arrived, each rank sends that number to the witness.
/// 4. The witness computes r . y over the owner's result. It must equal the weighted sum of the
///    ranks' numbers, up to rounding (integrity::rounding_bound()).
///
/// A mismatch is no proof, because a rank may send the witness a false number. So a witness in
/// doubt repeats the owner's work: see Audits. A malicious owner escapes this check if its error is
/// below the bound or if the witness colludes with it.
class Witnesses {
 public:
  Witnesses(Subgroup& among, Device& device, const MessageReader& reader)
      : among_(among), device_(device), reader_(reader) {}

  /// Appends the messages that carry each owner's own columns to its witness.
  void send_own(const BucketState& add, std::vector<Outgoing>& out, std::vector<Incoming>& in);
  /// Projects the caller's vector and the owner's columns, which must have arrived.
  void project(const BucketState& add);
  /// Whether this rank doubts the result of the owner that it checks. Call it after project() for
  /// all buckets.
  /// @param weights  [ranks] the weight of each vector
  bool doubts(std::span<const double> weights);

 private:
  using Projection = integrity::Projection;

  int owner() const { return among_.peer(-1); }
  void exchange_seeds();
  bool doubts(std::size_t add, std::span<const double> weights) const;

  Subgroup& among_;
  Device& device_;
  const MessageReader& reader_;
  std::vector<const BucketState*> adds_;
  // These buffers are members because messages may still arrive in them after a failure.
  std::vector<std::uint64_t> seeds_;           // [ranks] by owner; 0 for this rank's shard
  std::shared_ptr<void> owners_columns_;       // for the current bucket
  std::vector<std::vector<Projection>> sent_;  // [ranks, buckets] by owner, for its witness
  // [ranks, buckets] by sender, for the shard that this rank checks.
  std::vector<std::vector<Projection>> received_;
};

}  // namespace byzccl::collective
