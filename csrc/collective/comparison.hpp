// SPDX-License-Identifier: MIT
// At the end of an exchange the ranks compare what they have, and repair what differs.

#pragma once

#include <byzccl/report.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "csrc/collective/beacon.hpp"
#include "csrc/collective/checks.hpp"
#include "csrc/collective/message_reader.hpp"
#include "csrc/collective/repairs.hpp"
#include "csrc/collective/splits.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/sha256.hpp"

namespace byzccl::collective {

/// Of one exchange, from the level `Integrity::kChecked` on. At another level nothing here does
/// anything.
///
/// 1. A rank that has the whole result tells all others its commitment to random numbers (Beacon).
///    All commitments together are the seed of a Digester. Nobody knows it before all honest ranks
///    have their result, so nobody can give them different ones with the same digest.
/// 2. Every rank tells every other the digests of what it has, by that seed, and of what it was
///    told (Checks::told()), by the ranks that hold other parts of its vector as well: so all
///    decide alike. If all have the same, that was it.
/// 3. If a result differs, the ranks that have another one get it again: see Repairs. Then all
///    compare again, by a new seed. So it does no harm if a liar sends it.
class Comparison {
 public:
  static constexpr int kRepairs = 3;  ///< in a row, before the ranks give up

  /// @param parts   the ranks that hold the parts of this rank's vector
  /// @param totals  has heard the sums that they told each other
  Comparison(Subgroup& among, Checks& checks, const Subgroup& parts, const Checks& totals,
             const MessageReader& reader)
      : among_(among),
        checks_(checks),
        parts_(parts),
        totals_(totals),
        reader_(reader),
        beacon_(among) {}

  /// A part of the result that all ranks should have alike. It must stay until run().
  /// @param owner  who has combined it for all. In a ring there is nobody, and it is 0
  void add(int owner, void* part, std::size_t bytes, DType dtype);
  /// A second run() compares what was told and added since the first.
  /// @throws ContradictionError  ranks do not have the same
  /// @throws ProtocolError       one rank alone has something else than all others
  /// @throws PeerError
  void run() { run(false); }
  /// Also draws the random numbers, after run(). @throws as that and Beacon::reveal()
  Beacon::Numbers run_and_draw();
  /// The shards that some ranks had to get again, with those ranks.
  const std::vector<Healed>& healed() const { return healed_; }

 private:
  struct Part {
    void* data;
    std::size_t bytes;
    DType dtype;
  };

  /// @return as Checks::verify()
  std::vector<int> exchange(const ContentTag& tag, const Gathering& messages, bool shared,
                            const std::function<bool()>& objects = nullptr);
  void run(bool draws);
  void take_digests(bool draws);
  /// Of the parts whose sums are compared.
  int totals() const { return parts_.size() > 1 ? parts_.size() : 0; }
  // Columns of the table.
  std::size_t first_hash() const;
  std::size_t first_result() const;
  std::size_t row_bytes() const;
  bool differ() const;
  Held held(std::size_t column, int sender, std::string name) const;
  std::vector<Held> told() const;
  std::vector<Held> vectors() const;
  std::vector<Held> totals_told() const;
  std::optional<Split> split_before_results() const;
  std::vector<Held> results() const;
  std::string describe(int owner) const;
  std::optional<Split> split_of(const std::vector<Held>& all) const;
  bool know_the_same();
  bool repair(const std::vector<Held>& results);
  void note(int owner, int rank);
  void warn(int owner, int from) const;
  void add_helpers(Split& split, const std::vector<int>& satisfied) const;
  [[noreturn]] void fail(const Split& split) const;

  Subgroup& among_;
  Checks& checks_;
  const Subgroup& parts_;
  const Checks& totals_;
  const MessageReader& reader_;
  std::vector<std::vector<Part>> results_;  // by owner; in a ring there is one
  Beacon beacon_;
  Repairs repairs_;
  std::vector<Healed> healed_;
  // Members, as messages may still arrive in them after a failure.
  // [ranks, ranks + totals() + hashes + results] by who says so
  std::vector<integrity::Digest> table_;
  std::vector<integrity::Sha256> tables_;  // [ranks] of the table that each of them got
};

}  // namespace byzccl::collective
