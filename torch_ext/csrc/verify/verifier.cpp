// SPDX-License-Identifier: MIT
// Which steps are verified, and what the ranks conclude from the results.
//
// A rank posts its Summary and the digests of its latest checks, and one rank merges them
// (merge.hpp). If a rank is late, they all see that, and collect again in the next step.
//
// A rank whose check breaks stops observing at once, posts the reason, and goes on reading the
// answers. The merge passes the reason on in place of any result, so all ranks end their checks in
// the same step.
//
// A later verdict cannot undo a stop, and the verifier has not run with NCCL on a GPU. So default
// checks give the verdict on a collective only if they identify ranks, and if an earlier check has
// verified a collective of that name.

#include <ATen/ops/ones.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <chrono>
#include <deque>
#include <limits>
#include <memory>
#include <mutex>
#include <set>
#include <utility>

#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/verify/call_history.hpp"
#include "torch_ext/csrc/verify/collective_records.hpp"
#include "torch_ext/csrc/verify/merge.hpp"
#include "torch_ext/csrc/verify/message_numbers.hpp"
#include "torch_ext/csrc/verify/observer.hpp"
#include "torch_ext/csrc/verify/summary_store.hpp"
#include "torch_ext/csrc/verify/verdicts.hpp"

namespace byzccl::torch {
namespace {

using verify::MergedChecks;
using verify::Summary;
using verify::Topic;
using Seconds = std::chrono::duration<double>;

constexpr std::int64_t kStoreAttempts = 3;
/// The steps for which a late summary is awaited. A host can be several steps ahead of its GPU.
/// A post has at most as many checks.
constexpr std::int64_t kLateSteps = 16;
/// The steps for which a large job awaits a merge. Its ranks keep as many checks.
constexpr std::int64_t kLongestMerge = 256;
/// The merges between two steps. Those checks fill 16 posts, whose details may each take some more.
constexpr int kMostRounds = 64;

/// The steps that are verified after an error, and for a suspect. All ranks verify them: they would
/// wait for the one anyway, and only their results can show that a kernel is flaky everywhere.
constexpr std::int64_t kStepsAfterError = 100, kStepsForSuspect = 20;
/// These follow the first check that is undecided, so that two steps in a row are observed.
constexpr std::int64_t kStepsToDecide = 4;
/// Such steps come from a reserve, which grows by one in kRefillEvery steps up to kReserve.
constexpr std::int64_t kReserve = 200, kRefillEvery = 50;
/// They also take at most this share of the job's time, beyond VerifierOptions::extra_seconds.
constexpr double kExtraShare = 0.05;
constexpr int kPercentForSuspects = 50;

/// Releases a locked mutex while it lives. Whatever may run Python needs that, because a signal
/// handler can then call the verifier.
class Unlocked {
 public:
  explicit Unlocked(std::mutex& mutex) : mutex_(mutex) { mutex_.unlock(); }
  ~Unlocked() { mutex_.lock(); }
  Unlocked(const Unlocked&) = delete;
  Unlocked& operator=(const Unlocked&) = delete;

 private:
  std::mutex& mutex_;
};

}  // namespace

struct Verifier::State {
  /// What a rank keeps of one check, until that check is complete.
  struct CheckDetails {
    verify::CollectiveRecords collectives;
    std::string messages;  ///< MessageRecords::text()
    std::string attachment, attached_details;
    std::set<Topic> requested;

    std::string digests_of(Topic topic) const {
      if (topic == Topic::kCollectives) return collectives.folded().text();
      return topic == Topic::kMessages ? verify::digests_of_messages(messages) : attachment;
    }
    std::string details_of(Topic topic) const {
      if (topic == Topic::kCollectives) return collectives.text();
      return topic == Topic::kMessages ? messages : attached_details;
    }
  };

  /// The arguments of a collect().
  struct Collection {
    const std::vector<int>& lost;
    const MergeDetails& attachments;
    const ShareMessages& share;
    const StopsForDevice& stops;
  };

  bool is_large() const { return size > options.most_waiting_ranks; }

  bool begins_period(std::optional<std::int64_t> previous, std::int64_t step) const {
    return !previous || *previous / options.every != step / options.every;
  }

