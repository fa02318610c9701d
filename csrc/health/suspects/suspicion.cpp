// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/suspicion.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "csrc/health/suspects/peers.hpp"
#include "csrc/health/suspects/rule_traits.hpp"

namespace byzccl::health {

void Suspicion::Criterion::add(bool is_bad, std::int64_t needed, std::int64_t window,
                               bool stands_out) {
  if (!is_bad && history.empty()) return;
  const bool counts = is_bad && stands_out;
  history.add(is_bad, window);
  unusual.add(counts, window);
  holds = !unusual.empty() && (holds || (counts && history.count() >= needed));
}

void Suspicion::State::add_distance(std::int64_t step, const RankSight& sight, const Limits& limits,
                                    bool stands_out) {
  const bool is_bad = sight.is_outlier(limits.threshold);
  streak = is_bad ? streak + 1 : 0;
  last = static_cast<const watch::Sight&>(sight);
  // While a GradScaler searches for its scale, healthy ranks overflow until steps fail.
  const bool counts_at_once = !sight.finite && !sight.failed;
  frequent.add(is_bad, counts_at_once ? 1 : limits.k, limits.m, stands_out);
  // Healthy ranks can have infinite ratios: they overflow under a GradScaler, and under Join they
  // differ from the zeros of those that have run out of data.
  const bool is_finite_outlier = is_bad && std::isfinite(sight.ratio);
  far = is_finite_outlier ? far + 1 : 0;
  if (!frequent.holds) {
    lasted.reset();
  } else if (far >= limits.lasting()) {
    lasted = Spell{far, step, std::sqrt(sight.ratio)};
  }
  if (frequent.holds && !rare.holds) {
    rare = {};  // A single burst must not keep it a suspect for the long window.
  } else {
    const bool is_huge = is_finite_outlier && sight.ratio > limits.huge();
    rare.add(is_huge, limits.k, limits.long_window(), stands_out);
  }
}

void Suspicion::State::add(std::int64_t step, const RankSight& sight, const Limits& limits,
                           const std::string& order_finding, bool stands_out) {
  const bool was_firm = is_firm();
  const bool is_bad = sight.is_outlier(limits.threshold);
  if (is_bad || !std::isnan(sight.ratio)) add_distance(step, sight, limits, stands_out);
  if (sight.zero) zeros.add(*sight.zero, limits.k, limits.m, stands_out);
  if (is_firm()) {
    // Firm evidence makes it a new suspect, even if weaker evidence has named it before.
    if (!was_firm) since = step;
    altered = {};
    finding.clear();
  } else {
    altered.add(sight.flagged, limits.lasting(), limits.m, /*stands_out=*/true);
    finding = order_finding;
    if (!altered.holds && finding.empty()) {
      since.reset();
    } else if (!since || was_firm) {
      since = step;
    }
  }
  if ((is_bad || sight.is_zero()) && !first_bad) first_bad = step;
  if (!sight.finite) ++not_finite;
  if (sight.flagged) ++flagged;
  if (sight.excluded) ++excluded;
  if (sight.member) member = sight.member;
}

Suspicion::Suspicion(int n, const Limits& limits, std::string kind, bool is_relative)
    : limits_(limits), kind_(std::move(kind)), is_relative_(is_relative), states_(n), sights_(n) {
  if (is_relative) events_.fill(std::vector<Events>(n));
}

Observation Suspicion::observe(std::int64_t step, watch::Reports reports,
                               const Circumstances& known,
                               const std::map<int, std::string>& findings) {
  Observation sights = observe_ranks(reports, limits_.threshold, known);
  BYZCCL_CHECK(sights.size() == states_.size(), "the watch has ", states_.size(), " ", kind_,
               "s, but a report has ", sights.size());
  std::set<int> unusual;
  if (is_relative_) {
    if (const std::vector<int> bad = add_events(reports, sights); !bad.empty())
      unusual = standing_out(bad, sights, tolerated(Rule::parse(reports.front()->rule), size()));
  }
  const std::string none;
  for (int rank = 0; rank < size(); ++rank) {
    State& state = states_[rank];
    const bool was_firm = state.is_firm();
    const auto finding = findings.find(rank);
    state.add(step, sights[rank], limits_, finding == findings.end() ? none : finding->second,
              !is_relative_ || unusual.contains(rank));
    if (was_firm && !state.is_firm()) clear_events(rank);
  }
  next_step_ = step + 1;
  ++steps_;
  sights_ = sights;
  is_enforced_ = reports.front()->enforced;
  return sights;
}

/// Returns the ranks against which the step can be evidence.
std::vector<int> Suspicion::add_events(watch::Reports reports, const Observation& sights) {
  const std::int64_t window = limits_.long_window();
  const bool has_failed = std::ranges::any_of(reports, &Report::failed);
  // A step in which all ranks overflow blames none of them.
  const bool all_overflow = has_failed && std::ranges::all_of(sights, &RankSight::finite);
  std::vector<int> bad;
  for (int rank = 0; rank < size(); ++rank) {
    const RankSight& sight = sights[rank];
    if (!sight.participates) continue;
    const bool overflows = all_overflow || !sight.finite;
    events_[kZero][rank].add(sight.sends_zeros, window);
    events_[kNotFinite][rank].add(overflows, window);
    events_[kLeftOut][rank].add(overflows && !has_failed, window);
    if (sight.finite && !std::isnan(sight.ratio)) {
      double factor = 1;
      for (int kind = kOutlier; kind < kKinds; ++kind) {
        // With an infinite ratio most ranks are equal, and the difference may be tiny.
        const bool has_size = kind == kOutlier || std::isfinite(sight.ratio);
        events_[kind][rank].add(has_size && sight.ratio > limits_.threshold * factor, window);
        factor *= 100;
      }
    }
    if (sight.is_outlier(limits_.threshold) || sight.is_zero()) bad.push_back(rank);
  }
  if (may_be_scaled(reports)) {
    const std::vector<Events>& overflows = events_[has_failed ? kNotFinite : kLeftOut];
    std::erase_if(bad, [&](int rank) {
      return !sights[rank].finite && overflows[rank].count() / 2 < limits_.k;
    });
  }
  return bad;
}

/// Returns those of the `bad` ranks of the newest step whose peers are so far less often.
std::set<int> Suspicion::standing_out(const std::vector<int>& bad, const Observation& sights,
                                      int f) const {
  std::vector<int> trusted;
  for (int rank = 0; rank < size(); ++rank) {
    if (sights[rank].participates && !states_[rank].is_firm()) trusted.push_back(rank);
  }
  const Peers::Windows windows = {limits_.m, limits_.settled(), limits_.long_window()};
  std::map<int, Peers> compared;
  const auto peers = [&](int kind) -> const Peers& {
    return compared.try_emplace(kind, events_[kind], trusted, limits_.k, f, windows).first->second;
  };
  const auto stands_out = [&](int rank, int kind) {
    const Events& own = events_[kind][rank];
    if (!own.is_newest()) return false;
    if (kind == kNotFinite && (peers(kind).is_first(rank) || peers(kind).is_alone(rank)))
      return true;
    if (own.count() < limits_.k) return false;
    // Early in a job, the peers may just not have drawn a rare sample yet.
    const bool is_clear = own.streak() >= limits_.k || own.steps() >= limits_.settled() ||
                          kind > kHuge || kind == kLeftOut;
    // Heavy tails give the peers somewhat smaller outliers first.
    const int similar = kind > kOutlier ? kind - 1 : kind;
    return (is_clear && peers(similar).is_alone(rank)) || peers(kind).is_far_ahead(rank);
  };
  std::set<int> found;
  for (const int rank : bad) {
    for (int kind = 0; kind < kKinds && !found.contains(rank); ++kind) {
      if (stands_out(rank, kind)) found.insert(rank);
    }
  }
  return found;
}

/// The events of a former suspect must not excuse the next faulty rank.
void Suspicion::clear_events(int rank) {
  if (!is_relative_) return;
  for (std::vector<Events>& of_kind : events_) of_kind[rank].clear();
}

void Suspicion::forgive(int rank) {
  states_.at(rank) = State();
  clear_events(rank);
}

std::set<int> Suspicion::suspects() const {
  std::set<int> ranks;
  for (int rank = 0; rank < size(); ++rank) {
    if (states_[rank].since) ranks.insert(rank);
  }
  return ranks;
}

std::set<int> Suspicion::firm_suspects() const {
  std::set<int> ranks;
  for (int rank = 0; rank < size(); ++rank) {
    if (states_[rank].is_firm()) ranks.insert(rank);
  }
  return ranks;
}

std::int64_t Suspicion::flagged() const {
  std::int64_t count = 0;
  for (const State& state : states_) count += state.flagged;
  return count;
}

std::map<int, Spell> Suspicion::lasting() const {
  std::map<int, Spell> spells;
  for (int rank = 0; rank < size(); ++rank) {
    if (states_[rank].lasted && !std::isnan(sights_[rank].reach))
      spells[rank] = *states_[rank].lasted;
  }
  return spells;
}

bool Suspicion::is_blind() const {
  if (size() < 3) return false;  // Without a majority, distances would identify nobody either.
  return steps_ > 0 && std::ranges::all_of(
                           states_, [](const State& each) { return std::isnan(each.last.ratio); });
}

bool Suspicion::is_near(int rank) const {
  const State& state = states_.at(rank);
  const std::int64_t most = std::max(
      {state.frequent.history.count(), state.rare.history.count(), state.zeros.history.count()});
  return !state.is_firm() && most + 1 >= limits_.k;
}

Suspicion::Cause Suspicion::cause(int rank) const {
  const State& state = states_.at(rank);
  if (!state.is_firm()) return state.altered.holds ? Cause::kAltered : Cause::kOrder;
  if (state.zeros.holds) return Cause::kZeros;
  return state.frequent.holds ? Cause::kFrequent : Cause::kRare;
}

RankRecord Suspicion::record(int rank, const Machine& machine, bool is_ignored) const {
  const State& state = states_.at(rank);
  const auto steps = static_cast<double>(std::max<std::int64_t>(1, steps_));
  return {.rank = rank,
          .host = machine.host,
          .gpu = machine.gpu,
          .suspect_since = state.since,
          .ignored = is_ignored,
          .exclusion_rate = static_cast<double>(state.excluded) / steps,
          .streak = state.streak,
          .score = state.last.score,
          .reach = state.last.reach,
          .times_farther = std::sqrt(state.last.ratio),
          .not_finite = state.not_finite,
          .first_bad_step = state.first_bad,
          .recently = static_cast<int>(state.frequent.history.count()),
          .kind = kind_,
          .member = state.since ? state.member : std::nullopt,
          .zeros = static_cast<int>(state.zeros.history.count()),
          .huge_outliers = static_cast<int>(state.rare.history.count()),
          .flagged_rate = static_cast<double>(state.flagged) / steps,
          .enforced = is_enforced_,
          .only_warns = state.since && !state.is_firm()};
}

}  // namespace byzccl::health
