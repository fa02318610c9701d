// SPDX-License-Identifier: MIT
// A rank whose wait fails keeps its connections open, and does the following:
//
// 1. It writes a fault report to the store (fault_report.hpp).
// 2. It reads the other reports for a grace period, or until no further one could change the
//    outcome. Ranks that have not failed answer from a thread (failure_watch.hpp). A live rank that
//    cannot answer in that time counts as stopped.
// 3. It decides whom to blame, and writes that verdict unless one exists. The first one stands, and
//    every rank throws it and aborts its transport. Reports that are written later cannot make a
//    rank that has answered look late.
// 4. It contests a verdict that contradicts its own observations (verdict.hpp). It then blames what
//    the reports indicate, and never itself.
//
// An ordinary exchange ends without a commit, so one rank may finish a call that fails on another.
// csrc/recovery/survival.hpp adds the commit.

#include "csrc/faults/faults.hpp"

#include <algorithm>
#include <exception>
#include <optional>
#include <utility>

#include "csrc/faults/accusations.hpp"
#include "csrc/faults/large_groups.hpp"
#include "csrc/faults/missed_ranks.hpp"
#include "csrc/faults/ranks.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/faults/verdict.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {
namespace {

using std::chrono::milliseconds;
using Kind = FaultReport::Kind;

const std::string kVerdictKey = "byzccl/verdict";
/// Set as soon as any fault report exists, so that ranks poll one key instead of n.
const std::string kAlarmKey = "byzccl/alarm";

/// How long a failing rank reads the reports of the others. The full period is only needed if two
/// or more ranks are silent, or one that could confirm an accusation: a victim on a busy machine
/// needs time to write, or it is blamed with the culprit. The period is well below the timeout,
/// because a rank that sees a closed connection must reach a verdict before more distant ranks time
/// out on peers that are merely waiting too.
milliseconds grace(milliseconds timeout) {
  return std::clamp(timeout / 3, milliseconds(50), milliseconds(5000));
}

constexpr milliseconds kStorePause{5};

/// Whether no report or answer that may still arrive could change who is blamed. While two ranks
/// are silent, one may be a victim that is about to write. Ranks that time out together write one
/// after the other, so the same holds for the last silent rank, unless all others saw it close its
/// connections or it has had time to answer. If no rank would be blamed yet, a rank that is still
/// waiting is about to report for whom. The victims of one culprit also write one after the other,
/// so the first is not blamed with it before the others have had time to answer.
bool all_explained(const Statements& words, int n) {
  const bool gave_up =
      words.any_report([](const FaultReport& report) { return report.kind == Kind::kGaveUp; });
  const std::vector<Accusation> accusations = accusations_in(words);
  const bool proven = !accusations.empty() && accusations.front().is_confirmed &&
                      accusations.front().peers.size() < 3;
  if (gave_up) return true;
  if (words.early && may_single_out(words, n)) return false;
  if (proven) return true;
  const int silent = words.silent(n);
  const std::vector<int> suspects = suspects_of(words, n);
  if (silent == 0) {
    return suspects.empty() ? std::ssize(words.fault_reports) == n
                            : !may_be_decided(suspects, words);
  }
  if (silent > 1 || suspects.size() != 1) return false;
  const auto misses_it = [&](const FaultReport& report) {
    return contains(report.peers, suspects.front());
  };
  const auto has_lost_it = [&](const auto& entry) {
    return entry.second.kind == Kind::kGone && misses_it(entry.second);
  };
  return std::ranges::all_of(words.fault_reports, has_lost_it) ||
         (!words.early && words.any_report(misses_it));
}

void write(Store& store, int rank, const FaultReport& fault_report) {
  store.put_first(fault_report_key(rank), to_text(fault_report));
  store.put(kAlarmKey, "!");
}

/// Adds the peers that rank `me` misses by now to its report, and updates the store, which must
/// hold the evidence for the verdict. The peer whose wait failed stays first.
void look_again(Store& store, const Witness& witness, bool at_the_end, int me, Statements& words) {
  std::vector<int> missed;
  if (witness.lost) missed = witness.lost();
  if (at_the_end && witness.missing) {
    for (const int peer : witness.missing()) {
      if (!words.has(peer)) missed.push_back(peer);
    }
  }
  FaultReport& own = words.fault_reports.at(me);
  const std::string before = to_text(own);
  for (const int peer : missed) {
    if (!contains(own.peers, peer)) own.peers.push_back(peer);
  }
  const std::string after = to_text(own);
  if (after != before && store.get(fault_report_key(me)) == before)
    store.put(fault_report_key(me), after);
}

std::optional<Verdict> standing_verdict(Transport& transport) {
  const std::optional<std::string> text = transport.store().get(kVerdictKey);
  return text ? parse_verdict(*text, transport.size()) : std::nullopt;
}

TransportError error_of(const Verdict& verdict) {
  return TransportError(verdict.message, verdict.suspects, verdict.contested);
}

Verdict verdict_on(const Statements& words, int n, milliseconds timeout,
                   const std::string& context) {
  const std::vector<int> suspects = suspects_of(words, n);
  return {suspects, concat(explain_suspects(suspects, words, timeout), " (", context, ")")};
}

/// Whether `standing` blames the same ranks as this rank's own verdict. It is then accepted without
/// the checks of agrees(): if one rank gave up, others that this rank misses may not have had time
/// to answer. This does not apply if this rank is blamed or saw a protocol violation.
bool is_alike(const Verdict& standing, const Verdict& own, const FaultReport& seen, int me) {
  return standing.suspects == own.suspects && !contains(own.suspects, me) &&
         seen.kind != Kind::kLied;
}

/// One rank's part in the agreement. Its methods throw if the store is unreachable.
class VerdictAgreement {
 public:
  VerdictAgreement(Transport& transport, const Witness& witness, milliseconds timeout,
                   const std::string& context)
      : transport_(transport),
        store_(transport.store()),
        witness_(witness),
        timeout_(timeout),
        context_(context),
        n_(transport.size()),
        me_(transport.rank()),
        others_(transport, witness.since, timeout) {}