  /// Verifies `steps` steps from now on, as far as the reserve allows.
  void follow(std::int64_t& until, std::int64_t steps) const {
    until = std::max(until, collected.value_or(0) + std::min(steps, reserve));
  }

  bool is_followed(std::int64_t step) const {
    return step <= std::max({error_until, suspect_until, collective_until});
  }

  void end_step() {
    if (auto ended = std::exchange(observed, nullptr)) {
      std::unique_ptr<verify::Observer> ending = std::move(observer);
      const Unlocked unlocked(mutex);  // This frees tensors and futures of the program.
      ended->collectives.end();
      ending.reset();
      ended.reset();
    }
    has_messages |= messages && !messages->is_empty();
    if (const auto begin = std::exchange(extra_begin, {})) extra_time += Clock::now() - *begin;
  }

  bool has_given_up() const { return has_ended || resources->breakdown.has_happened(); }
  bool is_due(std::int64_t step) const {
    return !has_given_up() && (begins_period(begun, step) || is_followed(step));
  }
  bool is_verifying() const {
    return observed && !observed->only_records_messages && !observed->is_over();
  }

  void give_up(const std::string& reason) {
    resources->breakdown.note(reason);
    end_step();
    messages.reset();
  }

  /// After an error in its own bookkeeping, this rank's results cannot be trusted.
  template <class Work>
  void give_up_on_error(const Work& work) {
    try {
      work();
    } catch (const std::exception& error) {
      give_up("a check has failed: " + message_of(error));
      checks.clear();
      outdated = 0;
    }
  }

  void observe(const std::shared_ptr<verify::StepCheck>& check) {
    check->messages = messages;
    observed = check;
    observer = std::make_unique<verify::Observer>(check);
  }

  void begin_check(std::int64_t step) {
    observe(checks.emplace_back(std::make_shared<verify::StepCheck>(
        options, step, verify::total(operators.failed), resources)));
  }

  /// A check needs all messages of the step before it. Jobs without messages pay nothing for that.
  void record_messages_for_next_step() {
    if (!begun || !messages || !has_messages || !is_due(*begun + 1)) return messages.reset();
    const auto check = std::make_shared<verify::StepCheck>(options, *begun, 0,
                                                           std::make_shared<verify::Resources>());
    check->only_records_messages = true;
    observe(check);
  }

  /// Returns false if a device has not finished.
  bool take_details(verify::StepCheck& check, bool wait) {
    CheckDetails& out = details[check.step];
    if (!check.collectives.report(out.collectives, wait)) return false;
    if (check.is_rest) return true;
    const auto& previous = check.previous_messages;
    verify::MessageRecords records;
    records.has_previous = previous != nullptr;
    if (previous && !previous->report(records.previous, wait)) return false;
    if (!check.messages->report(records.current, wait)) return false;
    for (const auto& [name, count] : check.messages->unverified())
      out.collectives.unverified[name] += count;
    first_messages.add(records);
    out.messages = records.text(first_messages.by_end);
    return true;
  }

  void note_failed_collectives(const VerifiedOperators::Calls& unverified) const {
    for (const auto& [reason, count] : unverified) {
      if (options.is_default && reason.contains(verify::kCheckFailed))
        resources->breakdown.note("a call could not be verified: " + reason);
    }
  }

  /// Takes those of the ended checks up to step `last`.
  void take_ended(bool wait, std::int64_t last = std::numeric_limits<std::int64_t>::max()) {
    for (; !checks.empty() && (outdated > 0 || checks.front()->step <= last); checks.pop_front()) {
      const std::optional<VerifiedOperators> results = checks.front()->results(wait);
      if (!results) return;
      if (outdated == 0) {
        if (!take_details(*checks.front(), wait)) return;
        note_failed_collectives(details[checks.front()->step].collectives.unverified);
      }
      for (const auto& [name, evidence] : results->evidence) {
        const bool is_new = results->failed.contains(name) ? !operators.failed.contains(name)
                                                           : !operators.evidence.contains(name);
        if (is_new && outdated == 0) since[name] = checks.front()->step;
      }
      verify::operator+=(operators, *results);
      history.add(checks.front()->checked_calls());
      is_published = false;
      is_exhausted = false;
      const bool has_failed = !results->failed.empty();
      if (outdated > 0) {
        if (has_failed) unshared = 0;
        --outdated;
        continue;
      }
      while (std::ssize(details) > (is_large() ? kLongestMerge : kLateSteps))
        details.erase(details.begin());
      const bool is_empty = !has_failed && verify::total(results->verified) == 0;
      // An optimizer may have an empty shard, or kernels of its own. That must fail no other check.
      if (is_empty && checks.front()->is_rest) continue;
      own.step = checks.front()->step;
      if (!checks.front()->is_rest) last_whole = own.step;
      // The checks of the other ranks vouch for a job that has excluded a confirmed device.
      if (is_confirmed(rank)) continue;
      // The ranks may have taken in the first part of a step before its rest has ended.
      if (has_failed || is_empty) own.failed_step = std::max(own.step, complete + 1);
      if (has_failed) unshared = own.failed_step;
    }
  }

