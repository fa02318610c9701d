// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/losses/loss_promises.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <set>

#include "csrc/faults/ranks.hpp"
#include "csrc/recovery/members.hpp"
#include "tests/tools/simulator/losses/survivor.hpp"

namespace byzccl::test {
namespace {

using Kind = Ending::Kind;
using collective::contains;

class LossJudge {
 public:
  LossJudge(const LossScenario& scenario, const LossPlay& play) : scenario_(scenario), play_(play) {
    for (int rank = 0; rank < scenario.group.n; ++rank) {
      if (scenario.group.villain(rank) == nullptr) honest_.push_back(rank);
    }
  }

  std::vector<LossBreach> find() {
    for (const int rank : honest_) {
      for (std::size_t step = 0; step < endings(rank).size(); ++step) check_end(rank, step);
    }
    for (std::size_t step = 0; step < scenario_.group.calls.size(); ++step) check_results(step);
    check_left_behind();
    check_going_on();
    check_leaving();
    if (scenario_.group.villains.empty() && play_.words > 0) {
      found("nothing is left on the store", concat(play_.words, " keys"));
    }
    return std::move(breaches_);
  }

 private:
  const std::vector<Ending>& endings(int rank) const {
    return play_.play.endings[static_cast<std::size_t>(rank)];
  }
  bool is_done(int rank, std::size_t step) const {
    return step < endings(rank).size() && endings(rank)[step].kind == Kind::kDone;
  }
  /// Whether the rank made its last call, or left with all others to admit a newcomer.
  bool has_gone_on(int rank) const { return endings(rank).back().kind != Kind::kLost; }

  void found(std::string_view promise, std::string how, std::string_view known = "") {
    breaches_.push_back({promise, std::move(how), known});
  }

  void check_end(int rank, std::size_t step) {
    const Ending& ending = endings(rank)[step];
    const std::string who = concat("call ", step, ", rank ", rank);
    if (ending.kind == Kind::kOther) {
      found("a result or a typed error", concat(who, " got: ", ending.message));
    }
    const std::vector<Villain>& villains = scenario_.group.villains;
    if (ending.took > 3 * (1 + std::ssize(villains)) * scenario_.group.options.timeout) {
      const bool delays = std::any_of(villains.begin(), villains.end(), [](const Villain& villain) {
        return villain.fault != nullptr && villain.fault->delays;
      });
      const std::chrono::duration<double> took = ending.took;
      found("an end in time", concat(who, " took ", took.count(), " s"),
            delays ? "a call takes as many time limits as it has messages" : "");
    }
  }

  void check_results(std::size_t step) {
    std::vector<int> done;
    for (const int rank : honest_) {
      if (is_done(rank, step)) done.push_back(rank);
    }
    if (done.empty()) return;
    const Ending& first = endings(done.front())[step];
    const std::string call = concat("call ", step, ": ");
    if (2 * std::ssize(first.among) <= scenario_.job_size()) {
      found("more than half of the job goes on", concat(call, recovery::listed(first.among)));
    }
    for (const int rank : done) {
      const Ending& ending = endings(rank)[step];
      const std::string both = concat(call, "ranks ", done.front(), " and ", rank, ": ");
      if (ending.among != first.among) {
        found("the same ranks go on everywhere",
              concat(both, recovery::listed(first.among), " and ", recovery::listed(ending.among)));
      }
      if (ending.got != first.got) found("the same result everywhere", both + "they differ");
    }
    check_right(step, first);
    check_nobody_fails(step, first);
  }

  /// If a call gave a result, none of its honest ranks may have got a usage error.
  void check_nobody_fails(std::size_t step, const Ending& done) {
    for (const int rank : done.among) {
      if (!contains(honest_, rank) || step >= endings(rank).size()) continue;
      const Ending& ending = endings(rank)[step];
      if (ending.kind != Kind::kMismatch && ending.kind != Kind::kRefused) continue;
      found("a mistake fails a call on all ranks or on none",
            concat("call ", step, ", rank ", rank, " got: ", ending.message));
    }
  }

  /// The result must be the rule over the vectors of the participating ranks.
  void check_right(std::size_t step, const Ending& ending) {
    for (const int rank : ending.among) {
      const Culprit* const culprit = play_.play.culprits[static_cast<std::size_t>(rank)].get();
      if (culprit != nullptr && culprit->has_voted()) return;
    }
    std::vector<Bytes> x;
    for (const int rank : ending.among) x.push_back(vector_of(scenario_, rank, step));
    const Call& call = scenario_.group.calls[step];
    const Rule rule = Rule::parse(was_refused(step) ? "median" : call.rule);
    const Expected expected =
        expected_of(x, call.adds.front(), DType::kFloat32, rule, {.step = ending.report.step});
    if (ending.got.front() != expected.out) {
      found("the rule over the vectors of those that go on", concat("call ", step));
    }
  }

