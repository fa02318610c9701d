// SPDX-License-Identifier: MIT
// Which steps are verified, and what the ranks conclude from the results.
//
// A rank publishes its Summary, followed by the details of its latest checks. One rank merges them
// (summary_store.hpp). If a rank is late, they all see that, and collect again in the next step.

#include <ATen/ops/ones.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <chrono>
#include <deque>
#include <limits>
#include <mutex>
#include <utility>

#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/verify/call_history.hpp"
#include "torch_ext/csrc/verify/collective_records.hpp"
#include "torch_ext/csrc/verify/fields.hpp"
#include "torch_ext/csrc/verify/message_numbers.hpp"
#include "torch_ext/csrc/verify/observer.hpp"
#include "torch_ext/csrc/verify/summary_store.hpp"
#include "torch_ext/csrc/verify/verdicts.hpp"

namespace byzccl::torch {
namespace {

using verify::FieldReader;
using verify::FieldWriter;
using verify::Summary;
using Seconds = std::chrono::duration<double>;

constexpr std::int64_t kStoreAttempts = 3;
/// The steps for which a late summary is awaited. A host can be several steps ahead of its GPU.
constexpr std::int64_t kLateSteps = 16;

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

}  // namespace

struct Verifier::State {
  /// What a rank publishes of one check, until all ranks have reported that check.
  struct CheckDetails {
    verify::CollectiveRecords collectives;
    verify::MessageRecords messages;
    std::string attachment;
  };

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
    if (const auto ended = std::exchange(observed, nullptr)) ended->collectives.end();
    has_messages |= messages && !messages->is_empty();
    observer.reset();
    if (const auto begin = std::exchange(extra_begin, {})) extra_time += Clock::now() - *begin;
  }

  bool is_due(std::int64_t step) const { return begins_period(begun, step) || is_followed(step); }
  bool is_verifying() const { return observed && !observed->only_records_messages; }

  void observe(const std::shared_ptr<verify::StepCheck>& check) {
    check->messages = messages;
    observed = check;
    observer.emplace(check);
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
    out.messages.has_previous = previous != nullptr;
    if (previous && !previous->report(out.messages.previous, wait)) return false;
    if (!check.messages->report(out.messages.current, wait)) return false;
    for (const auto& [name, count] : check.messages->unverified())
      out.collectives.unverified[name] += count;
    first_messages.add(out.messages);
    return true;
  }

  void take_results(bool wait) {
    end_step();
    for (; !checks.empty(); checks.pop_front()) {
      const std::optional<VerifiedOperators> results = checks.front()->results(wait);
      if (!results) return;
      if (outdated == 0 && !take_details(*checks.front(), wait)) return;
      for (const auto& [name, evidence] : results->evidence) {
        const bool is_new = results->failed.contains(name) ? !operators.failed.contains(name)
                                                           : !operators.evidence.contains(name);
        if (is_new && outdated == 0) since[name] = checks.front()->step;
      }
      verify::operator+=(operators, *results);
      history.add(checks.front()->checked_calls());
      is_published = false;
      if (outdated > 0) {
        --outdated;
        continue;
      }
      while (std::ssize(details) > kLateSteps) details.erase(details.begin());
      const bool has_failed = !results->failed.empty();
      const bool is_empty = !has_failed && verify::total(results->verified) == 0;
      // An optimizer may have an empty shard, or kernels of its own. That must fail no other check.
      if (is_empty && checks.front()->is_rest) continue;
      own.step = checks.front()->step;
      if (has_failed || is_empty) own.failed_step = own.step;
    }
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
    return summary;
  }

  void publish() {
    if (std::exchange(is_published, true)) return;
    FieldWriter out;
    out << own_summary().text() << last_wrong.first << last_wrong.second;
    std::erase_if(details, [&](const auto& each) { return each.first <= complete; });
    for (const auto& [step, each] : details) {
      if (step > own.step) continue;
      out << step << each.collectives.text() << each.messages.text(first_messages.by_end)
          << each.attachment;
    }
    store.publish(std::move(out.bytes));
  }