  bool is_confirmed(int other) const {
    return verdicts.contains(other) && verdicts.at(other).verdict.outcome == "device";
  }

  void take_results(bool wait) {
    end_step();
    take_ended(wait);
  }

  Outstanding outstanding() const {
    if (has_ended) return Outstanding::kMissed;
    const std::int64_t last = collected.value_or(-1);
    const auto is_unread = [&](std::int64_t step) { return complete < step && step <= last; };
    if (!checks.empty() && (outdated > 0 || checks.front()->step <= last))
      return Outstanding::kResults;
    const bool lacks_merge = has_given_up() || unshared || is_unread(last_whole);
    if (!is_exhausted && (lacks_merge || is_unread(own.step))) return Outstanding::kResults;
    // The rest of a step stays unread if it was empty on some rank. It has had no error, though.
    return lacks_merge || has_skipped ? Outstanding::kMissed : Outstanding::kNothing;
  }

  bool begin_step(std::int64_t step) {
    take_results(false);
    publish();
    if (has_given_up()) return false;
    auto previous = std::exchange(messages, std::make_shared<verify::MessageLog>());
    if (!begins_period(std::exchange(begun, step), step)) {
      if (!is_followed(step)) {
        record_messages_for_next_step();
        return false;
      }
      extra_begin = Clock::now();
    }
    begin_check(step);
    checks.back()->previous_messages = std::move(previous);
    return true;
  }

  Summary own_summary() const {
    Summary summary = own;
    const Seconds allowed = Seconds(options.extra_seconds) + kExtraShare * (Clock::now() - made);
    summary.spent_percent = static_cast<int>(std::min(100.0, 100 * extra_time / allowed));
    for (const auto& [name, evidence] : operators.evidence) {
      const auto errors = operators.failed.find(name);
      summary.entries.push_back({rank, name, errors == operators.failed.end() ? 0 : errors->second,
                                 evidence, since.contains(name) ? since.at(name) : -1});
    }
    history.write(summary);
    if (resources->breakdown.has_happened()) {
      const int job_rank = job_ranks.empty() ? rank : job_ranks[rank];
      summary.breakdown = concat("on rank ", job_rank, ", ", resources->breakdown.reason());
    }
    return summary;
  }

  /// A large job posts details only on request. A small one saves that second merge.
  void publish() {
    if (has_ended) return;
    if (has_given_up() && !std::exchange(has_posted_breakdown, true)) is_published = false;
    if (std::exchange(is_published, true)) return;
    verify::Post post{own_summary(), last_wrong};
    if (!post.summary.breakdown.empty()) return store->publish(post.text());
    verify::PartTexts unasked;
    details.erase(details.begin(), details.upper_bound(complete));
    std::int64_t posted = 0;
    for (const auto& [step, each] : details) {
      if (step > post.summary.step) break;
      if (++posted == kLateSteps) post.summary.step = step;
      for (const Topic topic : {Topic::kCollectives, Topic::kMessages, Topic::kAttachment}) {
        post.digests[{step, topic}] = each.digests_of(topic);
        if (each.requested.contains(topic)) post.details[{step, topic}] = each.details_of(topic);
        if (!is_large()) unasked[{step, topic}] = each.details_of(topic);
      }
    }
    has_backlog = post.summary.step < own.step;
    store->publish(post.text(), text_of_parts(unasked));
  }

