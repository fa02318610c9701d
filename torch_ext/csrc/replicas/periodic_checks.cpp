// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/periodic_checks.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <string_view>

#include "csrc/health/inspections/replica_findings.hpp"
#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/replicas/own_errors.hpp"

namespace byzccl::torch::replicas {
namespace {

/// The bounds of each range of ranks, because a list may have all ranks of a job.
using RankRuns = std::vector<std::pair<int, int>>;

/// The ranks must ascend.
void add_to_runs(RankRuns& runs, int rank) {
  if (runs.empty() || runs.back().second != rank) runs.emplace_back(rank, rank);
  ++runs.back().second;
}

std::string name_runs(const health::Ranks& ranks, const RankRuns& runs) {
  std::set<int> all;
  for (const auto& [first, end] : runs) {
    for (int rank = std::max(first, 0); rank < std::min(end, ranks.size()); ++rank)
      all.insert(rank);
  }
  return ranks.name({all.begin(), all.end()});
}

/// The second line of an attachment. Healthy replicas differ only in the first, with the moment.
struct Topics {
  std::optional<PeriodicChecks::Attachment::Unseen> unseen;
  bool is_frozen = false;
  bool infers = false;
  std::optional<health::Inspected> reports;
  bool is_extra = false;
};
BYZCCL_JSON_FIELDS(Topics, unseen, is_frozen, infers, reports, is_extra)

/// A malformed line counts as one without reports, so that the missed check names its rank.
struct AttachedTopics : Topics {};
void from_json(const health::Json& json, AttachedTopics& topics) {
  try {
    topics = {json.get<Topics>()};
  } catch (const health::Json::exception&) {
    topics = {};
  }
}

}  // namespace

struct UnseenWork {
  std::string key;
  RankRuns ranks;
  std::string summary;  // that of the first of them
};
BYZCCL_JSON_FIELDS(UnseenWork, key, ranks, summary)

struct PeriodicChecks::Merged {
  std::optional<health::Moment> moment;  // that of the lowest rank
  std::optional<health::Inspected> reports;
  bool is_extra = false;
  std::optional<std::vector<UnseenWork>> unseen;  // It is empty unless some rank has described it.
  RankRuns frozen;
  RankRuns inferring;
  std::optional<std::string> messages;  // the result of Loop::share
};
BYZCCL_JSON_FIELDS(PeriodicChecks::Merged, moment, reports, is_extra, unseen, frozen, inferring,
                   messages)

namespace {

void merge_unseen(const health::ByRank<AttachedTopics>& topics, PeriodicChecks::Merged& merged) {
  const bool has_backward = std::ranges::any_of(topics, [](const auto& each) {
    const AttachedTopics& own = *each.second;
    return own.unseen && !own.is_frozen &&
           !std::ranges::contains(own.unseen->first, kUnseenBackward);
  });
  for (const auto& [rank, own] : topics) {
    if (own->is_frozen) add_to_runs(merged.frozen, rank);
    if (!own->unseen) continue;
    if (!merged.unseen) merged.unseen.emplace();
    const bool is_excused = has_backward && own->infers;
    if (is_excused) add_to_runs(merged.inferring, rank);
    for (const std::string& key : own->unseen->first) {
      if (is_excused && key == kUnseenBackward) continue;
      auto work = std::ranges::find(*merged.unseen, key, &UnseenWork::key);
      if (work == merged.unseen->end())
        work = merged.unseen->insert(work, UnseenWork{key, {}, own->unseen->second});
      add_to_runs(work->ranks, rank);
    }
  }
}

PeriodicChecks::Merged merge_attachments(const PeriodicChecks::Loop& loop,
                                         const std::map<int, std::string>& texts,
                                         const FetchDetails& fetch) {
  PeriodicChecks::Merged merged;
  health::TextsByRank second_lines;
  for (const auto& [rank, whole] : texts) {
    const std::string_view text = whole;
    const std::size_t end = std::min(text.find('\n'), text.size());
    if (!merged.moment)
      merged.moment = health::from_text<std::optional<health::Moment>>(text.substr(0, end));
    second_lines.emplace(rank, text.substr(std::min(end + 1, text.size())));
  }
  const health::ParsedReports<AttachedTopics> topics(second_lines);
  merge_unseen(topics.by_rank, merged);
  const health::Inspected none;
  health::ByRank<health::Inspected> reports;
  bool has_reports = false;
  for (const auto& [rank, own] : topics.by_rank) {
    reports.emplace(rank, own->reports ? &*own->reports : &none);
    has_reports |= own->reports.has_value();
    merged.is_extra |= own->is_extra;
  }
  if (!has_reports) return merged;
  merged.reports = loop.inspections().merge(reports, fetch);
  const auto* const failure = std::get_if<health::NoResult>(&*merged.reports);
  if (failure != nullptr && loop.monitor.settings().verifies_by_default)
    throw Error(failure->reason);  // Default checks end as soon as one breaks.
  return merged;
}

void take_problem(const PeriodicChecks::Loop& loop, std::int64_t step,
                  const VerifierResults& results) {
  health::Missed missed = missed_check(step, results.problem);
  if (const auto why = loop.why_no_step ? loop.why_no_step(step) : std::nullopt)
    missed = {step, *why, "no step"};
  loop.monitor.take(PeriodicChecks::kName, results.has_ended
                                               ? health::Finding(ended_checks(step, missed.reason))
                                               : health::Finding(missed));
  tell_own_errors(loop.monitor, loop.verifier);
}

}  // namespace

std::optional<PeriodicChecks::Reports> PeriodicChecks::inspect(const Loop& loop, std::int64_t step,
                                                               bool is_verified) {
  const std::int64_t period = step / loop.monitor.settings().verify_every;
  const bool is_extra = period == period_;
  if (is_extra && wants_inspection_ && !is_verified)
    loop.monitor.reporter().block([&] { is_verified = loop.verifier.is_due(step); });
  if (is_extra && !(wants_inspection_ && is_verified)) return std::nullopt;
  Reports reports{loop.inspections().report(step), is_extra};
  period_ = period;
  wants_inspection_ = false;
  return reports;
}

void PeriodicChecks::attach(const Loop& loop, const Attachment& attachment) {
  Topics topics{attachment.unseen, attachment.is_frozen, attachment.infers, std::nullopt};
  std::string details;
  if (attachment.reports != nullptr) {
    topics.reports = attachment.reports->own.reports;
    topics.is_extra = attachment.reports->is_extra;
    details = attachment.reports->own.details;
  }
  const std::string text = health::json_text(attachment.moment) + "\n" + health::json_text(topics);
  loop.monitor.reporter().block(
      [&] { loop.verifier.attach_with_details(text, std::move(details)); });
}

void PeriodicChecks::follow_suspect(const Loop& loop) {
  loop.monitor.reporter().block([&] { loop.verifier.follow_suspect(); });
  wants_inspection_ = true;
}

void PeriodicChecks::restart(const Loop& loop) {
  loop.monitor.reporter().block([&] { loop.verifier.restart(); });
  period_ = -1;
}

VerifierResults PeriodicChecks::collect(const Loop& loop, std::optional<std::int64_t> step,
                                        const std::vector<int>& lost) {
  std::map<std::int64_t, std::string> records;  // of the messages to other groups, by step
  const MergeDetails merge = [&](std::int64_t checked, const auto& texts, const auto& fetch) {
    Merged merged;
    loop.unblock([&] {
      merged = merge_attachments(loop, texts, fetch);
      // Only the periodic checks have the same steps in all groups.
      if (merged.reports && !merged.is_extra && records.contains(checked))
        merged.messages = loop.share(checked, records.at(checked));
    });
    return health::json_text(merged);
  };
  ShareMessages share;
  if (loop.share) share = [&](std::int64_t checked, const auto& own) { records[checked] = own; };
  const StopsForDevice stops = [&] {
    bool would_stop = false;
    loop.unblock([&] {
      // An observer has that policy only if the program has asked for it.
      const health::Settings& settings = loop.monitor.settings();
      would_stop = settings.enforces && settings.on_fault == health::OnFault::kThrowIfDamaged &&
                   !loop.can_exclude();
    });
    return would_stop;
  };
  VerifierResults results;
  loop.monitor.reporter().block([&] {
    results = step ? loop.verifier.collect_with_details(*step, lost, merge, share, stops)
                   : loop.verifier.collect_posted(lost, merge, share, stops);
  });
  return results;
}

/// The order matters. The advice of a verdict says what is not covered, a faulty device has no vote
/// on replicas, and a check can be concluded only after all its findings.
void PeriodicChecks::take(const Loop& loop, std::int64_t step, const VerifierResults& results) {
  health::Monitor& monitor = loop.monitor;
  const std::int64_t checked = results.step.value_or(step);
  std::vector<std::pair<std::int64_t, Merged>> attachments;
  attachments.reserve(results.attachments.size());
  for (const auto& [attached, text] : results.attachments)
    attachments.emplace_back(attached, health::from_text<Merged>(text));
  if (results.step) {
    monitor.take(kName, health::CheckArrived{checked, !results.passed});
    const auto compares = [](const health::Inspection& x) { return x.confirmation != nullptr; };
    if (loop.inspections().only(compares).all.empty())
      monitor.take(kName, health::NotCovered{health::kUncomparedTensors});
  }
  for (const auto& [attached, merged] : attachments) take_coverage(loop, attached, merged);
  for (const WrongCollective& wrong : results.collectives) {
    ++wrong_collectives_;
    monitor.take(kName, wrong_collective(wrong));
  }
  for (const WrongCollective& sum : results.improbable_sums)
    monitor.take(kName, improbable_sum(sum.step, sum.reason));
  if (!results.verdicts.empty())
    monitor.verdicts().publish(checked, diagnoses_of(results), {}, monitor.ranks());
  for (const auto& [attached, merged] : attachments) {
    if (merged.messages && loop.add_shared) {
      const auto own = results.own_messages.find(attached);
      loop.add_shared(attached, *merged.messages,
                      own == results.own_messages.end() ? "" : own->second);
    }
    monitor.checks().note_check(merged.moment, step - attached);
    if (merged.reports) loop.inspections().judge(attached, *merged.reports, merged.is_extra);
  }
  if (results.step) {
    monitor.take(kName, health::Notice{"check-summary", checked, {{"summary", loop.summary()}}});
    VerifiedCollectives totals;
    monitor.reporter().block([&] { totals = loop.verifier.collectives(); });
    monitor.take_all(
        kName, collectives_.after_check(checked, totals, monitor.settings().verifies_by_default));
  }
  for (const health::Evidence& devices : evidence_on_devices(results, checked, has_seen_passes_))
    loop.inspections().conclude(checked, devices);
  if (results.has_ended || !results.problem.empty()) take_problem(loop, step, results);
}

void PeriodicChecks::take_coverage(const Loop& loop, std::int64_t step, const Merged& merged) {
  if (merged.unseen) take_unseen(loop, step, merged);
  const auto take_idle = [&](const RankRuns& ranks, const char* why, const char* key) {
    if (ranks.empty()) return;
    const std::string who = name_runs(loop.monitor.ranks(), ranks);
    const std::string what = concat("any training on ", who, ", where ", why);
    loop.monitor.take(kName, health::NotCovered{.what = what, .key = key});
  };
  take_idle(merged.frozen, "all is frozen", "frozen");
  take_idle(merged.inferring, "none was seen", "infers");
}

/// It warns once of each kind. Default checks get a warning only if no step can be clean.
void PeriodicChecks::take_unseen(const Loop& loop, std::int64_t step, const Merged& merged) {
  const auto lacks = [&](std::string_view key) {
    return std::ranges::contains(*merged.unseen, key, &UnseenWork::key);
  };
  has_seen_passes_ = !lacks(kUnseenBackward) && !lacks(kUnseenBackwardReplays);
  const bool is_default = loop.monitor.settings().verifies_by_default;
  if (loop.may_miss_first_pass && is_default && step == 0 && !has_seen_passes_) return;
  std::vector<std::string> keys;
  std::vector<std::string> kinds;
  std::vector<std::string> remedies;
  RankRuns ranks;
  std::string summary;
  const auto add_new = [](std::vector<std::string>& all, const std::string& text) {
    if (!std::ranges::contains(all, text)) all.push_back(text);
  };
  for (const UnseenWork& work : *merged.unseen) {
    const std::string kind = work.key.substr(0, work.key.find(" ("));
    if (told_kinds_.contains(kind)) continue;
    if (keys.empty()) summary = work.summary;
    keys.push_back(work.key);
    add_new(kinds, kind);
    add_new(remedies, loop.remedy(kind));
    ranks.insert(ranks.end(), work.ranks.begin(), work.ranks.end());
  }
  if (keys.empty()) return;
  told_kinds_.insert(kinds.begin(), kinds.end());
  const health::Json values{
      {"share", has_seen_passes_ && !lacks(kUnseenBytes) ? "only a part" : "little"},
      {"who", name_runs(loop.monitor.ranks(), ranks)},
      {"unseen", health::join(keys, ", ")},
      {"summary", summary},
      {"case", has_seen_passes_ ? "clean" : "unclean"},
      {"remedies", health::join(remedies, ". ")}};
  for (const std::string& kind : kinds) loop.monitor.take(kName, health::NotCovered{kind});
  health::Notice notice{"operators-not-covered", step, values};
  if (is_default && has_seen_passes_ && !lacks(kUnseenBytes)) notice.level = health::Level::kInfo;
  loop.monitor.take(kName, health::NotCovered{.notice = notice});
}

}  // namespace byzccl::torch::replicas
