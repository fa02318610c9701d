// SPDX-License-Identifier: MIT
// One draw covers all shards, and an audit moves about half of the bytes of the call. If a drawn
// audit and one of the witnesses fall into the same call, the witnesses fetch the columns
// beforehand and keep their checksums, because the first audit reveals the keys.

#include "csrc/collective/checks/audits.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <memory>
#include <set>
#include <utility>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {

Audits::Audits(Reduction& reduction)
    : reduction_(reduction),
      group_(reduction.tools_.vectors),
      device_(reduction.tools_.device),
      reader_(reduction.reader_),
      seals_(reader_) {
  if (group_.path().integrity != Integrity::kAudited || group_.size() == 1) return;
  Scheduler& scheduler = Scheduler::current();
  for (int owner = 0; owner < group_.size(); ++owner) keys_.emplace_back(scheduler.draw_secret());
  digest_.emplace(scheduler.draw_secret());
  const Plan& plan = reduction.plan_;
  const bool adds_up = plan.combiner == Combiner::kWeightedSum && !plan.needs_previous;
  if (adds_up && reduction.call_.operation == Operation::kAllReduce)
    witnesses_.emplace(group_, reader_, plan.step);
}

void Audits::record(const BucketState& add) {
  if (!on()) return;
  device_.copy(add.place(group_.rank(), add.held.begin), add.own(add.held.begin),
               add.bytes(add.held.size()));
  std::vector<MessageReader::Message> columns;
  for (int owner = 0; owner < group_.size(); ++owner) {
    // No auditor asks an owner for the seal of its own columns.
    const Range theirs = owner == group_.rank() ? Range{} : shard(add.grid, owner);
    columns.push_back({keys_[owner], static_cast<std::uint64_t>(add.index), add.own(theirs.begin),
                       add.bytes(theirs.size())});
  }
  seals_.add(columns);
  adds_.push_back(&add);
}

void Audits::before_result(const BucketState& add) {
  if (!witnesses_) return;
  if (add.index == 0) witnesses_->begin(weights());
  witnesses_->project(add);
}

void Audits::record_result(const BucketState& add) {
  if (witnesses_) witnesses_->project_result(add);
}

void Audits::hold_sums(Squares squares, Range buckets, std::span<const double> sums) {
  if (!on() || sums.empty()) return;
  HeldSums& held = sums_.emplace_back(HeldSums{squares, buckets, sums.size() / group_.size(), {}});
  for (std::size_t at = 0; at < sums.size(); at += held.count) {
    held.of.push_back((*digest_)(0, &sums[at], held.count * sizeof(double)));
  }
}

void Audits::run() {
  if (!on()) return reduction_.comparison_.run();
  const std::vector<Ranks> audits = draw_audits();
  if (audits.empty()) return;
  if (audits.size() == 1) return audit_and_judge(audits.front());
  // The first auditor learns the keys, and could help its owner to forge columns for the second.
  // So the second sees them beforehand, but keeps only their digests, which saves memory.
  pull_columns(audits.back());
  const std::vector<Digest> shown = digests_of_columns();
  audit_and_judge(audits.front());
  audit_and_judge(audits.back(), &shown);
}

/// @param shown  what digests_of_columns() must be, if this rank has seen the columns before
void Audits::audit_and_judge(const Ranks& owners, const std::vector<Digest>* shown) {
  const std::optional<Fault> found = audit(owners);
  std::int32_t accusation = found ? found->suspects.back() : kNobody;
  if (shown != nullptr && *shown != digests_of_columns()) accusation = owners[group_.rank()];
  const Ranks accused = gather(accusation);
  reduction_.comparison_.run();  // Ranks act alike only if they received the same accusations.
  const std::optional<Fault> fault = judge(owners, accused);
  if (!fault) return;
  std::vector<int> suspects;
  for (const int rank : fault->suspects) suspects.push_back(number(rank));
  if (suspects.size() == 1) throw ProtocolError(suspects.front(), fault->text);
  std::sort(suspects.begin(), suspects.end());
  throw ContradictionError(suspects, fault->text);
}

/// Returns the fault with the fewest suspects. Every accusation is examined, because a false one
/// could hide a true one.
/// @param accused  per auditor: the rank that the audited owner contradicts, that owner, or kNobody
std::optional<Audits::Fault> Audits::judge(const Ranks& owners, const Ranks& accused) {
  std::optional<Fault> worst;
  for (int accuser = 0; accuser < group_.size(); ++accuser) {
    const std::int32_t with = accused[accuser];
    if (with == kNobody) continue;
    const int owner = owners[accuser];
    if (with < 0 || with >= group_.size()) {
      throw ProtocolError(number(accuser), concat("it accuses rank ", group_.job_rank_of(with)));
    }
    Ranks all(owners.size(), owner);
    all[owner] = kNobody;
    std::optional<Fault> fault = audit(all);
    if (!fault) {
      fault = Fault{{owner, accuser},
                    concat("rank ", group_.job_rank_of(accuser), " finds a fault in what rank ",
                           group_.job_rank_of(owner), " combined, and others cannot confirm it"),
                    false};
      if (with != owner && with != accuser) fault->suspects.push_back(with);
    }
    if (!worst || fault->suspects.size() < worst->suspects.size()) worst = std::move(fault);
  }
  if (worst && device_.enqueues()) await_other_auditors(*worst);
  // The owner cannot confirm a fault of its own. A rank that did confirm one skips this gather and
  // fails, so its diagnosis prevails.
  if (worst && !worst->confirmed) gather(kNobody);
  return worst;
}