  /// Returns nothing while a large job's merge is under way. In a `round` after 0, all ranks wait.
  std::optional<MergedChecks> merge(std::int64_t step, int round, const Collection& given) {
    const std::set<int> gone(given.lost.begin(), given.lost.end());
    const auto scope = [&] {
      verify::CheckMerge::Scope all{
          .step = step, .complete = complete, .shares = bool(given.share)};
      for (int other = 0; other < size; ++other) {
        if (gone.contains(other)) continue;
        all.ranks.push_back(other);
        all.job_ranks.push_back(job_ranks.empty() ? other : job_ranks[other]);
      }
      return all;
    };
    const auto finish = [&](verify::CheckMerge& begun_merge) {
      const Unlocked unlocked(mutex);
      std::string failure;
      MergedChecks merged =
          begun_merge.finish(given.attachments, given.share, [&](const auto& error) {
            failure = message_of(error);
            if (options.on_error) options.on_error(error);
          });
      if (options.is_default && merged.summary.breakdown.empty())
        merged.summary.breakdown = failure.substr(0, failure.find('\n'));
      return merged;
    };
    const std::shared_ptr<verify::SummaryStore> kept = store;  // `finish` may let connect() in.
    if (!is_large() || round > 0) return kept->merge_now(scope(), finish, round, !is_large());

    int merger = size - 1;  // Rank 0 writes the log, and often serves the store.
    while (gone.contains(merger)) --merger;
    const std::int64_t waited = step - awaited.front();
    auto merged = waited > 1 ? kept->poll(step, rank == merger, finish) : std::nullopt;
    // While this rank's device lags behind, those of the others probably do too.
    if (!merged && rank == merger &&
        (own.step > complete || has_given_up() || waited >= kLateSteps))
      kept->begin_merge(scope());
    return merged;
  }

  bool needs_proof(const Summary& all, const StopsForDevice& stops) {
    if (options.is_default || all.entries.empty() || !stops) return options.is_default;
    const Unlocked unlocked(mutex);
    try {
      return stops();
    } catch (const std::exception& error) {
      if (options.on_error) options.on_error(error);
      return true;
    }
  }

  /// A collective that the verifier misjudges fails on all ranks, or from its first check on.
  bool is_proven(const WrongCollective& wrong) const {
    return !wrong.job_ranks.empty() && collectives.verified.contains(wrong.name);
  }

  void take_outcome(const MergedChecks::Check& check, bool shares, VerifierResults& results) {
    const std::int64_t step = check.step;
    if (step <= complete) return;
    auto [counts, wrong, improbable, is_undecided] =
        verify::CollectiveOutcome::parse(check.outcome);
    if (wrong && options.is_default && !is_proven(*wrong)) {
      results.problem =
          "a collective has failed its check, which may be a false alarm: " + wrong->reason;
      return;
    }
    if (check.attachment) results.attachments.emplace_back(step, *check.attachment);
    if (shares && details.contains(step)) results.own_messages[step] = details.at(step).messages;
    for (const auto& [name, count] : counts.verified) collectives.verified[name] += count;
    for (const auto& [name, count] : counts.unverified) collectives.unverified[name] += count;
    collectives.in_part += counts.in_part;
    collectives.not_finite += counts.not_finite;
    if (is_undecided) {
      results.passed = results.is_incomplete = false;
      if (!std::exchange(was_undecided, true)) follow(collective_until, kStepsToDecide);
    }
    if (improbable && !wrong) {
      results.improbable_sums.emplace_back(std::move(*improbable)).step = step;
      results.passed = results.is_incomplete = false;
    }
    if (!wrong) return;
    last_wrong = {step, check.outcome};
    is_published = false;
    wrong->step = step;
    wrong->recurs = std::exchange(had_wrong_collective, true);
    collective_until = -1;
    if (!wrong->recurs) follow(collective_until, kStepsAfterError);
    results.collectives.push_back(std::move(*wrong));
    results.passed = results.is_incomplete = false;
  }

  void answer_requests(const MergedChecks& merged) {
    for (const auto& [part, ranks] : merged.requests) {
      if (!merged.asks(rank, part)) continue;
      details[part.first].requested.insert(part.second);
      is_published = false;
    }
    if (has_backlog) is_published = false;
    publish();
  }

