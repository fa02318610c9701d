// SPDX-License-Identifier: MIT
// At the end of an exchange the ranks compare their results and repair differences.

#pragma once

#include <byzccl/report.hpp>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "csrc/collective/checks/beacon.hpp"
#include "csrc/collective/checks/checks.hpp"
#include "csrc/collective/checks/message_reader.hpp"
#include "csrc/collective/checks/repairs.hpp"
#include "csrc/collective/checks/sealed_gather.hpp"
#include "csrc/collective/checks/splits.hpp"
#include "csrc/collective/checks/witnesses.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/sha256.hpp"

namespace byzccl::collective {

/// The comparison of one exchange. With `Integrity::kNone` this class does nothing.
///
/// 1. Once a rank has the whole result, it broadcasts its commitment to random numbers (Beacon).
///    All commitments together seed a Digester. No rank knows the seed before all honest ranks have
///    their result, so no rank can give them different results with the same digest.
/// 2. Every rank broadcasts the digests of its result under that seed, and of the broadcasts that
///    it received (Checks::broadcasts()), including those from the ranks that hold other parts of
///    its vector. So all ranks decide alike.
/// 3. Its receipts say whether it sees a difference. If it does not, the comparison is done.
/// 4. If a result differs, it is resent to the ranks that deviate: see Repairs. Then all ranks
///    compare again under a new seed, so a resend from a malicious rank does no harm.
///
/// Under audits, the witnesses' projections travel in 1, their doubts in 2, and the revealed
/// numbers in 3. A rank has all rows by then, so the numbers cannot influence doubts or
/// differences.
class Comparison {
 public:
  static constexpr int kRepairs = 3;  ///< rounds of repairs before the ranks give up

  /// @param parts   the ranks that hold the parts of this rank's vector
  /// @param totals  the checks that record the sums which those ranks send each other
  Comparison(Subgroup& group, Checks& checks, SealedGather& gather, const Subgroup& parts,
             const Checks& totals, const MessageReader& reader)
      : group_(group),
        checks_(checks),
        gather_(gather),
        parts_(parts),
        totals_(totals),
        reader_(reader),
        beacon_(group) {}

  /// Adds a part of the result that should be identical on all ranks. It must live until run().
  /// @param owner  the rank that combined it for all, or Held::kNobody for every part
  void add(int owner, void* part, std::size_t bytes, DType dtype);
  /// Compares and repairs. A later call also covers what was broadcast and added in between.
  /// @throws ContradictionError  if the ranks hold different data
  /// @throws ProtocolError       if a single rank differs from all others, or a sender from more
  /// than f
  /// @throws PeerError
  void run() { run(false, nullptr); }
  struct Draw {
    Beacon::Numbers numbers;
    bool is_doubted;  ///< whether any witness doubts its owner
  };
  /// Like run(), and also draws random numbers and hears the witnesses, which may be null.
  /// @throws as run() and Beacon::draw()
  Draw run_and_draw(const Witnesses* witnesses);
  /// Compares [ranks, ranks] the Checks::broadcasts() of each rank, without a message.
  /// @throws as run()
  void compare_broadcasts(const std::vector<integrity::Digest>& table) const;
  /// The shards that had to be resent, each with the ranks that needed it.
  const std::vector<Healed>& healed() const { return healed_; }

 private:
  struct Part {
    void* data;
    std::size_t bytes;
    DType dtype;
  };

  /// What a rank has seen in the table.
  struct Answer {
    std::uint32_t sees_difference = 0;
    std::uint32_t sees_doubt = 0;
  };

  void run(bool draws, const Witnesses* witnesses);
  void exchange_commitments(const Witnesses* witnesses);
  Packet own_row() const;
  void gather_table(bool draws);
  void check_doubts() const;
  /// The number of parts whose sums are compared.
  int totals() const { return parts_.size() > 1 ? parts_.size() : 0; }
  // The layout of a row of the table.
  std::size_t first_hash() const;
  std::size_t first_result() const;
  std::size_t row_size() const;
  bool differ() const;
  Held held(std::size_t column, int sender, std::string name) const;
  std::vector<Held> broadcasts_in(const std::vector<integrity::Digest>& table) const;
  std::vector<Held> totals_received() const;
  std::optional<Split> split_before_results() const;
  std::vector<Held> results() const;
  std::string describe(int owner) const;
  std::optional<Split> split_of(const std::vector<Held>& all) const;
  bool tables_agree();
  bool repair(const std::vector<Held>& results);
  void note(int owner, int rank);
  void warn(int owner, int from) const;
  void add_helpers(Split& split, const std::vector<int>& satisfied) const;
  [[noreturn]] void fail(const Split& split) const;

  Subgroup& group_;
  Checks& checks_;
  SealedGather& gather_;
  const Subgroup& parts_;
  const Checks& totals_;
  const MessageReader& reader_;
  std::vector<std::vector<Part>> results_;  // indexed by owner, or a single entry
  bool has_owners_ = true;
  Beacon beacon_;
  Repairs repairs_;
  std::vector<Healed> healed_;
  bool doubts_ = false;  // whether this rank does, as a witness
  // The table is [ranks, ranks + totals() + hashes + results], with one row from each rank.
  std::vector<integrity::Digest> table_;
  std::vector<int> doubters_;
  // These are [ranks], or empty if the comparison has none.
  std::vector<integrity::Sha256> commitments_;
  std::vector<Answer> answers_;
  std::vector<Beacon::Numbers> secrets_;
  // These buffers are members because messages may still arrive in them after a failure.
  std::vector<Packet> commitments_out_;
  std::vector<Packet> commitments_in_;
  std::vector<integrity::Sha256> tables_;  // [ranks] the hash of each rank's table
};

}  // namespace byzccl::collective
