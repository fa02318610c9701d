// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/promises.hpp"

#include <algorithm>
#include <set>

#include "tests/tools/simulator/expected.hpp"
#include "tests/tools/simulator/sent_vectors.hpp"

namespace byzccl::test {
namespace {

const Weakness kWeaknesses[] = {
    {Deed::kAlteredSums, Promise::kRightResult, "an owner chooses who is selected"},
    {Deed::kAlteredSums, Promise::kSameResult, "an owner has ranks select differently"},
    {Deed::kAlteredResult, Promise::kRightResult, "an owner alters its shard of the result"},
    {Deed::kAlteredResult, Promise::kSameResult, "an owner sends different shards of the result"},
    {Deed::kAlteredRelay, Promise::kRightResult, "a relay alters vectors"},
    {Deed::kAlteredRelay, Promise::kSameResult, "a relay parts the replicas"},
    {Deed::kAlteredCount, Promise::kRightResult, "a report has a wrong count of NaN columns"},
    {Deed::kMiscalculated, Promise::kRightResult, "an owner miscalculates, and nobody audits it"},
    {Deed::kForgedWords, Promise::kFairBlame, "words in the name of others are believed"},
    {Deed::kColluded, Promise::kFairBlame, "two that accuse an honest rank are believed"},
    {Deed::kDelayed, Promise::kInTime, "a call takes as many time limits as it has messages"},
};

class Judge {
 public:
  Judge(const Scenario& scenario, const Play& play) : scenario_(scenario), play_(play) {
    for (int rank = 0; rank < scenario.n; ++rank) {
      if (scenario.villain(rank) == nullptr) honest_.push_back(rank);
    }
  }

  std::vector<Breach> find() {
    for (const int rank : honest_) {
      for (std::size_t step = 0; step < endings(rank).size(); ++step) {
        check_end(rank, static_cast<int>(step));
      }
    }
    for (std::size_t step = 0; step < scenario_.calls.size(); ++step) {
      check_results(static_cast<int>(step));
    }
    check_words();
    return std::move(breaches_);
  }

 private:
  const std::vector<Ending>& endings(int rank) const {
    return play_.endings[static_cast<std::size_t>(rank)];
  }
  const Ending* ending(int rank, int step) const {
    const auto at = static_cast<std::size_t>(step);
    return at < endings(rank).size() ? &endings(rank)[at] : nullptr;
  }

  /// Whether it made all its calls, and none failed: it does not answer any more, and others may
  /// say so.
  bool has_left(int rank) const {
    return !endings(rank).empty() && endings(rank).back().kind != Ending::Kind::kLost;
  }

  void found(Promise promise, int step, const std::string& how) {
    const std::set<Deed> done = deeds(scenario_, play_, step);
    const auto weak =
        std::find_if(std::begin(kWeaknesses), std::end(kWeaknesses), [&](const Weakness& weakness) {
          return weakness.promise == promise && done.contains(weakness.deed);
        });
    breaches_.push_back({promise, concat("call ", step, ": ", how),
                         weak == std::end(kWeaknesses) ? nullptr : &*weak});
  }

  void check_end(int rank, int step) {
    const Ending& ending = *this->ending(rank, step);
    if (ending.kind == Ending::Kind::kOther || ending.kind == Ending::Kind::kRefused) {
      found(Promise::kTypedEnd, step, concat("rank ", rank, " got: ", ending.message));
    }
    if (ending.took > 3 * scenario_.options.timeout) {
      const std::chrono::duration<double> took = ending.took;
      found(Promise::kInTime, step, concat("rank ", rank, " took ", took.count(), " s"));
    }
    if (scenario_.villains.empty() && ending.kind != Ending::Kind::kDone) {
      found(Promise::kNoFalseAlarm, step, concat("rank ", rank, " got: ", ending.message));
    }
    if (ending.kind == Ending::Kind::kLost && !ending.suspects.empty() &&
        std::none_of(ending.suspects.begin(), ending.suspects.end(), [&](int suspect) {
          return scenario_.villain(suspect) != nullptr || has_left(suspect);
        })) {
      found(Promise::kFairBlame, step, concat("rank ", rank, " got: ", ending.message));
    }
  }

  /// Of those that have one.
  void check_results(int step) {
    std::vector<int> done;
    for (const int rank : honest_) {
      const Ending* const ending = this->ending(rank, step);
      if (ending != nullptr && ending->kind == Ending::Kind::kDone) done.push_back(rank);
    }
    if (done.empty()) return;
    const Call& call = scenario_.calls[static_cast<std::size_t>(step)];
    std::vector<std::vector<Bytes>> vectors;
    try {
      vectors = sent_vectors(scenario_, play_, step);
    } catch (const std::exception& error) {
      return found(Promise::kRightResult, step, error.what());
    }
    const int parts = scenario_.options.parts;
    const std::vector<Reduction> results =
        reductions_of(call, vectors, ending(done.front(), step)->report.step, scenario_.options);
    std::vector<int> first(static_cast<std::size_t>(parts), -1);  // with a result of each part
    const auto has_voted = [](const auto& culprit) { return culprit && culprit->has_voted(); };
    const bool as_sent = std::none_of(play_.culprits.begin(), play_.culprits.end(), has_voted);
    for (const int rank : done) {
      const Ending& ending = *this->ending(rank, step);
      const auto part = static_cast<std::size_t>(rank % parts);
      const Reduction& result = results[part];
      if (first[part] < 0) first[part] = rank;
      if (as_sent && ending.got != expected_at(rank, scenario_.n, call, result, ending.given)) {
        found(Promise::kRightResult, step, concat("rank ", rank, " has another result"));
      }
      if (call.of == Call::Of::kAllReduce && ending.got != this->ending(first[part], step)->got) {
        found(Promise::kSameResult, step, concat("ranks ", first[part], " and ", rank, " differ"));
      }
      if (!as_sent) continue;
      try {
        expect_same_report(ending.report, result.report, concat("rank ", rank));
      } catch (const std::exception& error) {
        found(Promise::kRightResult, step, error.what());
      }
    }
  }

  /// Ranks that fail give the same message, and repeat it in later calls.
  void check_words() {
    std::string words;
    for (const int rank : honest_) {
      std::string own;
      for (const Ending& ending : endings(rank)) {
        if (ending.kind != Ending::Kind::kLost) continue;
        if (own.empty()) own = ending.message;
        if (ending.message != own) say_otherwise(rank, own, ending.message);
      }
      if (own.empty() || own.starts_with("contested:")) continue;
      if (words.empty()) words = own;
      if (own != words) say_otherwise(rank, words, own);
    }
  }

  void say_otherwise(int rank, const std::string& first, const std::string& then) {
    found(Promise::kSameWords, static_cast<int>(endings(rank).size()) - 1,
          concat("rank ", rank, " says ", then, ", and not ", first));
  }

  const Scenario& scenario_;
  const Play& play_;
  std::vector<int> honest_;
  std::vector<Breach> breaches_;
};

}  // namespace

std::string_view name(Promise promise) {
  constexpr std::string_view kNames[] = {"a result, a MismatchError or a TransportError",
                                         "an end within three time limits",
                                         "the rule over what was sent",
                                         "the same result everywhere",
                                         "the same words everywhere",
                                         "no honest rank blamed while it is there",
                                         "no error where nobody is bad"};
  return kNames[static_cast<std::size_t>(promise)];
}

std::span<const Weakness> weaknesses() { return kWeaknesses; }

std::vector<Breach> breaches_of(const Scenario& scenario, const Play& play) {
  return Judge(scenario, play).find();
}

}  // namespace byzccl::test