  VerifierResults exchange(std::int64_t step, int round, const Collection& given) {
    publish();
    VerifierResults results;
    const std::int64_t began_in = epoch;
    if (std::optional<MergedChecks> merged = merge(step, round, given)) {
      const bool wants_proof = needs_proof(merged->summary, given.stops);
      if (epoch != began_in) return {};
      if (!merged->failure.empty()) throw Error(merged->failure);
      failures = 0;
      if (!merged->summary.breakdown.empty()) return end_checks(merged->summary.breakdown);
      take_merged(*merged, size - static_cast<int>(given.lost.size()), bool(given.share),
                  wants_proof, results);
      if (round > 0) is_exhausted = !results.step && merged->requests.empty();
      if (is_large()) answer_requests(*merged);
    }
    if (!awaited.empty() && step - awaited.front() >= kLongestMerge) {
      results.problem = concat("its results have not been merged within ", kLongestMerge, " steps");
      complete = awaited.back();  // A backlog would make all later checks late too.
      has_skipped = true;
      is_published = false;
      awaited.clear();
    }
    return options.is_default && !results.problem.empty() ? end_checks(results.problem) : results;
  }

  VerifierResults end_checks(const std::string& reason) {
    has_ended = true;
    end_step();
    messages.reset();
    awaited.clear();
    VerifierResults results;
    results.problem = reason;
    results.has_ended = true;
    return results;
  }

  VerifierResults after_failed_exchange(std::int64_t step, const std::string& problem) {
    if (options.is_default) {
      if (++failures < kStoreAttempts) return {};  // The next step tries again.
      // The other ranks end their checks when they get this post, or when they miss it.
      give_up(problem);
      give_up_on_error([&] { publish(); });
      return end_checks(problem);
    }
    // A large job's answer comes late anyway, so the age of a check does not count its attempts.
    if (!is_large() || ++failures % kStoreAttempts == 0)
      std::erase_if(awaited, [&](std::int64_t each) { return each <= step - kStoreAttempts; });
    VerifierResults results;
    results.problem = problem;
    return results;
  }

  void take_merged(MergedChecks& merged, int ranks, bool shares, bool wants_proof,
                   VerifierResults& results) {
    Summary& all = merged.summary;
    std::erase_if(all.entries, [&](auto& each) { return each.rank < 0 || each.rank >= size; });
    history.read(all);
    const bool has_errors = std::ranges::any_of(all.entries, [&](const Summary::Entry& each) {
      return each.errors > 0 && !is_confirmed(each.rank);
    });
    // Until the others have reported that step, a faulty kernel would look like a faulty device.
    const std::int64_t overdue = merged.began - kLateSteps;
    std::erase_if(all.entries,
                  [&](auto& each) { return each.since > std::max(all.step, overdue); });
    const bool is_under_way = is_large() && (all.step > complete || !merged.requests.empty());
    if (all.step > complete) {
      results.step = all.step;
      results.passed = all.failed_step <= complete;
      results.is_incomplete = !results.passed && !has_errors;
      for (const MergedChecks::Check& check : merged.checks) take_outcome(check, shares, results);
      complete = all.step;
      has_skipped = false;
      if (unshared <= complete) unshared.reset();
    }
    std::erase_if(awaited, [&](std::int64_t each) { return each <= complete; });
    if (!awaited.empty() && awaited.front() <= overdue && !is_under_way) {
      results.problem = concat("rank ", all.slowest, " has not reported the results of its check");
      awaited.clear();
    }
    // A rank that cannot reach the store would not follow a verdict.
    if (!options.is_default || results.step) judge(all, ranks, wants_proof, results);
    // The clocks differ, so only the merged summary can end the extra checks on all ranks at once.
    spent_percent = all.spent_percent;
    if (spent_percent >= 100) error_until = collective_until = -1;
    if (spent_percent >= kPercentForSuspects) suspect_until = -1;
  }