/// A rank that fails ends its peers' waits for their devices, so that they could not confirm the
/// fault any more. A single accuser would then be blamed too.
void Audits::await_other_auditors(const Fault& fault) {
  try {
    gather(kNobody);
  } catch (const PeerError&) {  // A rank that has passed this barrier may have failed already.
    if (!fault.confirmed) throw;
  }
}

/// Returns, for each audit of this exchange, the owner that each rank audits. A doubt must not
/// replace the drawn audit, because a witness could then keep all other auditors from its owner.
std::vector<Audits::Ranks> Audits::draw_audits() {
  const auto [drawn, is_doubted] = reduction_.comparison_.run_and_draw(witnesses());
  // The witnesses have not seen repaired data. All ranks know of the same repairs.
  const bool doubted = is_doubted || !reduction_.comparison_.healed().empty();
  const double below_one = static_cast<double>(drawn[0] >> 11) * 0x1p-53;
  const int n = group_.size();
  std::set<int> distances;
  if (below_one < group_.path().audit_rate) {
    distances.insert(1 + static_cast<int>(drawn[1] % static_cast<std::uint64_t>(n - 1)));
  }
  if (doubted) distances.insert(n - 1);  // A witness audits the owner that it checked.
  std::vector<Ranks> audits;
  for (const int distance : distances) {
    Ranks& owners = audits.emplace_back(n);
    for (int rank = 0; rank < n; ++rank) owners[rank] = (rank + distance) % n;
  }
  return audits;
}

/// Returns [ranks] the weight of each vector in the result; zeros if the rule failed closed.
std::vector<double> Audits::weights() const {
  reader_.await_vectors();
  Report report;
  reduction_.applied().describe(reduction_.call_.rule, device_, report);
  if (report.failed) report.weights.clear();
  report.weights.resize(static_cast<std::size_t>(group_.size()));
  return report.weights;
}

void Audits::exchange(const ContentTag& tag, const Transfers& transfers, bool shared) {
  const Timed timed(reduction_.tools_.phases.gather);
  reduction_.exchange(tag, transfers, shared);
}

/// All-gathers one value from each rank.
const Audits::Ranks& Audits::gather(std::int32_t value) {
  gathered_.assign(static_cast<std::size_t>(group_.size()), kNobody);
  gathered_[group_.rank()] = value;
  exchange({Content::kHeld}, group_.gathering(gathered_.data(), sizeof value), true);
  return gathered_;
}

/// Rank r audits `owners[r]`. All ranks must call this with the same `owners`.
std::optional<Audits::Fault> Audits::audit(const Ranks& owners) {
  pull_columns(owners);
  gather(kNobody);  // Barrier: keys are sent only after all auditors have their columns.
  pull_seals(owners);
  const int owner = owners[group_.rank()];
  if (owner == kNobody) return std::nullopt;
  if (std::optional<Fault> fault = check_columns(owner)) return fault;
  if (std::optional<Fault> fault = check_sums(owner)) return fault;
  return check_result(owner);
}

void Audits::pull_columns(const Ranks& owners) {
  const int rank = group_.rank();
  const int owner = owners[rank];
  columns_.clear();
  for (const BucketState* const recorded : adds_) {
    const BucketState& add = *recorded;
    Transfers transfers;
    if (owner != kNobody) {
      BucketState& theirs = columns_.emplace_back(add.index, add.bucket, group_.size());
      theirs.hold(shard(add.grid, owner), group_, device_, OwnColumns::kHeld);
      for (int of = 0; of < group_.size(); ++of) {
        transfers.receive(owner, theirs.place(of, theirs.held.begin),
                          theirs.bytes(theirs.held.size()));
      }
    }
    for (int offset = 1; offset < group_.size(); ++offset) {
      const int auditor = group_.peer(offset);
      if (owners[auditor] != rank) continue;
      for (int of = 0; of < group_.size(); ++of) {
        transfers.send(auditor, add.rows[of], add.bytes(add.held.size()));
      }
    }
    exchange({Content::kRelayed, add.bucket.dtype}, transfers, false);
  }
}

std::vector<integrity::Digest> Audits::digests_of_columns() const {
  std::vector<MessageReader::Message> rows;
  for (const BucketState& columns : columns_) {
    for (int of = 0; of < group_.size(); ++of) {
      rows.push_back({*digest_, 0, columns.rows[of], columns.bytes(columns.held.size())});
    }
  }
  return reader_.digests(rows);
}

