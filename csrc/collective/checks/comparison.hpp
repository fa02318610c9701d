// SPDX-License-Identifier: MIT
// At the end of an exchange the ranks compare their results and repair differences.

#pragma once

#include <byzccl/report.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "csrc/collective/checks/beacon.hpp"
#include "csrc/collective/checks/checks.hpp"
#include "csrc/collective/checks/message_reader.hpp"
#include "csrc/collective/checks/repairs.hpp"
#include "csrc/collective/checks/splits.hpp"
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
///    its vector. So all ranks decide alike. If all digests agree, the comparison is done.
/// 3. If a result differs, it is resent to the ranks that deviate: see Repairs. Then all ranks
///    compare again under a new seed, so a resend from a malicious rank does no harm.
class Comparison {
 public:
  static constexpr int kRepairs = 3;  ///< rounds of repairs before the ranks give up

  /// @param parts   the ranks that hold the parts of this rank's vector
  /// @param totals  the checks that record the sums which those ranks send each other
  Comparison(Subgroup& group, Checks& checks, const Subgroup& parts, const Checks& totals,
             const MessageReader& reader)
      : group_(group),
        checks_(checks),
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
  void run() { run(false); }
  /// Like run(), and then draws random numbers. @throws as run() and Beacon::reveal()
  Beacon::Numbers run_and_draw();
  /// The shards that had to be resent, each with the ranks that needed it.
  const std::vector<Healed>& healed() const { return healed_; }

 private:
  struct Part {
    void* data;
    std::size_t bytes;
    DType dtype;
  };

  /// @return as Checks::verify()
  std::vector<int> exchange(const ContentTag& tag, const Transfers& messages,
                            const std::function<bool()>& objects = nullptr);
  void run(bool draws);
  void take_digests(bool draws);
  /// The number of parts whose sums are compared.
  int totals() const { return parts_.size() > 1 ? parts_.size() : 0; }
  // The layout of a row of the table.
  std::size_t first_hash() const;
  std::size_t first_result() const;
  std::size_t row_bytes() const;
  bool differ() const;
  Held held(std::size_t column, int sender, std::string name) const;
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
  const Subgroup& parts_;
  const Checks& totals_;
  const MessageReader& reader_;
  std::vector<std::vector<Part>> results_;  // indexed by owner, or a single entry
  bool has_owners_ = true;
  Beacon beacon_;
  Repairs repairs_;
  std::vector<Healed> healed_;
  // These buffers are members because messages may still arrive in them after a failure.
  // The table is [ranks, ranks + totals() + hashes + results], with one row from each rank.
  std::vector<integrity::Digest> table_;
  std::vector<integrity::Sha256> tables_;  // [ranks] the hash of each rank's table
};

}  // namespace byzccl::collective