  void judge(const Summary& all, int ranks, bool wants_proof, VerifierResults& results) {
    bool is_open = false;
    auto before = std::exchange(known_errors, {});
    for (const Summary::Entry& entry : all.entries) known_errors[entry.rank] += entry.errors;
    const auto has_new_errors = [&](int other) { return known_errors[other] > before[other]; };
    const std::map<int, verify::RankVerdict> latest = verify::verdicts_of(all, ranks, wants_proof);
    std::set<std::string> explained;  // A device that keeps failing has made these look flaky.
    for (const auto& [other, found] : latest) {
      if (found.verdict.outcome == "device" && has_new_errors(other))
        explained.insert(found.verdict.name);
    }
    for (const auto& [other, found] : latest) {
      const OperatorVerdict &verdict = found.verdict, &known = verdicts[other].verdict;
      if (known.outcome == "device" && verdict.outcome != "software") continue;
      const bool is_explained = verdict.outcome == "transient" && explained.contains(known.name);
      // That the errors of other ranks have expired is no new evidence against this one.
      if (known.outcome == "software" && !has_new_errors(other) && !is_explained) continue;
      if (verdict.outcome != known.outcome) results.verdicts.push_back(verdict);
      if (verdict.outcome == "transient") {
        is_open = true;
        if (found.errors != verdicts[other].errors) follow(error_until, kStepsAfterError);
      }
      verdicts[other] = found;
    }
    if (!is_open) error_until = -1;
  }

  VerifierOptions options;
  std::mutex mutex;
  std::shared_ptr<verify::SummaryStore> store = std::make_shared<verify::SummaryStore>();
  std::vector<int> job_ranks;
  int rank = 0, size = 1;
  std::int64_t epoch = 0;  ///< It grows with each call that outdates a merge under way.

  // This rank's own checks.
  std::optional<std::int64_t> begun;
  std::deque<std::shared_ptr<verify::StepCheck>> checks;  ///< those whose results have not arrived
  std::size_t outdated = 0;  ///< how many of them began before the last restart
  std::unique_ptr<verify::Observer> observer;
  std::shared_ptr<verify::StepCheck> observed;
  std::shared_ptr<verify::MessageLog> messages;  ///< of this step, while all of it is observed
  verify::FirstMessages first_messages;
  verify::MessageCounter counter;
  bool has_messages = false;
  VerifiedOperators operators;
  Summary own;                                   ///< without the entries, which `operators` holds
  std::map<std::string, std::int64_t> since;     ///< as in Summary::Entry
  std::map<std::int64_t, CheckDetails> details;  ///< by step
  std::int64_t last_whole = -1;          ///< the latest check with results that is not only a rest
  std::optional<std::int64_t> unshared;  ///< as Verifier::unshared_error() returns it
  bool is_exhausted = false;             ///< whether collect_posted() can take in no more
  bool is_published = true, has_posted_breakdown = false;
  bool has_backlog = false;   ///< whether its post has had no room for the latest checks
  std::int64_t failures = 0;  ///< of the store, since the last answer
  verify::CallHistory history;
  const std::shared_ptr<verify::Resources> resources = std::make_shared<verify::Resources>();
  const Clock::time_point made = Clock::now();
  std::optional<Clock::time_point> extra_begin;  ///< of this step, if it is an extra check
  Seconds extra_time{0};