  /// Returns the merged Summary, followed by the outcome of each check that is now complete.
  std::string merge(const std::vector<int>& present, const std::vector<std::string>& texts,
                    const MergeAttachments& merge_attachments, const ShareMessages& share) const {
    Summary all;
    all.step = std::numeric_limits<std::int64_t>::max();
    std::map<std::int64_t, std::map<int, std::string_view>> records;
    std::map<std::int64_t, std::multimap<int, std::string_view>> links;
    std::map<std::int64_t, std::map<int, std::string>> attached;
    std::pair<std::int64_t, std::string_view> wrong{-1, ""};
    for (std::size_t i = 0; i < present.size(); ++i) {
      FieldReader in(texts[i]);
      Summary one = Summary::parse(in.text());
      const int job_rank = job_ranks.empty() ? present[i] : job_ranks[present[i]];
      one.slowest = job_rank;
      all.merge(one);
      const decltype(wrong) known{in.number(), in.text()};
      if (!known.second.empty()) wrong = std::max(wrong, known);
      while (in.has_more()) {
        const std::int64_t step = in.number();
        records[step][job_rank] = in.text();
        links[step].emplace(job_rank, in.text());
        if (const auto text = in.text(); !text.empty()) attached[step][present[i]] = text;
      }
    }
    FieldWriter outcomes;
    if (wrong.first >= 0) outcomes << wrong.first << wrong.second << "";
    for (const auto& [step, by_rank] : records) {
      if (step <= std::max(complete, wrong.first) || step > all.step) continue;
      std::string lone_calls, lone_ends;
      verify::CollectiveOutcome outcome =
          verify::judge_collectives(by_rank, share ? &lone_calls : nullptr);
      verify::judge_messages(links[step], outcome, share ? &lone_ends : nullptr);
      FieldWriter attachment;
      try {
        if (!lone_calls.empty() || !lone_ends.empty())
          share(step, (FieldWriter() << lone_calls << lone_ends).bytes);
        if (merge_attachments && attached.contains(step)) {
          for (const int other : present) attached[step].try_emplace(other);
          attachment << merge_attachments(step, attached[step]);
        }
      } catch (const std::exception& error) {
        all.failed_step = std::max(all.failed_step, step);
        if (options.on_error) options.on_error(error);
      }
      outcomes << step << outcome.text() << attachment.bytes;
    }
    return (FieldWriter() << all.text()).bytes + outcomes.bytes;
  }

  /// Reads one check's part of what merge() has returned.
  void take_outcome(FieldReader& in, VerifierResults& results) {
    const std::int64_t step = in.number();
    const std::string_view outcome = in.text(), attached = in.text();
    if (step <= complete) return;
    auto [counts, wrong, is_undecided] = verify::CollectiveOutcome::parse(outcome);
    if (FieldReader attachment(attached); attachment.has_more()) {
      results.attachments.emplace_back(step, attachment.text());
    }
    for (const auto& [name, count] : counts.verified) collectives.verified[name] += count;
    for (const auto& [name, count] : counts.unverified) collectives.unverified[name] += count;
    collectives.in_part += counts.in_part;
    collectives.not_finite += counts.not_finite;
    if (is_undecided) {
      results.passed = false;
      if (!std::exchange(was_undecided, true)) follow(collective_until, kStepsToDecide);
    }
    if (!wrong) return;
    last_wrong = {step, std::string(outcome)};
    is_published = false;
    wrong->step = step;
    wrong->recurs = std::exchange(had_wrong_collective, true);
    collective_until = -1;
    if (!wrong->recurs) follow(collective_until, kStepsAfterError);
    results.collectives.push_back(std::move(*wrong));
    results.passed = false;
  }