  Verdict run() {
    report();
    const bool trusts_readers = is_large_group(n_) && !witness_.is_checked && witness_.f == 1;
    return trusts_readers ? agree_through_readers() : agree_by_reading_all();
  }

 private:
  /// Ends the reading of a rank that another reader has overtaken.
  class Overtaken : public std::exception {};

  void report() {
    standing_ = standing_verdict(transport_);
    FaultReport& seen = words_.fault_reports[me_] = witness_.seen;
    seen.after_verdict = standing_.has_value();
    words_.ranks_per_voter = witness_.ranks_per_voter;
    words_.f = witness_.f;
    words_.job_ranks = witness_.job_ranks;
    try {
      write(store_, me_, seen);
    } catch (const std::exception&) {
      // A store that keeps a copy on each rank still has the verdict after its host has exited.
      if (!standing_verdict(transport_)) throw;
    }
  }

  Verdict agree_by_reading_all() {
    const Deadline start = Clock::now();
    std::function<void()> close = witness_.close;
    while (true) {
      if (!standing_) standing_ = standing_verdict(transport_);
      if (standing_ && close) std::exchange(close, nullptr)();
      if (!standing_) others_.read(words_);
      if (standing_ && !others_.read_again(words_)) return accept_or_contest();
      words_.early = Clock::now() < start + time_to_answer(timeout_);
      const bool is_over = Clock::now() >= start + grace(timeout_);
      if (standing_ && (is_over || agrees(*standing_, words_, me_, n_))) return accept_or_contest();
      if (!standing_ && (is_over || all_explained(words_, n_))) {
        if (std::optional<Verdict> outcome = propose(is_over)) return *outcome;
        continue;
      }
      pause_for(kStorePause);
    }
  }

  Verdict agree_through_readers() {
    const Clock::duration pause = polling_pause(n_);
    // The other ranks poll the store less often, and so learn of the failure later.
    const Clock::duration period = grace(timeout_) + 2 * pause;
    const Deadline answered = Clock::now() + time_to_answer(timeout_) + 2 * pause;
    const Deadline end = Clock::now() + period;
    for (ReaderElection election(transport_, period); !standing_ && !finds_verdict();) {
      if (!election.should_read()) {
        pause_for(pause);
      } else if (std::optional<Verdict> outcome = read_for_all()) {
        return *outcome;
      }
    }
    if (standing_ && witness_.close) witness_.close();
    words_.examined = {me_};  // This stays if the store is gone.
    for (Clock::duration backoff = pause;; backoff *= 2) {
      const Deadline now = Clock::now();
      if (!others_.read_sample(words_, standing_.value_or(Verdict{}).suspects)) break;
      words_.early = now < answered;
      if (now >= end || (standing_ && agrees(*standing_, words_, me_, n_))) break;
      pause_for(std::min(backoff, end - now));
    }
    return accept_or_contest();
  }

  /// Returns whether the store has a verdict, even an unreadable one.
  bool finds_verdict() {
    const std::optional<std::string> text = store_.get(kVerdictKey);
    if (text) standing_ = parse_verdict(*text, n_);
    return text.has_value();
  }

  /// The grace period is over, so one pass suffices. Returns what propose() returns.
  std::optional<Verdict> read_for_all() {
    try {
      others_.read(words_, [this] {
        if (finds_verdict()) throw Overtaken();
      });
    } catch (const Overtaken&) {
      return std::nullopt;
    }
    return finds_verdict() ? std::nullopt : propose(true);
  }

  /// Returns the outcome, or nullopt if another rank's verdict came first and must be checked.
  std::optional<Verdict> propose(bool at_the_end) {
    look_again(store_, witness_, at_the_end, me_, words_);
    const Verdict own = verdict_on(words_, n_, timeout_, context_);
    if (is_large_group(n_)) cite_witnesses(store_, own.suspects, words_);
    const std::string text = store_.put_first(kVerdictKey, to_text(own));
    standing_ = parse_verdict(text, n_);
    if (!standing_) return accept_or_contest();
    if (text == to_text(own) || is_alike(*standing_, own, witness_.seen, me_)) return standing_;
    return std::nullopt;
  }

