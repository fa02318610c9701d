// SPDX-License-Identifier: MIT
// `Integrity::kAudited`: at random, a rank repeats the work of a shard's owner.

#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "csrc/collective/checks/witnesses.hpp"
#include "csrc/collective/reduction.hpp"
#include "csrc/integrity/digest.hpp"

namespace byzccl::collective {

/// The audits of one exchange. At other integrity levels nothing is audited.
///
/// The owner of a shard could send all ranks the same wrong result. So in some exchanges each rank
/// acts as an auditor and repeats the work of one owner. The ranks jointly draw whether to audit
/// and whom, but only after they have all results, so an owner cannot know in advance whether its
/// work will be repeated.
///
/// 1. Each rank seals the columns that it sends to an owner: it keeps their digest under a secret
///    key.
/// 2. At the end the ranks draw whether to audit, and the rank offset from auditor to owner. If a
///    witness doubts a result, the witnesses audit in addition: see Witnesses.
/// 3. An owner sends its auditor its columns of all vectors. Only then does the auditor get the
///    seals and their keys from the other ranks, so the owner cannot forge columns that match them.
/// 4. The auditor measures and combines the columns, and compares the outcome with what the owner
///    had sent.
/// 5. If it finds a fault, all ranks audit that owner, and each decides independently. So a faulty
///    owner is blamed alone, and a false accuser is blamed together with the owner.
class Audits {
 public:
  explicit Audits(Reduction& reduction);

  /// Whether audits are enabled. If so, the vectors of every bucket must be kept until run().
  bool on() const { return !keys_.empty(); }
  /// Null unless the result has witnesses.
  Witnesses* witnesses() { return witnesses_ ? &*witnesses_ : nullptr; }
  /// Copies and seals the caller's vector. `add` must have a row for the copy, and live until
  /// run().
  void record(const BucketState& add);
  /// Call it for each bucket in turn, after the decision and before the result overwrites the
  /// vector.
  void before_result(const BucketState& add);
  /// Call it for each bucket in turn, once its result has arrived.
  void record_result(const BucketState& add);
  /// Records the digests of `sums` [ranks, count] over some buckets, as the owners sent them.
  void hold_sums(Squares squares, Range buckets, std::span<const double> sums);
  /// Compares the ranks' results, and audits if the draw says so. Call it at the end of an
  /// exchange.
  /// @throws ProtocolError       if the owner is at fault
  /// @throws ContradictionError  if ranks contradict each other
  /// @throws PeerError
  void run();

 private:
  using Digest = integrity::Digest;

  struct HeldSums {
    Squares squares;
    Range buckets;
    std::size_t count;
    std::vector<Digest> of;  // [ranks]
  };
  struct Fault {
    std::vector<int> suspects;  ///< subgroup ranks: the owner, then the ranks it contradicts
    std::string text;
    bool confirmed = true;  ///< whether this rank found the fault itself
  };
  /// A rank, or kNobody, for each rank.
  using Ranks = std::vector<std::int32_t>;
  static constexpr std::int32_t kNobody = -1;

  /// Converts a subgroup rank to its rank in the communicator, for error messages.
  int number(int rank) const { return group_.rank_of(rank); }
  std::optional<Fault> judge(const Ranks& owners, const Ranks& accused);
  void await_other_auditors(const Fault& fault);
  std::vector<Ranks> draw_audits();
  void audit_and_judge(const Ranks& owners, const std::vector<Digest>* shown = nullptr);
  std::vector<double> weights() const;
  void exchange(const ContentTag& tag, const Transfers& transfers, bool shared);
  const Ranks& gather(std::int32_t value);
  std::optional<Fault> audit(const Ranks& owners);
  void pull_columns(const Ranks& owners);
  std::vector<Digest> digests_of_columns() const;
  void pull_seals(const Ranks& owners);
  std::optional<Fault> check_columns(int owner) const;
  std::optional<Fault> check_sums(int owner) const;
  std::optional<Fault> check_result(int owner) const;

  Reduction& reduction_;
  Subgroup& group_;
  Device& device_;
  const MessageReader& reader_;
  std::optional<Witnesses> witnesses_;
  std::deque<integrity::Digester> keys_;  // [ranks] seal key per owner; empty if audits are off
  std::optional<integrity::Digester> digest_;  // for digests that never leave this rank
  std::vector<const BucketState*> adds_;
  PendingDigests seals_;  // [buckets, ranks] by the owner of the columns; only an audit reads them
  std::vector<HeldSums> sums_;
  // These buffers are members because messages may still arrive in them after a failure.
  Ranks gathered_;
  std::deque<BucketState> columns_;  // per bucket, the columns of the audited owner
  // Each seal consists of a key and the digest of the columns in each bucket.
  std::vector<std::vector<std::uint64_t>> seals_in_;   // [ranks] indexed by the sealing rank
  std::vector<std::vector<std::uint64_t>> seals_out_;  // [ranks] indexed by owner
};

}  // namespace byzccl::collective
