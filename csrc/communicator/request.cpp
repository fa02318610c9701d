// SPDX-License-Identifier: MIT
#include "csrc/communicator/request.hpp"

#include <algorithm>
#include <bit>
#include <cmath>

#include "csrc/communicator/arguments.hpp"
#include "csrc/communicator/mixed_weights.hpp"
#include "csrc/integrity/sha256.hpp"
#include "csrc/path/combinations.hpp"
#include "csrc/rule/table.hpp"

namespace byzccl {

using collective::MessageKind;

namespace {

/// It is true if Ballot::lowers_f announces that ranks may stay out, and if votes cost no message.
bool devices_always_vote(const Path& path, const collective::Call& call, const Ballot& ballot) {
  if (!path.planned || path.executor != ExecutorKind::kPlanned || !ballot.lowers_f ||
      call.algorithm != Algorithm::kSketched) {
    return false;
  }
  try {
    return takes_weights(plan(call.rule, path.voters_of_rule()));
  } catch (const InvalidArgument&) {  // The header reports that to all ranks.
    return false;
  }
}

/// Under Path::prefers_plans, a call declines a plan if `planned` would refuse it. So it does if
/// the devices would count its votes or compare its previous output, which can change the bits.
collective::Planning planning_of(const Path& path, const collective::Call& call,
                                 const Ballot& ballot) {
  using enum collective::Planning;
  if (!path.prefers_plans) return path.planned ? kAlways : kNever;
  if (ballot.may_abstain || !ballot.vote.participates || ballot.vote.weight) return kDeclined;
  Path planned = path;
  planned.planned = true;
  try {
    const Use use{.rule = &call.rule, .algorithm = call.algorithm, .has_history = call.has_history};
    const bool suits = find_refusal(planned, use).empty() && !row_of(call.rule.kind).needs_previous;
    return suits ? kPreferred : kDeclined;
  } catch (const InvalidArgument&) {  // The header reports that to all ranks.
    return kDeclined;
  }
}

/// Adds what follows from the ballot and the path.
collective::Call complete_call(collective::Call call, const Ballot& ballot, const Path& path) {
  const bool is_sketched = call.algorithm == Algorithm::kSketched;
  call.discards_non_finite = ballot.discards_non_finite;
  call.has_history = ballot.history != nullptr;
  call.ceiling = ballot.ceiling;
  call.checks_result =
      (ballot.checks_result || path.tests_results) && !path.is_checked() &&
      path.voters * path.ranks_per_vector() > 1 &&
      (is_sketched || call.operation == Operation::kAllReduce || ballot.discards_non_finite);
  call.fails_if_harmful = call.checks_result && !ballot.checks_result;
  // The plain mean measures nothing. This rule has its bits, and sees a vector that is not finite.
  const bool is_against_faults = is_sketched && ballot.lowers_f && ballot.widens;
  if (is_against_faults && path.voters == 2 && call.rule == Rule() && ballot.ignored.empty()) {
    call.rule = {.kind = RuleKind::kClippedMean, .f = 0};
  }
  return call;
}

/// Whether a single call may be part of a CallSeries, which its layout then describes. A rank that
/// departs reduces zeros, so the call must change no history or budget, and must need no address.
bool fits_series(const Task& task, const Path& path) {
  const Request& request = *task.request;
  const bool scatters = request.call.operation == Operation::kReduceScatter;
  const auto involves_all = [&](const BucketShape& shape) {
    return shape.d > 0 && (!scatters || shape.d % path.voters == 0);
  };
  return task.finishes && (scatters || path.parts > 1) && !path.is_checked() &&
         !request.call.has_history && !plan(request.call.rule, path.voters_of_rule()).separable &&
         request.ballot.layout.size() > 1 &&
         find_layout_error(request.ballot.layout, 0, task.bucket).empty() &&
         std::ranges::all_of(request.ballot.layout, involves_all);
}

/// Returns Header::layout. A plan needs no header, and a previous output needs one for its digest.
std::uint64_t hash_of_layout(const Task& task, const Path& path) {
  const Request& request = *task.request;
  if (request.ballot.layout.empty() || path.uses_plans ||
      row_of(request.call.rule.kind).needs_previous || (task.last() && !fits_series(task, path))) {
    return 0;
  }
  // No later header compares the paths that the ranks' tables choose.
  std::vector<std::int64_t> numbers(path.fused_table.begin(), path.fused_table.end());
  if (task.last()) numbers.push_back(-1);  // A series must not match the buckets of an exchange.
  for (const auto& [d, dtype] : request.ballot.layout) {
    numbers.insert(numbers.end(), {d, static_cast<std::int64_t>(dtype)});
  }
  const integrity::Sha256 hash = integrity::sha256(std::as_bytes(std::span(numbers)));
  return std::uint64_t{hash[0]} << 32 | hash[1] | 1;
}

}  // namespace

Request::Request(const Path& path, collective::Call made, Ballot cast)
    : named_rule(made.rule),
      call(complete_call(std::move(made), cast, path)),
      ballot(std::move(cast)),
      always_votes(devices_always_vote(path, call, ballot)),
      planning(planning_of(path, call, ballot)),
      budget(ballot.budget, ballot.widens, ballot.ceiling) {}

std::string Request::context() const {
  return concat("step ", step, ", ", to_text(call.operation, call.root), " ", call.rule_text);
}

Declaration declare(const Task& task, MessageKind message, const Path& path) {
  const Request& request = *task.request;
  Declaration mine;
  collective::Header& header = mine.header;
  try {
    BYZCCL_CHECK(task.refusal.empty(), task.refusal);
    BYZCCL_CHECK(request.call.rule_text.size() < sizeof(header.rule), "a rule's text has at most ",
                 sizeof(header.rule) - 1, " characters, this one has ",
                 request.call.rule_text.size());
    if (!request.reduction) {
      check(path, {.rule = &request.call.rule,
                   .algorithm = request.call.algorithm,
                   .has_history = request.ballot.history != nullptr,
                   .keeps_f = !request.ballot.lowers_f});
      check_ballot(request.ballot, request.call.rule, path.voters_of_rule());
      if (request.call.fails_if_harmful) header.testing = collective::Testing::kFails;
      collective::write_ballot(request.ballot, header);
      header.layout = hash_of_layout(task, path);
    }
  } catch (const InvalidArgument& error) {
    mine.refusal = std::current_exception();
    header.refused = 1;
    collective::write_text(header.reason, error.what());
  }
  header.step = request.step;
  header.index = request.adds;
  header.count = task.bucket.d;
  header.chunk_bytes = static_cast<std::int64_t>(path.chunk_bytes);
  header.size = path.voters * path.ranks_per_vector();
  header.root = request.call.root;
  header.message = message;
  header.algorithm = request.call.algorithm;
  header.observes = request.call.enforces ? 0 : 1;
  header.operation = request.call.operation;
  header.dtype = task.bucket.result_dtype();
  header.narrow = collective::narrow_of(task.bucket);
  header.fused = path.fused;
  header.planning = request.planning;
  header.integrity = path.integrity;
  header.audit_rate = std::bit_cast<std::uint64_t>(path.audit_rate);
  header.more_parts = static_cast<std::uint8_t>(path.parts - 1);
  header.more_ranks = static_cast<std::uint16_t>(path.ranks_per_voter - 1);
  header.last = task.finishes && message == MessageKind::kAdd ? 1 : 0;
  collective::write_text(header.rule, request.call.rule_text);
  return mine;
}

Declaration declare_for_all(Declaration mine, const collective::Agreement& inside,
                            const std::function<void(collective::Header&)>& complete) {
  collective::Header& header = mine.header;
  header.step = inside.next_step - 1;
  header.last = inside.last ? 1 : 0;
  try {
    if (inside.error) std::rethrow_exception(inside.error);
    complete(header);
  } catch (const Error& error) {
    mine.refusal = std::current_exception();
    header.refused = 1;
    collective::write_text(header.reason, error.what());
  }
  return mine;
}

Declaration declare_for_voter(Declaration mine, const std::vector<collective::Header>& members,
                              const collective::Agreement& inside) {
  return declare_for_all(std::move(mine), inside, [&](collective::Header& header) {
    header.layout = collective::common_layout(members);
    const std::vector<Vote> votes = votes_of_members(members);
    const Votes counted = count_votes(votes, kWeightCap);  // It throws if only some have a weight.
    double weight = 0;
    for (const int member : counted.voters) weight += votes[member].weight.value_or(1);
    BYZCCL_CHECK(std::isfinite(weight), "the weights of a voter's ranks must have a finite sum");
    header.abstains = counted.voters.empty() ? 1 : 0;
    header.weighs = counted.weights.empty() ? 0 : 1;
    // Without weights this is the number of ranks that participate.
    header.weight = std::bit_cast<std::uint64_t>(weight);
    for (const collective::Header& member : members) {
      header.zero |= member.zero;
      header.planning = std::max(header.planning, member.planning);
    }
  });
}

}  // namespace byzccl