  Verdict accept_or_contest() const {
    if (standing_ && agrees(*standing_, words_, me_, n_)) return *standing_;
    const Verdict own = verdict_on(words_, n_, timeout_, context_);
    if (!standing_) return contested({{}, "(unreadable)"}, own, me_);  // Others' may differ.
    return is_alike(*standing_, own, witness_.seen, me_)
               ? *standing_
               : contested(*standing_, own, me_, witness_.job_ranks);
  }

  Transport& transport_;
  Store& store_;
  const Witness& witness_;
  const milliseconds timeout_;
  const std::string& context_;
  const int n_;
  const int me_;
  ReportReader others_;
  Statements words_;
  std::optional<Verdict> standing_;  // the verdict in the store, once a readable one was found
};

Verdict verdict_without_store(Transport& transport, const Witness& witness, milliseconds timeout,
                              const std::string& context, const std::exception& cause) {
  const int n = transport.size();
  const int me = transport.rank();
  FaultReport seen = witness.seen;
  seen.everybody = seen.peers.empty() && n == 2;
  const bool misses = misses_ranks(seen);
  const Statements words{
      .fault_reports = {{me, seen}}, .present = {}, .job_ranks = witness.job_ranks};
  if (misses && n == 2) return verdict_on(words, n, timeout, context);
  if (!misses) {  // this rank observed the fault directly
    return {seen.peers, concat(explain_suspects(seen.peers, words, timeout), " (", context, ")")};
  }
  // Without a store, it is unknown whether the other ranks are alive.
  const std::string saw = seen.detail.empty() ? explain_suspects({}, words, timeout) : seen.detail;
  if (dynamic_cast<const NoStoreError*>(&cause) != nullptr) {
    return {{},
            concat("no rank can be named, because the store could not be set up: ", cause.what(),
                   seen.detail.empty() ? "" : "; ", seen.detail, " (", context, ")")};
  }
  const int host = transport.store().host();
  if (host >= 0 && host != me) {
    return {{host},
            concat("rank ", witness.job_ranks.of(host),
                   ", which hosts the store, is out of reach: the ranks ",
                   "cannot agree any more whom to name; ", saw, " (", context, ")")};
  }
  return {{},
          concat("the store is out of reach: the ranks cannot agree any more whom to name; ", saw,
                 " (", context, ")")};
}

}  // namespace

TransportError judge(Transport& transport, const Witness& witness, milliseconds timeout,
                     const std::string& context) {
  try {
    return error_of(VerdictAgreement(transport, witness, timeout, context).run());
  } catch (const std::exception& cause) {
    return error_of(verdict_without_store(transport, witness, timeout, context, cause));
  }
}

std::optional<TransportError> verdict_against(Transport& transport) noexcept {
  try {
    const std::optional<Verdict> standing = standing_verdict(transport);
    if (standing && contains(standing->suspects, transport.rank())) return error_of(*standing);
  } catch (...) {  // judge() reports a store failure, if it is called
  }
  return std::nullopt;
}

std::optional<bool> look_for_failure(Transport& transport) noexcept {
  try {
    return transport.store().get(kAlarmKey).has_value();
  } catch (...) {
    return std::nullopt;
  }
}

bool somebody_failed(Transport& transport) noexcept {
  return look_for_failure(transport).value_or(false);
}

std::vector<std::string> failure_keys(int n) {
  std::vector<std::string> keys = keys_of_large_group(n);
  keys.insert(keys.end(), {kVerdictKey, kAlarmKey});
  for (int rank = 0; rank < n; ++rank) {
    keys.push_back(fault_report_key(rank));
    keys.push_back(presence_key(rank));
  }
  return keys;
}

Answer answer(Transport& transport, Answer own, const Answer& before) noexcept {
  try {
    Store& store = transport.store();
    // Once a verdict exists, a peer may be late only because it is handling the failure.
    if (own.awaited >= 0 && store.get(kVerdictKey)) {
      own.awaited = before.awaited;
      // A cycle must stay as the verdict found it, unless the stored verdict is unreadable.
      if (standing_verdict(transport)) own.stuck_on = before.stuck_on;
    }
    store.put(presence_key(transport.rank()), to_text(own));
  } catch (...) {  // the failing ranks cannot reach the store either
  }
  return own;
}

void withdraw_answer(Transport& transport) noexcept {
  try {
    transport.store().put(presence_key(transport.rank()), "");
  } catch (...) {  // then the others cannot read it either
  }
}

void announce(Transport& transport, const std::string& reason) noexcept {
  try {
    write(transport.store(), transport.rank(), {Kind::kGaveUp, {transport.rank()}, reason});
  } catch (...) {  // the others will see the connection close
  }
}

milliseconds poll_interval(milliseconds timeout) {
  return std::clamp(timeout / 20, milliseconds(10), milliseconds(1000));
}

milliseconds time_to_answer(milliseconds timeout) { return 3 * poll_interval(timeout); }

milliseconds time_to_be_stuck(milliseconds timeout) {
  return std::max(timeout / 2, 3 * grace(timeout) / 2);
}

}  // namespace byzccl::collective