  // These are equal on all ranks.
  bool has_ended = false;
  int spent_percent = 0;
  std::optional<std::int64_t> collected;
  std::deque<std::int64_t> awaited;  ///< the verified steps for which summaries are missing
  int rounds = 0;                    ///< the calls of collect_posted() since that step
  std::int64_t complete = -1;
  bool has_skipped = false;  ///< whether `complete` has passed checks that were never merged
  std::int64_t error_until = -1, suspect_until = -1, collective_until = -1, reserve = kReserve;
  VerifiedCollectives collectives;
  bool had_wrong_collective = false, was_undecided = false;
  std::pair<std::int64_t, std::string> last_wrong{-1, ""};  ///< as in Post
  std::map<int, verify::RankVerdict> verdicts;
  std::map<int, std::int64_t> known_errors;  ///< by rank, in the last merged summary
};

Verifier::Verifier(VerifierOptions options) : state_(std::make_unique<State>()) {
  BYZCCL_CHECK(options.every > 0, "every must be positive, got ", options.every);
  BYZCCL_CHECK(options.max_bytes >= 1 << 12 && options.max_bytes <= 1 << 30,
               "max_bytes must be from 4 KiB to 1 GiB, got ", options.max_bytes);
  BYZCCL_CHECK(options.extra_seconds >= 0, "extra_seconds must be at least 0, got ",
               options.extra_seconds);
  BYZCCL_CHECK(options.most_waiting_ranks > 0, "most_waiting_ranks must be positive, got ",
               options.most_waiting_ranks);
  state_->options = std::move(options);
  // If several threads make MKL's first call, one may get a coarse kernel (PyTorch issue 188792).
  at::ones({1}, at::kFloat).sqrt_();
}

// A program must not exit while the merging thread uses the store.
Verifier::~Verifier() { state_->store->await_thread(); }

void Verifier::connect(c10::intrusive_ptr<c10d::Store> store, int rank, int size,
                       std::vector<int> job_ranks) {
  BYZCCL_CHECK(0 <= rank && rank < size, "there is no rank ", rank, " among ", size);
  BYZCCL_CHECK(store || size == 1, "several ranks need a store");
  BYZCCL_CHECK(job_ranks.empty() || std::ssize(job_ranks) == size, "job_ranks must have ", size,
               " entries, got ", job_ranks.size());
  auto other = size > 1 ? std::make_shared<verify::SummaryStore>(std::move(store), rank, size)
                        : std::make_shared<verify::SummaryStore>();
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  s.store.swap(other);  // The old store ends after the lock, because it may belong to Python.
  ++s.epoch;
  s.job_ranks = std::move(job_ranks);
  s.rank = rank;
  s.size = size;
  s.is_published = false;
  // The ranks of a new group may have different histories.
  s.has_ended = false;
  s.failures = 0;
  s.spent_percent = 0;
  s.had_wrong_collective = s.was_undecided = false;
  s.first_messages = {};
  s.last_wrong = {-1, ""};
  s.reserve = kReserve;
  s.complete = s.error_until = s.suspect_until = s.collective_until = -1;
  s.collected.reset();
  s.awaited.clear();
  s.verdicts.clear();
}

bool Verifier::begin_step(std::int64_t step) {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  bool is_check = false;
  s.give_up_on_error([&] { is_check = s.begin_step(step); });
  return is_check;
}

bool Verifier::is_due(std::int64_t step) const {
  const std::lock_guard lock(state_->mutex);
  return state_->is_due(step);
}

void Verifier::verify_rest() {
  const std::lock_guard lock(state_->mutex);
  if (!state_->begun || state_->is_verifying() || state_->has_given_up()) return;
  state_->end_step();
  state_->begin_check(*state_->begun);
  state_->checks.back()->is_rest = true;
}

void Verifier::attach(std::string text) { attach_with_details(std::move(text), ""); }

void Verifier::attach_with_details(std::string text, std::string details) {
  const std::lock_guard lock(state_->mutex);
  if (!state_->begun) return;
  State::CheckDetails& check = state_->details[*state_->begun];
  check.attachment = std::move(text);
  check.attached_details = std::move(details);
  state_->is_published = false;
}

void Verifier::end_step(bool wait) {
  const std::lock_guard lock(state_->mutex);
  if (wait) {
    state_->give_up_on_error([&] { state_->take_results(true); });
    state_->messages.reset();
    state_->store->await_thread();
  } else if (state_->observed && !state_->observed->only_records_messages) {
    state_->end_step();
    state_->record_messages_for_next_step();
  }
}

void Verifier::pause(bool paused) {
  const std::lock_guard lock(state_->mutex);
  if (state_->observed) state_->observed->is_paused = paused;
}

void Verifier::give_up(const std::string& reason) {
  const std::lock_guard lock(state_->mutex);
  state_->give_up(reason);
  state_->give_up_on_error([&] { state_->publish(); });
}

bool Verifier::has_ended() const {
  const std::lock_guard lock(state_->mutex);
  return state_->has_ended;
}

VerifierResults Verifier::collect(std::int64_t step, const std::vector<int>& lost,
                                  const MergeAttachments& merge, const ShareMessages& share) {
  const MergeDetails without_details = [&](std::int64_t checked, const auto& by_rank, const auto&) {
    return merge(checked, by_rank);
  };
  return collect_with_details(step, lost, merge ? without_details : nullptr, share);
}

VerifierResults Verifier::collect_with_details(std::int64_t step, const std::vector<int>& lost,
                                               const MergeDetails& merge,
                                               const ShareMessages& share,
                                               const StopsForDevice& stops) {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  if (s.has_ended) return {};
  s.rounds = 0;
  s.is_exhausted = false;
  // Without other ranks, the results can be read as soon as they have arrived.
  const bool is_due =
      !s.awaited.empty() || (s.size == 1 && (s.own.step > s.complete || s.has_given_up()));
  if (step % kRefillEvery == 0) s.reserve = std::min(kReserve, s.reserve + 1);
  const bool is_periodic = s.begins_period(std::exchange(s.collected, step), step);
  if (is_periodic || s.is_followed(step)) s.awaited.push_back(step);
  if (!is_periodic && s.is_followed(step)) --s.reserve;
  if (!is_due) return {};
  try {
    return s.exchange(step, 0, {lost, merge, share, stops});
  } catch (const std::exception& error) {
    return s.after_failed_exchange(step, "the store has failed: " + message_of(error));
  }
}

Outstanding Verifier::post_collected() {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  const std::int64_t last = s.collected.value_or(-1);
  s.give_up_on_error([&] {
    if (s.observed && !s.observed->only_records_messages && s.observed->step <= last) {
      s.end_step();
      s.record_messages_for_next_step();
    }
    s.take_ended(/*wait=*/true, last);
  });
  s.give_up_on_error([&] { s.publish(); });
  return std::min(s.outstanding(),
                  s.rounds < kMostRounds ? Outstanding::kResults : Outstanding::kMissed);
}

VerifierResults Verifier::collect_posted(const std::vector<int>& lost, const MergeDetails& merge,
                                         const ShareMessages& share, const StopsForDevice& stops) {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  s.is_exhausted = true;
  ++s.rounds;
  if (s.has_ended || !s.collected) return {};
  if (s.is_large()) {
    s.store->await_thread();
    s.store->drop_merge();
  }
  const bool awaits_check = !s.awaited.empty();
  try {
    VerifierResults results = s.exchange(*s.collected, s.rounds, {lost, merge, share, stops});
    // The rest of a step is no check of its own, so it can only fail.
    if (results.passed && !awaits_check && results.attachments.empty()) {
      results.step.reset();
      results.passed = false;
    }
    return results;
  } catch (const std::exception&) {  // The next step tries again, and reports a lasting failure.
    return {};
  }
}

Outstanding Verifier::outstanding() const {
  const std::lock_guard lock(state_->mutex);
  return state_->outstanding();
}

std::optional<std::int64_t> Verifier::unshared_error() const {
  const std::lock_guard lock(state_->mutex);
  return state_->unshared;
}

void Verifier::follow_suspect() {
  const std::lock_guard lock(state_->mutex);
  // Unusual data make suspects too, and must not use up the steps that an error needs.
  if (state_->reserve >= kStepsAfterError + kStepsForSuspect &&
      state_->spent_percent < kPercentForSuspects) {
    state_->follow(state_->suspect_until, kStepsForSuspect);
  }
}

void Verifier::release(int rank) {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  s.verdicts.erase(rank);
  s.awaited.clear();  // The store may still hold the rank's errors.
  ++s.epoch;
  if (s.is_large()) s.store->drop_merge();
  if (rank != s.rank) return;
  s.give_up_on_error([&] { s.take_results(true); });
  s.messages.reset();
  s.operators.failed.clear();
  s.operators.unrepeatable.clear();
  s.operators.evidence.clear();
  s.history.forget_errors();
  s.unshared.reset();
  s.is_published = false;
}

void Verifier::restart() {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  s.end_step();
  s.messages.reset();
  s.store->restart();
  ++s.epoch;
  s.details.clear();
  s.last_wrong = {-1, ""};
  s.outdated = s.checks.size();
  s.own = {};
  s.last_whole = -1;
  s.has_skipped = false;
  if (s.unshared) s.unshared = 0;  // Any later check shares it.
  s.since.clear();
  s.is_published = false;
  s.complete = s.error_until = s.suspect_until = s.collective_until = -1;
  s.begun.reset();
  s.collected.reset();
  s.awaited.clear();
}

VerifiedOperators Verifier::operators() const {
  const std::lock_guard lock(state_->mutex);
  return state_->operators;
}

VerifiedOperators Verifier::current() const {
  const std::lock_guard lock(state_->mutex);
  return state_->checks.empty() ? VerifiedOperators() : state_->checks.back()->counts();
}

VerifiedCollectives Verifier::collectives() const {
  const std::lock_guard lock(state_->mutex);
  return state_->collectives;
}

}  // namespace byzccl::torch
