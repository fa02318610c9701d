// SPDX-License-Identifier: MIT
// The level `Integrity::kAudited`: now and then a rank repeats what the owner of a shard has done.

#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "csrc/collective/beacon.hpp"
#include "csrc/collective/bucket_state.hpp"
#include "csrc/collective/call.hpp"
#include "csrc/collective/message_reader.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/collective/witnesses.hpp"
#include "csrc/device/device.hpp"
#include "csrc/integrity/digest.hpp"
#include "csrc/pipeline/decide.hpp"

namespace byzccl::collective {

/// Of one exchange. At another level nothing here does anything.
///
/// The owner of a shard could give all ranks the same wrong result. So now and then each rank
/// repeats the work of one owner, its auditor. Whether and whom, the ranks draw together, but only
/// when they have all results: the owner cannot know before whether its work will be repeated.
///
/// 1. Each rank seals the columns that it sends to an owner: it keeps their digest, by a key that
///    nobody else knows.
/// 2. At the end the ranks draw whether they audit, and how far owners are from their auditors.
/// 3. An owner sends its auditor the columns that it had of all vectors. Only then does the auditor
///    get the seals and their keys from the other ranks, so the owner cannot make up columns that
///    fit them.
/// 4. The auditor measures and combines the columns, and compares with what the owner had sent.
///    They also audit if a witness doubts a result: see Witnesses.
/// 5. If it finds a fault, all ranks audit that owner, and each judges by itself. So an owner that
///    is at fault is named alone, and a false alarm names its author with the owner.
class Audits {
 public:
  /// The exchange's own operations on the columns of a BucketState.
  struct Work {
    std::function<void(const BucketState& columns, Squares squares, double* sums)> measure;
    std::function<void(const BucketState& columns, void* out)> combine;
    /// As Reduction::exchange().
    std::function<void(const ContentTag&, std::span<const Outgoing>, std::span<const Incoming>,
                       bool shared)>
        exchange;
    /// As Comparison::run().
    std::function<void()> compare;
    /// As Comparison::run_and_draw().
    std::function<Beacon::Numbers()> compare_and_draw;
    /// Whether that has brought some rank another result; all ranks say the same.
    std::function<bool()> repaired;
    /// [ranks] of the vectors in the result; empty: it has failed.
    std::function<std::vector<double>()> weights;
  };

  Audits(Subgroup& among, const Call& call, const Plan& plan, Device& device,
         const MessageReader& reader);

  /// The vectors of every add must then be kept until run().
  bool on() const { return !keys_.empty(); }
  /// Seals the caller's vector, before the result is written over it. `add` must stay until run().
  void seal(const BucketState& add);
  /// As Witnesses::send_own() and project(), if the result is a weighted sum.
  void send_own(const BucketState& add, std::vector<Outgoing>& out, std::vector<Incoming>& in) {
    if (witnesses_) witnesses_->send_own(add, out, in);
  }
  void project(const BucketState& add) {
    if (witnesses_) witnesses_->project(add);
  }
  /// From here on the ranks gather these sums, of so many bytes.
  void begin_sums(Squares squares, std::size_t bytes);
  /// Those in an add [ranks], as the owners have sent them.
  void hold_sums(const BucketState& add, const void* sums);
  /// Compares what the ranks got, and audits if they draw that. The last thing in an exchange.
  /// @throws ProtocolError       the owner is at fault
  /// @throws ContradictionError  two ranks contradict each other
  /// @throws PeerError
  void run(const Work& work);

 private:
  using Digest = integrity::Digest;

  struct Sealed {
    const BucketState* add;
    std::vector<Digest> own;  // [ranks] by the owner of the columns
  };
  struct HeldSums {
    Squares squares;
    std::size_t bytes;
    std::vector<Digest> of;  // [adds, ranks]
  };
  struct Fault {
    std::vector<int> suspects;  ///< in the subgroup: the owner, and then whom it contradicts
    std::string text;
    bool confirmed = true;  ///< by this rank
  };
  /// A rank, or kNobody, for each rank.
  using Words = std::vector<std::int32_t>;
  static constexpr std::int32_t kNobody = -1;

  /// For messages: its number in the communicator.
  int number(int rank) const { return among_.rank_of(rank); }
  std::optional<Fault> judge(const Words& owners, const Words& accused, const Work& work);
  std::optional<Words> draw_owners(const Work& work);
  const Words& gather(std::int32_t word, const Work& work);
  std::optional<Fault> audit(const Words& owners, const Work& work);
  void pull_columns(const Words& owners, const Work& work);
  void pull_seals(const Words& owners, const Work& work);
  std::optional<Fault> check_columns(int owner) const;
  std::optional<Fault> check_sums(int owner, const Work& work) const;
  std::optional<Fault> check_result(int owner, const Work& work) const;

  Subgroup& among_;
  const Call& call_;
  Device& device_;
  const MessageReader& reader_;
  std::optional<Witnesses> witnesses_;
  std::vector<std::uint64_t> keys_;  // [ranks] for the columns of each owner; none: another level
  std::optional<integrity::Digester> digest_;  // of what stays here
  std::vector<Sealed> adds_;
  std::vector<HeldSums> sums_;
  // Members, as messages may still arrive in them after a failure.
  Words words_;
  std::deque<BucketState> columns_;  // of each add, those of the owner that this rank audits
  // A key, and the digest of the columns in each add.
  std::vector<std::vector<std::uint64_t>> seals_in_;   // [ranks] by who sealed
  std::vector<std::vector<std::uint64_t>> seals_out_;  // [ranks] by the owner of the columns
};

}  // namespace byzccl::collective
