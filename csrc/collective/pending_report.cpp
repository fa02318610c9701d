// SPDX-License-Identifier: MIT
#include "csrc/collective/pending_report.hpp"

#include <algorithm>
#include <byzccl/rules/share.hpp>
#include <byzccl/transport.hpp>
#include <cstddef>
#include <iterator>
#include <limits>
#include <map>
#include <span>
#include <utility>
#include <vector>

namespace byzccl::collective {
namespace {

void unite(std::vector<int>& rows, const std::vector<int>& more) {
  std::vector<int> all;
  std::set_union(rows.begin(), rows.end(), more.begin(), more.end(), std::back_inserter(all));
  rows = std::move(all);
}

/// Merges the decision for one more bucket into `all`, whose `d` counts the columns so far. Reaches
/// add up like squared distances, and weights are averaged over the columns.
void merge(const Report& add, Report& all) {
  all.d += add.d;
  const double part = all.d > 0 ? static_cast<double>(add.d) / static_cast<double>(all.d) : 0;
  for (const int row : all.participating) {
    const auto i = static_cast<std::size_t>(row);
    all.weights[i] += (add.weights[i] - all.weights[i]) * part;
    all.reach[i] += add.reach[i];
    all.scores[i] += add.scores[i];
  }
  all.typical_reach += add.typical_reach;
  all.buckets.insert(all.buckets.end(), add.buckets.begin(), add.buckets.end());
  all.step_reach = add.step_reach;
  all.typical_step_reach = add.typical_step_reach;
  all.widening = add.widening;
  all.ceiling_reach = add.ceiling_reach;
  unite(all.broken, add.broken);
  unite(all.flagged, add.flagged);
  unite(all.above_ceiling, add.above_ceiling);
  if (add.failed) all.failure = add.failure;
  all.failed = all.failed || add.failed;
  if (all.failed) std::fill(all.weights.begin(), all.weights.end(), 0.0);
}

/// On entry `report` describes the first bucket, with the distances of all buckets.
void merge_adds(const PendingReport& pending, Device& device, Report& report) {
  report.d = pending.adds.front().columns;
  if (!report.buckets.empty()) report.buckets.front().d = report.d;
  for (std::size_t i = 1; i < pending.adds.size(); ++i) {
    merge(pending.adds[i].describe(pending.rule, device), report);
  }
}

void read_norms_of_ranks(const PendingReport& pending, Device& device, Report& report) {
  const int ranks = report.n * pending.ranks_per_voter;
  std::vector<double> squares(static_cast<std::size_t>(ranks));
  device.read(squares.data(), pending.norms_of_ranks.get(), squares.size() * sizeof(double));
  // A rank that does not participate has sent a negative number.
  Votes measured{.ranks = ranks};
  for (int rank = 0; rank < ranks; ++rank) {
    if (!(squares[static_cast<std::size_t>(rank)] < 0)) measured.voters.push_back(rank);
  }
  std::erase_if(squares, [](double square) { return square < 0; });
  describe_norms(measured, squares.data(), report);
  for (int& zero : report.zeros) zero /= pending.ranks_per_voter;
  report.zeros.erase(std::unique(report.zeros.begin(), report.zeros.end()), report.zeros.end());
}

/// The ranks whose digest differs from that of most ranks with the same part.
std::vector<int> ranks_outside_majority(const rules::ResultCheck& check,
                                        const PendingReport::Digests& left) {
  std::vector<double> digests(check.ranks);
  if (left.memory) {
    left.device->reader().read(digests.data(), left.memory.get(), digests.size() * sizeof(double));
  } else {
    std::copy_n(check.digests(), check.ranks, digests.begin());
  }
  std::vector<int> ranks;
  for (int part = 0; part < check.parts; ++part) {
    std::map<double, int> counts;
    for (int rank = part; rank < check.ranks; rank += check.parts) ++counts[digests[rank]];
    for (const auto& [digest, count] : counts) {
      if (2 * count * check.parts <= check.ranks) continue;
      for (int rank = part; rank < check.ranks; rank += check.parts) {
        if (digests[rank] != digest) ranks.push_back(rank);
      }
    }
  }
  std::ranges::sort(ranks);
  return ranks;
}

/// Callers act on these fields, so ranks that have different ones must not get them.
void remove_statistics(Report& report) {
  report.weights = report.scores = report.reach = report.distances = {};
  report.norms = report.step_reach = {};
  report.broken = report.flagged = report.zeros = report.filtered = report.above_ceiling = {};
  report.filter_limit = report.ceiling_reach = 0;
  report.filter_stood_aside = false;
  report.buckets.clear();
  report.typical_reach = report.typical_step_reach = report.widening = report.previous_weight = 0;
  report.nan_columns = 0;
  report.failed = false;
  report.failure.clear();
}

/// Fills in Report::check from a verdict in host memory.
void describe_verdict(const rules::ResultCheck& check, const PendingReport::Digests& digests,
                      Report& report) {
  using enum ResultFinding;
  CheckedResult& found = report.check;
  // The verdict is arbitrary if it was read during the first replay of a CUDA graph.
  found.finding = std::clamp(check.verdict->finding, kNotChecked, kDecisionsDiffer);
  if (check.ranks == 1 && found.finding == kIdentical) found.finding = kNotChecked;
  if (found.finding == kNotChecked) return;
  found.discarded = check.verdict->discards != 0;
  if (found.finding == kResultsDiffer)
    found.differing_ranks = ranks_outside_majority(check, digests);
  if (found.finding == kDecisionsDiffer) remove_statistics(report);
  if (check.sums == 0) return;
  const auto severity = [](const rules::SumVerdict& sum) {
    return std::pair(sum.finding, sum.limit > 0 ? sum.error / sum.limit : 0);
  };
  const auto worst = std::ranges::max(std::span(check.sum_verdicts(), check.sums), {}, severity);
  found.error = worst.error;
  found.limit = worst.limit;
  found.terms = worst.terms;
}

/// Whether only other subgroups have participants, so that this one's decision means nothing.
bool is_idle_subgroup(const SubgroupWeights& subgroups) {
  if (!subgroups.totals) return false;
  const std::span<const double> totals(subgroups.data(), subgroups.count);
  return totals[subgroups.own] == 0 && std::ranges::max(totals) > 0;
}

std::size_t nan_counts_of(const PendingReport& pending) {
  return pending.nan_counts > 0 ? pending.nan_counts
                                : static_cast<std::size_t>(pending.selection.votes.ranks);
}

/// Visits the memory that PendingReport::read() reads.
void for_each_block(PendingReport& pending, const BlockVisitor& visit) {
  visit(pending.step, sizeof(std::int64_t));
  const std::size_t left = pending.digests.memory ? sizeof(double) * pending.check.ranks : 0;
  visit(pending.verdict, pending.check.verdict_bytes() - left);
  SubgroupWeights& subgroups = pending.selection.votes.subgroups;
  visit(subgroups.totals, sizeof(double) * subgroups.count);
  pending.selection.for_each_block(visit);
  for (PendingReport::OfAdd& add : pending.adds) add.selection.for_each_block(visit);
  visit(pending.nan_columns, sizeof(std::int64_t) * nan_counts_of(pending));
  visit(pending.norms_of_ranks,
        sizeof(double) * pending.selection.votes.ranks * pending.ranks_per_voter);
}

/// That memory of some reports as the pieces of one record, in which each block occurs once.
class Record {
 public:
  explicit Record(std::span<PendingReport> reports) {
    for (PendingReport& pending : reports) {
      for_each_block(pending, [&](const std::shared_ptr<void>& block, std::size_t bytes) {
        if (!block || !offsets_.try_emplace({block.get(), bytes}, bytes_).second) return;
        pieces_.emplace_back(static_cast<const std::byte*>(block.get()), bytes);
        bytes_ += bytes;
      });
    }
  }