void Audits::pull_seals(const Ranks& owners) {
  const int n = group_.size();
  const int rank = group_.rank();
  const std::size_t bytes = (1 + 2 * adds_.size()) * sizeof(std::uint64_t);
  seals_out_.assign(static_cast<std::size_t>(n), {});
  for (int owner = 0; owner < n; ++owner) seals_out_[owner].push_back(keys_[owner].seed());
  const std::vector<Digest> seals = seals_.read();
  for (std::size_t i = 0; i < seals.size(); ++i) {
    for (const std::uint64_t lane : seals[i].lanes) seals_out_[i % n].push_back(lane);
  }
  seals_in_.assign(static_cast<std::size_t>(n), std::vector<std::uint64_t>(1 + 2 * adds_.size()));
  Transfers transfers;
  for (const auto [to, from] : group_.peers()) {
    if (owners[rank] != kNobody && owners[rank] != from) {
      transfers.receive(from, seals_in_[from].data(), bytes);
    }
    if (owners[to] != kNobody && owners[to] != rank) {
      transfers.send(to, seals_out_[owners[to]].data(), bytes);
    }
  }
  exchange({Content::kHeld}, transfers, false);
  if (owners[rank] != kNobody) seals_in_[rank] = seals_out_[owners[rank]];
}

/// Checks that the columns which the owner holds of every other rank match that rank's seal.
std::optional<Audits::Fault> Audits::check_columns(int owner) const {
  for (int of = 0; of < group_.size(); ++of) {
    if (of == owner) continue;
    const std::vector<std::uint64_t>& seal = seals_in_[of];
    const integrity::Digester digest(seal.front());
    std::vector<MessageReader::Message> had;
    had.reserve(columns_.size());
    for (const BucketState& columns : columns_) {
      had.push_back({digest, static_cast<std::uint64_t>(columns.index), columns.rows[of],
                     columns.bytes(columns.held.size())});
    }
    const std::vector<Digest> digests = reader_.digests(had);
    for (std::size_t add = 0; add < digests.size(); ++add) {
      const Digest sealed{{seal[1 + 2 * add], seal[2 + 2 * add]}};
      if (digests[add] == sealed) continue;
      return Fault{{owner, of},
                   concat("rank ", group_.job_rank_of(owner), " combined other columns of rank ",
                          group_.job_rank_of(of), " than rank ", group_.job_rank_of(of),
                          " says that it sent")};
    }
  }
  return std::nullopt;
}

std::optional<Audits::Fault> Audits::check_sums(int owner) const {
  for (const HeldSums& held : sums_) {
    const std::size_t bytes = held.count * sizeof(double);
    const std::shared_ptr<void> memory = device_.allocate(2 * bytes);
    auto* const total = static_cast<double*>(memory.get());
    for (std::int64_t add = held.buckets.begin; add < held.buckets.end; ++add) {
      const BucketState& columns = columns_[add];
      const Timed timed(reduction_.tools_.phases.distances, columns.index);
      double* const sums = add == held.buckets.begin ? total : total + held.count;
      reduction_.sum_squares(columns, columns.held, held.squares, reduction_.decision(), sums);
      if (sums != total) device_.add_shards(sums, 1, held.count, total);
    }
    const MessageReader::Message right{*digest_, 0, total, bytes};
    if (reader_.digests({&right, 1}).front() == held.of[owner]) continue;
    return Fault{{owner},
                 concat("its sums over shard ", number(owner), " are not those of the vectors")};
  }
  return std::nullopt;
}

/// Recomputes the owner's shard and compares it with the part that this rank received.
std::optional<Audits::Fault> Audits::check_result(int owner) const {
  for (const BucketState& columns : columns_) {
    const Range mine = wanted(reduction_.call_, columns.grid, group_.rank());
    const Range got = intersect(columns.held, mine);
    if (got.size() == 0) continue;
    const std::shared_ptr<void> combined =
        device_.allocate(columns.result_bytes(columns.held.size()));
    reduction_.combine(columns, columns.held, combined.get());
    const auto* const right = static_cast<const std::byte*>(combined.get()) +
                              columns.result_bytes(got.begin - columns.held.begin);
    const auto* const sent = static_cast<const std::byte*>(columns.bucket.out) +
                             columns.result_bytes(got.begin - mine.begin);
    const std::size_t bytes = columns.result_bytes(got.size());
    const std::vector<Digest> digests =
        reader_.digests({{{*digest_, 0, right, bytes}, {*digest_, 0, sent, bytes}}});
    if (digests.front() == digests.back()) continue;
    return Fault{{owner},
                 concat("shard ", number(owner),
                        " of its result is not what the rule makes of the vectors")};
  }
  return std::nullopt;
}

}  // namespace byzccl::collective
