// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/result_checker.hpp"

#include <algorithm>
#include <byzccl/subgroups.hpp>
#include <cstring>
#include <functional>
#include <string>
#include <utility>

#include "csrc/collective/algorithms/ring_sum.hpp"

namespace byzccl::collective {

using rules::ResultCheck;

ResultChecker::ResultChecker(Tools tools, const Call& call,
                             std::vector<std::shared_ptr<void>>& scratch)
    : tools_(std::move(tools)), call_(call), scratch_(scratch) {}

/// The evidence also shows whether a result is finite.
bool ResultChecker::has_evidence() const {
  return call_.algorithm == Algorithm::kSketched || call_.discards_non_finite;
}

void* ResultChecker::allocate(std::size_t bytes) {
  return scratch_.emplace_back(tools_.device.allocate(bytes)).get();
}

void ResultChecker::add(const Bucket& bucket, std::span<std::byte> result) {
  const Path& path = tools_.everybody.path();
  const bool is_replicated = call_.checks_result && call_.operation == Operation::kAllReduce;
  const Range held = wanted(call_, rules::grid(bucket.d, path.voters), tools_.vectors.rank());
  const Range own = is_replicated ? ring_shard(bucket.d, tools_.everybody.size() / path.parts,
                                               tools_.everybody.rank() / path.parts)
                                  : held;
  const DType dtype = bucket.result_dtype();
  const std::byte* const piece = result.data() + (own.begin - held.begin) * size_of(dtype);
  const int in_voter = path.has_voters() ? roundings_in_sum(path.ranks_per_voter) : 0;
  results_.push_back(result);
  blocks_.push_back({.data = result.data(),
                     .bytes = is_replicated ? result.size() : 0,
                     .piece = {piece, own.size(), dtype, 0, own.begin},
                     .shape = {bucket.d, dtype, roundings_in_sum(path.voters) + in_voter}});
}

void ResultChecker::take_term(const Reduction& reduction, std::size_t index) {
  const Reduction::Term term = reduction.term_of(index);
  rules::CheckedBlock& block = blocks_[index];
  block.term = term.own;
  block.piece.seed = term.view.seed;
  block.piece.step = term.view.step;
  block.piece.bucket = term.view.bucket;
}

/// A damaged summary can leave the sum consistent, but the ranks' budgets and reports different.
void ResultChecker::add_decision(const PendingReport& report) {
  const auto include = [&](const void* values, int count) {
    if (values != nullptr) blocks_.push_back({values, count * sizeof(double)});
  };
  const auto include_weights = [&](const Selection& each) {
    if (each.memory && each.plan.rows > 0) include(each.decision().weights, each.plan.ranks);
  };
  const Selection& selection = report.selection;
  include(selection.distances.get(), selection.plan.lines * selection.plan.n);
  include(selection.norms.get(), selection.plan.ranks);
  include(report.norms_of_ranks.get(), selection.votes.ranks * report.ranks_per_voter);
  include(report.filter_inputs.memory.get(), report.filter_inputs.count);
  if (report.adds.empty()) include_weights(selection);
  for (const PendingReport::OfAdd& add : report.adds) include_weights(add.selection);
}

void ResultChecker::read_earlier_results(const Reduction& reduction) {
  // With `integrity`, a repair may still change them.
  if (tools_.device.enqueues() || reduction.defers_results() || !call_.checks_result) return;
  read_on_host(reduction, results_.size() - 1);
}

void ResultChecker::read_on_host(const Reduction& reduction, std::size_t end) {
  for (std::size_t i = digests_.size(); i < end; ++i) {
    const rules::CheckedBlock& block = blocks_[i];
    const std::span bytes(static_cast<const std::byte*>(block.data), block.bytes);
    const ResultDigest* const begun = i < results_.size() ? reduction.digest_of(i) : nullptr;
    digests_.push_back(begun != nullptr ? begun->complete() : ResultDigest(bytes).complete());
    if (i >= results_.size() || !has_evidence()) continue;
    take_term(reduction, i);
    const std::shared_ptr<void> summary = tools_.device.allocate(summary_bytes(block.shape.dtype));
    tools_.device.summarize(block.piece, summary.get());
    rules::SumEvidence& evidence = evidence_.emplace_back();
    rules::subtract_result(block.shape, block.piece.columns, summary.get(), evidence);
    rules::LaneMaxima maxima{};
    rules::add_own_term(rules::Solo{}, block, evidence, maxima);
  }
}

std::shared_ptr<void> ResultChecker::finish(const Reduction& reduction, std::int64_t step,
                                            PendingReport& report) {
  const Timed timed(tools_.phases.gather);
  Device& device = tools_.device;
  Subgroup& group = tools_.everybody;
  ResultCheck& check = report.check;
  check = {.results = static_cast<int>(results_.size()),
           .sums = has_evidence() ? static_cast<int>(results_.size()) : 0,
           .enforces = call_.enforces,
           .discards_non_finite = call_.discards_non_finite,
           .fails_if_harmful = call_.fails_if_harmful,
           .budget = tools_.budget.state()};
  if (call_.checks_result) {  // Otherwise each rank only looks for values that are not finite.
    check.rank = group.rank();
    check.ranks = group.size();
    check.parts = group.path().parts;
    check.subgroups = group.path().subgroups;
    check.ranks_per_vector = group.path().ranks_per_vector();
    add_decision(report);
  }
  const std::size_t record_bytes = check.record_values() * sizeof(double);
  check.records = static_cast<double*>(allocate((ResultCheck::kCopies + 1) * record_bytes));
  report.verdict = scratch_.emplace_back(device.allocate(check.verdict_bytes()));
  check.verdict = static_cast<rules::ResultVerdict*>(report.verdict.get());
  if (!device.enqueues()) {
    read_on_host(reduction, blocks_.size());
    finish_on_host(check, step);
    return nullptr;
  }
  if (check.subgroups > 1) report.digests = {{report.verdict, check.digests()}, &device};
  for (std::size_t i = 0; i < results_.size(); ++i) take_term(reduction, i);
  std::shared_ptr<void> completion = scratch_.emplace_back(device.write_record(check, blocks_));
  if (check.ranks > 1) {
    group.sum({.x = check.records,
               .out = check.records,
               .count = std::int64_t{ResultCheck::kCopies} * check.record_values(),
               .dtype = DType::kFloat64,
               .content = Content::kHeld});
  }
  device.judge_records(check, completion.get());
  return completion;
}

void ResultChecker::finish_on_host(const ResultCheck& check, std::int64_t step) {
  for (int sum = 0; sum < check.sums; ++sum) check.evidence(0, sum) = evidence_[sum];
  const double token = rules::check_token(static_cast<std::uint64_t>(step));
  rules::complete_record(rules::Solo{}, check, token, digests_.data(),
                         static_cast<int>(digests_.size()));
  if (check.ranks > 1) {  // A rank may be connected only to the ranks of these three groups.
    const SubgroupLayout layout{tools_.vectors.size(), check.subgroups};
    const double of_vector = token * tools_.parts.size();
    std::vector<double> of_subgroups(check.subgroups);
    for (int i = 0; i < check.subgroups; ++i) of_subgroups[i] = of_vector * layout.size_of(i);
    add_up_on_host(tools_.parts, check, std::vector(tools_.parts.size(), token));
    add_up_on_host(tools_.compared, check, std::vector(tools_.compared.size(), of_vector));
    add_up_on_host(tools_.row, check, of_subgroups);
  }
  rules::LaneMaxima maxima{};
  const bool has_verdict = rules::judge_records(rules::Solo{}, check, token * check.ranks, maxima);
  if (damaged_from_ >= 0 || !has_verdict) {
    const int from = damaged_from_ >= 0 ? damaged_from_ : check.rank;
    const std::string text = concat("the check of a result was damaged on its way from rank ",
                                    tools_.everybody.job_rank_of(from), " to rank ",
                                    tools_.everybody.job_rank_of(check.rank));
    if (!has_verdict) {
      throw ContradictionError({std::min(from, check.rank), std::max(from, check.rank)}, text);
    }
    const Subgroup& all = tools_.everybody;
    all.path().warn({"check-damaged",
                     text + "; its other copies were intact",
                     {all.job_rank_of(from), all.job_rank_of(check.rank)}});
  }
  if (check.verdict->discards == 0) return;
  const auto filler = check.fails() ? std::byte{0xff} : std::byte{0};  // All bits set are NaN.
  for (const std::span<std::byte> result : results_) std::ranges::fill(result, filler);
}

/// Replaces the copies of the record by their sum over the group, in the same order on all ranks.
/// @param tokens  what each record must begin with. Those of any further ranks are not added
void ResultChecker::add_up_on_host(Subgroup& group, const ResultCheck& check,
                                   std::span<const double> tokens) {
  if (group.size() == 1) return;
  const auto values = static_cast<std::size_t>(check.record_values());
  const std::span total(check.records, ResultCheck::kCopies * values);
  auto* const table = static_cast<double*>(allocate(total.size_bytes() * group.size()));
  std::ranges::copy(total, table + total.size() * group.rank());
  group.exchange_uncut(Channel::kAccounts, group.gathering(table, total.size_bytes()));
  group.clear();
  std::ranges::fill(total, 0);
  for (int rank = 0; rank < std::ssize(tokens); ++rank) {
    const std::span<const double> row(table + total.size() * rank, total.size());
    std::ranges::transform(total, row, total.begin(), std::plus());
    const std::span<const std::byte> later = std::as_bytes(row.subspan(values));
    const bool is_intact =
        row.front() == tokens[rank] && std::memcmp(row.data(), later.data(), later.size()) == 0;
    if (!is_intact && damaged_from_ < 0) damaged_from_ = group.rank_of(rank);
  }
}

}  // namespace byzccl::collective