  /// Whether too few ranks were left for the rule of an earlier call.
  bool was_refused(std::size_t step) const {
    return std::any_of(honest_.begin(), honest_.end(), [&](int rank) {
      const auto& all = endings(rank);
      return std::any_of(all.begin(), all.begin() + std::min<std::ptrdiff_t>(step, std::ssize(all)),
                         [](const Ending& ending) { return ending.kind == Kind::kRefused; });
    });
  }

  /// A malicious rank can get at most two honest ranks evicted with it: it claims that they
  /// contradict each other, and it is unknown which of the three is malicious.
  void check_left_behind() {
    const Ending* last = nullptr;
    for (const int rank : honest_) {
      for (const Ending& ending : endings(rank)) {
        if (ending.kind != Kind::kDone) continue;
        if (last == nullptr || ending.among.size() < last->among.size()) last = &ending;
      }
    }
    if (last == nullptr) return;
    int bad = 0;
    std::vector<int> left_behind;
    for (int rank = 0; rank < scenario_.group.n; ++rank) {
      if (contains(last->among, rank)) continue;
      if (contains(honest_, rank)) {
        left_behind.push_back(rank);
      } else {
        bad += scenario_.only_stops(rank) ? 0 : 1;
      }
    }
    if (std::ssize(left_behind) > 2 * bad) {
      found("no liar has more than two honest ranks left behind", recovery::listed(left_behind),
            weakness(scenario_.group.n - static_cast<int>(last->among.size())));
    }
  }

  /// If the bad ranks only stop, all other ranks must get all results.
  void check_going_on() {
    const auto& villains = scenario_.group.villains;
    const bool nobody_lies =
        std::all_of(villains.begin(), villains.end(),
                    [&](const Villain& villain) { return scenario_.only_stops(villain.rank); });
    if (!nobody_lies || 2 * std::ssize(honest_) <= scenario_.job_size()) return;
    for (const int rank : honest_) {
      const Ending& last = endings(rank).back();
      if (last.kind == Kind::kLost || last.kind == Kind::kMismatch) {
        found("where nobody lies all others go on", concat("rank ", rank, " got: ", last.message),
              reason_to_stop(last));
      }
    }
  }

  /// The known weakness that explains a failure without a malicious rank; empty if there is none.
  static std::string_view reason_to_stop(const Ending& last) {
    // A rank was suspended while connecting and resumed as the timeout expired, so none is silent.
    const bool could_not_connect =
        last.message.find("not known that they have connected") != std::string::npos;
    return last.suspects.empty() && could_not_connect ? "nobody knows who was late to connect" : "";
  }

  /// If a newcomer waits, all remaining ranks must leave after the same call.
  void check_leaving() {
    std::set<std::size_t> calls;
    for (const int rank : honest_) {
      if (has_gone_on(rank)) calls.insert(endings(rank).size());
    }
    if (calls.size() > 1) {
      found("all leave after the same call",
            concat(*calls.begin(), " and ", *calls.rbegin(), " calls"));
    }
  }

  /// The known weakness by which an honest rank may have been evicted; empty if there is none.
  std::string_view weakness(int lost) const {
    int accusers = 0;
    for (const Villain& villain : scenario_.group.villains) {
      const auto rank = static_cast<std::size_t>(villain.rank);
      const auto lying = scenario_.lies.find(villain.rank);
      if (play_.lied[rank] && lying->second.lie->forges) return "words in the name of others";
      if (play_.lied[rank]) ++accusers;
      const Fault* const fault = villain.fault;
      if (fault == nullptr || !play_.play.culprits[rank]->struck()) continue;
      if (fault->forges) return "words in the name of others";
      ++accusers;
    }
    return accusers > scenario_.group.tolerated_accusers(lost)
               ? "more than f that accuse an honest rank"
               : "";
  }

  const LossScenario& scenario_;
  const LossPlay& play_;
  std::vector<int> honest_;
  std::vector<LossBreach> breaches_;
};

}  // namespace

std::vector<LossBreach> breaches_of(const LossScenario& scenario, const LossPlay& play) {
  return LossJudge(scenario, play).find();
}

}  // namespace byzccl::test
