// SPDX-License-Identifier: MIT
// With audits, a healthy step of DDP takes six rounds, in each of which every host sends a small
// message to every other and waits for theirs. rounds_test and nccl_rounds_test count them. The
// rows without a number move between the devices, if there are any.
//
//   1, 2  the header and its echo
//         the shards of all buckets, followed by one checksum for each link
//         the owner's distances, its record of the histories, and its status
//   3     the receipt of both, a hash of each rank's broadcasts, and the witness's seed
//         the results; in a reduce-scatter, followed by their checksum
//   4     the commitment, and the projections for the witness
//   5     the checksums of the result, and the witness's doubt
//   6     the receipt, whether the rank has seen a difference or a doubt, and its revealed numbers
//
// An audit adds eleven rounds, and each further set of sums one. Until the ranks can agree on all
// buckets at once, each bucket takes four.
//
// With parts or voters, each group of counterparts compares, repairs and audits on its own.

#include "csrc/collective/checks/comparison.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <exception>
#include <optional>
#include <set>
#include <string>

#include "csrc/base/rank_lists.hpp"
#include "csrc/collective/agreement/echoes.hpp"
#include "csrc/faults/ranks.hpp"

namespace byzccl::collective {

using integrity::Digest;

namespace {

std::vector<Digest> column_of(const std::vector<Digest>& table, int rows, std::size_t column) {
  std::vector<Digest> by_rank;
  for (std::size_t i = column; i < table.size(); i += table.size() / rows)
    by_rank.push_back(table[i]);
  return by_rank;
}

}  // namespace

void Comparison::add(int owner, void* part, std::size_t bytes, DType dtype) {
  if (!checks_.on()) return;
  has_owners_ = owner != Held::kNobody;
  const auto index = static_cast<std::size_t>(has_owners_ ? owner : 0);
  if (results_.size() <= index) results_.resize(index + 1);
  results_[index].push_back({part, bytes, dtype});
}

void Comparison::run(bool draws, const Witnesses* witnesses) {
  if (!checks_.on() || group_.size() == 1) return;
  for (int tries = 1;; ++tries) {
    commitments_.clear();
    if (draws || !results_.empty()) exchange_commitments(tries == 1 ? witnesses : nullptr);
    gather_table(draws);
    if (!differ()) break;
    std::vector<int> satisfied;
    for (int rank = 0; rank < group_.size(); ++rank) {
      if (answers_[rank].sees_difference == 0) satisfied.push_back(rank);
    }
    const std::vector<Held> results = this->results();
    std::optional<Split> split = split_before_results();
    // A rank may wait for another round only if it knows that all others continue too. A split
    // before the results gets one retry: commitments have no digest, so a link may have corrupted
    // one, and the next round uses new ones.
    if (satisfied.empty() && tries <= kRepairs && tables_agree() &&
        (split ? tries == 1 : repair(results))) {
      continue;
    }
    if (!split) {
      split = split_of(results);
      if (!has_owners_) add_helpers(*split, satisfied);
    }
    fail(*split);
  }
  results_.clear();
  repairs_ = {};
}

Comparison::Draw Comparison::run_and_draw(const Witnesses* witnesses) {
  run(true, witnesses);
  check_doubts();
  return {beacon_.draw(commitments_, secrets_), !doubters_.empty()};
}

/// A rank may wait for the witnesses' audit only if all others have seen a doubt too.
void Comparison::check_doubts() const {
  if (doubters_.empty()) return;
  const int doubter = doubters_.front();
  if (answers_[doubter].sees_doubt == 0) {
    throw ProtocolError(group_.rank_of(doubter), "it denies its own doubt");
  }
  Held doubt{concat("the doubt of rank ", group_.job_rank_of(doubter)), doubter, {}};
  for (const Answer& answer : answers_) doubt.by_rank.push_back({{answer.sees_doubt != 0, 0}});
  if (const std::optional<Split> split = split_of({doubt})) fail(*split);
}

void Comparison::compare_broadcasts(const std::vector<Digest>& table) const {
  if (const std::optional<Split> split = split_of(broadcasts_in(table))) fail(*split);
}

/// These messages need no checksum. A corrupted commitment causes another comparison, and a
/// corrupted projection an audit.
void Comparison::exchange_commitments(const Witnesses* witnesses) {
  const auto n = static_cast<std::size_t>(group_.size());
  reader_.await_vectors();  // A rank may commit only once it has its result.
  const Witnesses::Table told =
      witnesses != nullptr ? witnesses->projections() : Witnesses::Table(n);
  Packet commitment;
  pack(commitment, beacon_.commit());
  commitments_out_.assign(n, commitment);
  for (std::size_t rank = 0; rank < n; ++rank) pack_all(commitments_out_[rank], told[rank]);
  commitments_in_ = commitments_out_;
  Transfers messages;
  for (const auto [to, from] : group_.peers()) {
    messages.receive(from, commitments_in_[from].data(), commitments_in_[from].size());
    messages.send(to, commitments_out_[to].data(), commitments_out_[to].size());
  }
  group_.exchange_uncut(Channel::kDigests, messages);
  Witnesses::Table received(n);
  for (std::size_t rank = 0; rank < n; ++rank) {
    Unpacker message(commitments_in_[rank]);
    message.append_to(commitments_, 1);
    message.append_to(received[rank], told[rank].size());
  }
  if (witnesses != nullptr) doubts_ = witnesses->doubts(received);
}

void Comparison::gather_table(bool draws) {
  Packet row = own_row();
  if (draws) pack(row, std::uint64_t{doubts_});
  Packet answer;
  const auto take_rows = [&](const auto& rows) {
    table_.clear();
    doubters_.clear();
    for (int rank = 0; rank < group_.size(); ++rank) {
      Unpacker theirs(rows[rank]);
      theirs.append_to(table_, row_size());
      if (draws && theirs.next<std::uint64_t>() != 0) doubters_.push_back(rank);
    }
    pack(answer, Answer{differ(), !doubters_.empty()});
    if (draws) pack(answer, beacon_.secret());
  };
  const std::vector<Packet> answers =
      gather_.run({.own_row = [&] { return row; },
                   .take_rows = take_rows,
                   .answer_bytes = sizeof(Answer) + (draws ? sizeof(Beacon::Numbers) : 0),
                   .answer_to = [&](int) { return answer; }});
  answers_.clear();
  secrets_.clear();
  for (const Packet& packet : answers) {
    Unpacker theirs(packet);
    theirs.append_to(answers_, 1);
    if (draws) theirs.append_to(secrets_, 1);
  }
}

std::size_t Comparison::first_hash() const {
  return static_cast<std::size_t>(group_.size()) + totals();
}

std::size_t Comparison::first_result() const { return first_hash() + checks_.hashes().size(); }

std::size_t Comparison::row_size() const { return first_result() + results_.size(); }

Packet Comparison::own_row() const {
  std::vector<Digest> row = checks_.broadcasts();
  if (totals() > 0) row.insert(row.end(), totals_.broadcasts().begin(), totals_.broadcasts().end());
  row.insert(row.end(), checks_.hashes().begin(), checks_.hashes().end());
  if (!commitments_.empty()) {
    const std::span commitments(commitments_);
    for (std::size_t rank = 0; rank < commitments.size(); ++rank) {
      row[rank] = Checks::extend(row[rank], std::as_bytes(commitments.subspan(rank, 1)));
    }
    const integrity::Sha256 seed = integrity::sha256(std::as_bytes(commitments));
    const integrity::Digester digest(std::uint64_t{seed[0]} << 32 | seed[1]);
    std::vector<MessageReader::Message> all;
    for (const std::vector<Part>& parts : results_) {
      for (const Part& part : parts) all.push_back({digest, 0, part.data, part.bytes});
    }
    const std::vector<Digest> digests = reader_.digests(all);
    const Digest* of_parts = digests.data();
    for (const std::vector<Part>& parts : results_) {
      row.push_back(digest(0, of_parts, parts.size() * sizeof(Digest)));
      of_parts += parts.size();
    }
  }
  Packet packet;
  pack_all(packet, row);
  return packet;
}

bool Comparison::differ() const {
  const std::size_t row = row_size();
  for (std::size_t i = row; i < table_.size(); ++i) {
    if (table_[i] != table_[i - row]) return true;
  }
  return false;
}

/// Returns one column of the table.
Held Comparison::held(std::size_t column, int sender, std::string name) const {
  return {std::move(name), sender, column_of(table_, group_.size(), column)};
}

/// @param table  a row of each rank, which begins with its Checks::broadcasts()
std::vector<Held> Comparison::broadcasts_in(const std::vector<Digest>& table) const {
  std::vector<Held> broadcasts;
  broadcasts.reserve(static_cast<std::size_t>(group_.size()));
  for (int rank = 0; rank < group_.size(); ++rank) {
    broadcasts.push_back({concat("what rank ", group_.job_rank_of(rank), " tells all others"), rank,
                          column_of(table, group_.size(), rank)});
  }
  return broadcasts;
}

/// For each part, returns the sum that each rank received from the holder of that part of its
/// vector. A rank computes the sum of its own part itself; in a ring it uses data that its left
/// neighbour relayed.
std::vector<Held> Comparison::totals_received() const {
  const bool ring = group_.path().algorithm == Algorithm::kRing;
  const int n = group_.size();
  std::vector<Held> columns;
  for (int part = 0; part < totals(); ++part) {
    Held& total = columns.emplace_back(held(static_cast<std::size_t>(n) + part, Held::kNobody,
                                            concat("the sum over part ", part)));
    const int distance = part - parts_.rank();
    for (int rank = 0; rank < n; ++rank) {
      const int from = ring && distance == 0 ? (rank + n - 1) % n : rank;
      total.sent_by.push_back(group_.rank_of(from) + distance);
    }
  }
  return columns;
}

/// An honest rank that was deceived computes different sums from then on, so causes are examined
/// before their effects: a rule with several rounds computes the sum over a rank's own part from
/// the sums that the other parts sent in the previous round.
std::optional<Split> Comparison::split_before_results() const {
  const std::vector<Held> broadcasts = broadcasts_in(table_);
  std::vector<Held> vectors;
  for (int rank = 0; rank < std::ssize(checks_.hashes()); ++rank) {
    const int number = group_.job_rank_of(rank);
    vectors.push_back(held(first_hash() + rank, rank, concat("the vector of rank ", number)));
  }
  std::vector<Held> of_other_parts = totals_received();
  if (totals() > 0) of_other_parts.erase(of_other_parts.begin() + parts_.rank());
  for (const std::vector<Held>& held : {broadcasts, vectors, of_other_parts, totals_received()}) {
    if (std::optional<Split> split = split_of(held)) return split;
  }
  return std::nullopt;
}

std::vector<Held> Comparison::results() const {
  std::vector<Held> results;
  for (std::size_t i = 0; i < results_.size(); ++i) {
    const int owner = has_owners_ ? static_cast<int>(i) : Held::kNobody;
    results.push_back(held(first_result() + i, owner, describe(owner)));
  }
  return results;
}

std::string Comparison::describe(int owner) const {
  if (owner == Held::kNobody) return "the result";
  return concat("shard ", group_.rank_of(owner), ", which rank ", group_.job_rank_of(owner),
                " combines,");
}

std::optional<Split> Comparison::split_of(const std::vector<Held>& all) const {
  return find_split(
      all, group_.f(), [this](int rank) { return group_.rank_of(rank); }, group_.path().job_ranks);
}

/// Returns whether all ranks have the same table. Only then do they plan the same repairs.
bool Comparison::tables_agree() {
  tables_.resize(static_cast<std::size_t>(group_.size()));
  integrity::Sha256& own = tables_[static_cast<std::size_t>(group_.rank())];
  own = integrity::sha256(std::as_bytes(std::span(table_)));
  checks_.deliver(checks_.reserve(1), {Content::kHeld},
                  group_.gathering(tables_.data(), sizeof own));
  return std::all_of(tables_.begin(), tables_.end(),
                     [&](const auto& table) { return table == own; });
}

/// Runs one round of repairs. Returns false if no repair is possible.
bool Comparison::repair(const std::vector<Held>& results) {
  const std::optional<std::vector<Repair>> repairs = repairs_.next(results);
  if (!repairs) return false;
  const int me = group_.rank();
  for (const Repair& repair : *repairs) {
    const int owner = results[static_cast<std::size_t>(repair.of)].sender;
    note(owner, repair.to);
    if (repair.to == me) warn(owner, repair.from);
  }
  // All ranks added the same parts in the same order, and go through those that need a repair.
  for (std::size_t of = 0; of < results_.size(); ++of) {
    const auto is_of = [&](const Repair& repair) { return repair.of == static_cast<int>(of); };
    if (std::none_of(repairs->begin(), repairs->end(), is_of)) continue;
    for (const Part& part : results_[of]) {
      Transfers messages;
      for (const Repair& repair : *repairs) {
        if (!is_of(repair)) continue;
        if (repair.to == me) messages.receive(repair.from, part.data, part.bytes);
        if (repair.from == me) messages.send(repair.to, part.data, part.bytes);
      }
      checks_.deliver(checks_.reserve(1), {Content::kCombined, part.dtype}, messages);
    }
  }
  return true;
}

void Comparison::note(int owner, int rank) {
  if (owner != Held::kNobody) owner = group_.rank_of(owner);
  rank = group_.rank_of(rank);
  const auto known = std::find_if(healed_.begin(), healed_.end(),
                                  [&](const Healed& healed) { return healed.owner == owner; });
  Healed& healed = known == healed_.end() ? healed_.emplace_back(Healed{owner, {}}) : *known;
  if (!contains(healed.ranks, rank)) healed.ranks.push_back(rank);
  std::sort(healed.ranks.begin(), healed.ranks.end());
}

void Comparison::warn(int owner, int from) const {
  std::vector<int> ranks{group_.job_rank()};
  if (owner != Held::kNobody) ranks.push_back(group_.job_rank_of(owner));
  group_.path().warn({"result-resent",
                      concat(describe(owner), " was not the same on rank ", group_.job_rank(),
                             " as on others; rank ", group_.job_rank_of(from), " sends it again"),
                      std::move(ranks)});
}

/// Without owners, ranks whose result differs from the majority's may have been denied the correct
/// one by ranks that reported no difference or whose resend did not help. Those ranks become
/// suspects too, unless they are a majority of the remaining ranks.
void Comparison::add_helpers(Split& split, const std::vector<int>& satisfied) const {
  std::set<int> helpers;
  for (const int rank : satisfied) helpers.insert(group_.rank_of(rank));
  for (int to = 0; to < group_.size(); ++to) {
    if (!contains(split.suspects, group_.rank_of(to))) continue;
    for (const int from : repairs_.helpers_of(to)) helpers.insert(group_.rank_of(from));
  }
  for (const int suspect : split.suspects) helpers.erase(suspect);
  const auto others = group_.size() - std::ssize(split.suspects);
  if (helpers.empty() || 2 * std::ssize(helpers) > others) return;
  split.text += concat(
      ", but ", list_ranks(group_.path().job_ranks.of_each({helpers.begin(), helpers.end()})),
      " may have kept it from the right one");
  split.suspects.insert(split.suspects.end(), helpers.begin(), helpers.end());
  std::sort(split.suspects.begin(), split.suspects.end());
}

void Comparison::fail(const Split& split) const {
  if (split.suspects.size() > 1) throw ContradictionError(split.suspects, split.text);
  if (split.suspects.front() != group_.rank_of(group_.rank())) {
    throw ProtocolError(split.suspects.front(), split.text);
  }
  throw TransportError(split.text, split.suspects);
}

}  // namespace byzccl::collective