  VerifierResults exchange(std::int64_t step, const std::vector<int>& lost,
                           const MergeAttachments& merge_attachments, const ShareMessages& share) {
    std::vector<int> present;
    for (int other = 0; other < size; ++other) {
      if (std::ranges::count(lost, other) == 0) present.push_back(other);
    }
    publish();
    const std::string merged = store.merged(step, present, [&](const auto& texts) {
      return merge(present, texts, merge_attachments, share);
    });
    if (merged.empty()) throw Error("the rank that merges the results has not answered");
    FieldReader in(merged);
    Summary all = Summary::parse(in.text());
    std::erase_if(all.entries, [&](auto& each) { return each.rank < 0 || each.rank >= size; });
    history.read(all);
    // Until the others have reported that step, a faulty kernel would look like a faulty device.
    std::erase_if(all.entries,
                  [&](auto& each) { return each.since > std::max(all.step, step - kLateSteps); });
    VerifierResults results;
    if (all.step > complete) {
      results.step = all.step;
      results.passed = all.failed_step <= complete;
      while (in.has_more()) take_outcome(in, results);
      complete = all.step;
    }
    std::erase_if(awaited, [&](std::int64_t each) { return each <= complete; });
    if (!awaited.empty() && step - awaited.front() >= kLateSteps) {
      results.problem = concat("rank ", all.slowest, " has not reported the results of its check");
      awaited.clear();
    }
    judge(all, static_cast<int>(present.size()), results);
    // The clocks differ, so only the merged summary can end the extra checks on all ranks at once.
    spent_percent = all.spent_percent;
    if (spent_percent >= 100) error_until = collective_until = -1;
    if (spent_percent >= kPercentForSuspects) suspect_until = -1;
    return results;
  }