  std::span<const std::span<const std::byte>> pieces() const { return pieces_; }
  std::size_t bytes() const { return bytes_; }

  /// Makes those reports refer to a copy of the pieces on the host.
  void redirect(std::span<PendingReport> reports, std::vector<std::byte> copy) const {
    const auto owner = std::make_shared<std::vector<std::byte>>(std::move(copy));
    for (PendingReport& pending : reports) {
      for_each_block(pending, [&](std::shared_ptr<void>& block, std::size_t bytes) {
        if (block) block = {owner, owner->data() + offsets_.at({block.get(), bytes})};
      });
    }
  }

 private:
  std::map<std::pair<const void*, std::size_t>, std::size_t> offsets_;
  std::vector<std::span<const std::byte>> pieces_;
  std::size_t bytes_ = 0;
};

}  // namespace

void move_to_host(std::span<PendingReport> reports, Device& device) {
  const Record record(reports);
  std::vector<std::byte> copy(record.bytes());
  device.read_all(copy.data(), record.pieces());
  record.redirect(reports, std::move(copy));
}

Report PendingReport::OfAdd::describe(const Rule& of_rule, Device& device) const {
  Report report;
  report.d = columns;
  selection.describe(of_rule, device, report);
  return report;
}

void PendingReport::read(Device& device, Report& report) const {
  if (device.enqueues()) {
    PendingReport on_host = *this;
    move_to_host({&on_host, 1}, device);
    return on_host.read(*make_cpu_device(), report);
  }
  if (step) device.read(&report.step, step.get(), sizeof report.step);
  BYZCCL_CHECK(report.step >= 0,
               "a captured call has no report until its CUDA graph has been replayed");
  report.d = columns;
  report.healed = healed;
  report.ranks_per_voter = ranks_per_voter;
  const std::vector<int> declared_zeros = report.zeros;
  selection.describe(rule, device, report);
  if (filtered) filtered->describe(report);
  if (!adds.empty()) merge_adds(*this, device, report);
  if (norms_of_ranks) read_norms_of_ranks(*this, device, report);
  unite(report.zeros, declared_zeros);
  try {
    if (nan_columns) report.nan_columns = count_nan_columns(device);
  } catch (const ProtocolError&) {
    report.nan_columns = -1;
  }
  if (is_idle_subgroup(selection.votes.subgroups)) {
    remove_statistics(report);
    report.participating.clear();
  }
  if (!verdict) return;
  rules::ResultCheck on_host = check;
  on_host.verdict = static_cast<rules::ResultVerdict*>(verdict.get());
  describe_verdict(on_host, digests, report);
}

std::int64_t PendingReport::count_nan_columns(Device& device) const {
  std::vector<std::int64_t> counts(nan_counts_of(*this));
  device.read(counts.data(), nan_columns.get(), counts.size() * sizeof(std::int64_t));
  std::int64_t sum = 0;
  for (std::size_t r = 0; r < counts.size(); ++r) {
    if (counts[r] < 0 || counts[r] > columns - sum) {
      throw ProtocolError(static_cast<int>(r), "it counts more NaN columns than there are columns");
    }
    sum += counts[r];
  }
  return sum;
}

std::vector<double> PendingReport::read_own_weights(Device& device) const {
  if (shares.empty()) return {};
  std::vector<std::span<const std::byte>> pieces;
  const auto include = [&](const std::shared_ptr<void>& share) {
    pieces.emplace_back(static_cast<const std::byte*>(share.get()), sizeof(rules::Share));
  };
  std::ranges::for_each(shares, include);
  if (share_in_voter) include(share_in_voter);
  std::vector<rules::Share> on_host(pieces.size());
  device.read_all(reinterpret_cast<std::byte*>(on_host.data()), pieces);

  std::vector<double> weights(shares.size(), std::numeric_limits<double>::quiet_NaN());
  for (std::size_t i = 0; i < weights.size(); ++i) {
    const rules::Outcome& outcome = on_host[i].outcome;
    if (outcome.failure != rules::Failure::kNone || outcome.previous_weight != 0) continue;
    weights[i] = on_host[i].weights[0] * (share_in_voter ? on_host.back().weights[0] : 1);
  }
  return weights;
}

void PendingReport::log_replays(PlannedDevice& device) {
  digests = {};  // The next replay overwrites them, so they must be logged too.
  replays = device.log_replays(Record({this, 1}).pieces());
}

std::vector<Report> PendingReport::read_replays(const Report& report) const {
  std::vector<Report> reports;
  if (!replays) return reports;
  for (ReplayLog::Record& copy : replays->take()) {
    PendingReport on_host = *this;
    Record({&on_host, 1}).redirect({&on_host, 1}, std::move(copy));
    on_host.read(*make_cpu_device(), reports.emplace_back(report));
  }
  return reports;
}

}  // namespace byzccl::collective