  void judge(const Summary& all, int ranks, VerifierResults& results) {
    bool is_open = false;
    auto before = std::exchange(known_errors, {});
    for (const Summary::Entry& entry : all.entries) known_errors[entry.rank] += entry.errors;
    for (const auto& [other, found] : verify::verdicts_of(all, ranks)) {
      const OperatorVerdict &verdict = found.verdict, &known = verdicts[other].verdict;
      if (known.outcome == "device" && verdict.outcome != "software") continue;
      // That the errors of other ranks have expired is no new evidence against this one.
      if (known.outcome == "software" && known_errors[other] <= before[other]) continue;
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
  verify::SummaryStore store;
  std::vector<int> job_ranks;
  int rank = 0, size = 1;

  // This rank's own checks.
  std::optional<std::int64_t> begun;
  std::deque<std::shared_ptr<verify::StepCheck>> checks;  ///< those whose results have not arrived
  std::size_t outdated = 0;  ///< how many of them began before the last restart
  std::optional<verify::Observer> observer;
  std::shared_ptr<verify::StepCheck> observed;
  std::shared_ptr<verify::MessageLog> messages;  ///< of this step, while all of it is observed
  verify::FirstMessages first_messages;
  verify::MessageCounter counter;
  bool has_messages = false;
  VerifiedOperators operators;
  Summary own;                                   ///< without the entries, which `operators` holds
  std::map<std::string, std::int64_t> since;     ///< as in Summary::Entry
  std::map<std::int64_t, CheckDetails> details;  ///< by step
  bool is_published = true;
  verify::CallHistory history;
  const std::shared_ptr<verify::Resources> resources = std::make_shared<verify::Resources>();
  const Clock::time_point made = Clock::now();
  std::optional<Clock::time_point> extra_begin;  ///< of this step, if it is an extra check
  Seconds extra_time{0};

  // These are equal on all ranks.
  int spent_percent = 0;
  std::optional<std::int64_t> collected;
  std::deque<std::int64_t> awaited;  ///< the verified steps for which summaries are missing
  std::int64_t complete = -1;
  std::int64_t error_until = -1, suspect_until = -1, collective_until = -1, reserve = kReserve;
  VerifiedCollectives collectives;
  bool had_wrong_collective = false, was_undecided = false;
  /// The step and the outcome. They are published again, for a rank whose store has failed then.
  std::pair<std::int64_t, std::string> last_wrong{-1, ""};
  std::map<int, verify::RankVerdict> verdicts;
  std::map<int, std::int64_t> known_errors;  ///< by rank, in the last merged summary
};

Verifier::Verifier(VerifierOptions options) : state_(std::make_unique<State>()) {
  BYZCCL_CHECK(options.every > 0, "every must be positive, got ", options.every);
  BYZCCL_CHECK(options.max_bytes >= 1 << 12 && options.max_bytes <= 1 << 30,
               "max_bytes must be from 4 KiB to 1 GiB, got ", options.max_bytes);
  BYZCCL_CHECK(options.extra_seconds >= 0, "extra_seconds must be at least 0, got ",
               options.extra_seconds);
  state_->options = std::move(options);
  // If several threads make MKL's first call, one may get a coarse kernel (PyTorch issue 188792).
  at::ones({1}, at::kFloat).sqrt_();
}

Verifier::~Verifier() = default;

void Verifier::connect(c10::intrusive_ptr<c10d::Store> store, int rank, int size,
                       std::vector<int> job_ranks) {
  BYZCCL_CHECK(0 <= rank && rank < size, "there is no rank ", rank, " among ", size);
  BYZCCL_CHECK(store || size == 1, "several ranks need a store");
  BYZCCL_CHECK(job_ranks.empty() || std::ssize(job_ranks) == size, "job_ranks must have ", size,
               " entries, got ", job_ranks.size());
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  s.store = size > 1 ? verify::SummaryStore(std::move(store), rank) : verify::SummaryStore();
  s.job_ranks = std::move(job_ranks);
  s.rank = rank;
  s.size = size;
  s.is_published = false;
  // The ranks of a new group may have different histories.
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
  s.take_results(false);
  s.publish();
  auto previous = std::exchange(s.messages, std::make_shared<verify::MessageLog>());
  if (!s.begins_period(std::exchange(s.begun, step), step)) {
    if (!s.is_followed(step)) {
      s.record_messages_for_next_step();
      return false;
    }
    s.extra_begin = Clock::now();
  }
  s.begin_check(step);
  s.checks.back()->previous_messages = std::move(previous);
  return true;
}

bool Verifier::is_due(std::int64_t step) const {
  const std::lock_guard lock(state_->mutex);
  return state_->is_due(step);
}

void Verifier::verify_rest() {
  const std::lock_guard lock(state_->mutex);
  if (!state_->begun || state_->is_verifying()) return;
  state_->end_step();
  state_->begin_check(*state_->begun);
  state_->checks.back()->is_rest = true;
}

void Verifier::attach(std::string text) {
  const std::lock_guard lock(state_->mutex);
  if (!state_->begun) return;
  state_->details[*state_->begun].attachment = std::move(text);
  state_->is_published = false;
}

void Verifier::end_step(bool wait) {
  const std::lock_guard lock(state_->mutex);
  if (wait) {
    state_->take_results(true);
    state_->messages.reset();
  } else if (state_->is_verifying()) {
    state_->end_step();
    state_->record_messages_for_next_step();
  }
}

void Verifier::pause(bool paused) {
  const std::lock_guard lock(state_->mutex);
  if (state_->observed) state_->observed->is_paused = paused;
}

VerifierResults Verifier::collect(std::int64_t step, const std::vector<int>& lost,
                                  const MergeAttachments& merge, const ShareMessages& share) {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  // Without other ranks, the results can be read as soon as they have arrived.
  const bool is_due = !s.awaited.empty() || (s.size == 1 && s.own.step > s.complete);
  if (step % kRefillEvery == 0) s.reserve = std::min(kReserve, s.reserve + 1);
  const bool is_periodic = s.begins_period(std::exchange(s.collected, step), step);
  if (is_periodic || s.is_followed(step)) s.awaited.push_back(step);
  if (!is_periodic && s.is_followed(step)) --s.reserve;
  if (!is_due) return {};
  try {
    return s.exchange(step, lost, merge, share);
  } catch (const std::exception& error) {
    std::erase_if(s.awaited, [&](std::int64_t each) { return each <= step - kStoreAttempts; });
    VerifierResults results;
    results.problem = "the store has failed: " + message_of(error);
    return results;
  }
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
  if (rank != s.rank) return;
  s.take_results(true);
  s.messages.reset();
  s.operators.failed.clear();
  s.operators.unrepeatable.clear();
  s.operators.evidence.clear();
  s.history.forget_errors();
  s.is_published = false;
}

void Verifier::restart() {
  const std::lock_guard lock(state_->mutex);
  State& s = *state_;
  s.end_step();
  s.messages.reset();
  s.store.restart();
  s.details.clear();
  s.last_wrong = {-1, ""};
  s.outdated = s.checks.size();
  s.own = {};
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
