// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/promises.hpp"

#include <algorithm>
#include <byzccl/report.hpp>
#include <byzccl/rules/grid.hpp>
#include <cstdint>
#include <set>
#include <vector>

#include "support/ranks.hpp"
#include "support/simulation.hpp"
#include "tests/tools/simulator/scenario.hpp"

namespace byzccl::test {
namespace {

// The expected result of a call: the one that ranks get if all are honest.

struct Reduction {
  std::vector<Bytes> out;  // [buckets]
  Report report;
};

/// The expected reductions [parts] of `vectors` [ranks, buckets] at the communicator's step `step`.
/// They come from aggregate() or, with several buckets, parts, voters or sketches, from an exchange
/// among honest ranks.
std::vector<Reduction> reductions_of(const Call& call,
                                     const std::vector<std::vector<Bytes>>& vectors,
                                     std::int64_t step, const CommunicatorOptions& options) {
  const int parts = options.parts;
  const bool sketched = options.algorithm == Algorithm::kSketched;
  const Rule rule = Rule::parse(call.rule);
  if (call.adds.size() == 1 && parts == 1 && options.ranks_per_voter == 1 && !sketched) {
    std::vector<Bytes> x;
    for (const std::vector<Bytes>& adds : vectors) x.push_back(adds.front());
    Expected expected = expected_of(x, call.adds.front(), call.dtype, rule, {.step = step});
    return {{{std::move(expected.out)}, std::move(expected.report)}};
  }
  const Simulation simulation(1);
  std::vector<std::vector<Bytes>> x = vectors;
  std::vector<Report> reports(x.size());
  // Between nodes, a sketched reduce-scatter adds in another order than a sketched all-reduce.
  const bool scatters = sketched && call.of == Call::Of::kReduceScatter;
  Bytes gathered(x.front().front().size());
  auto ends = local_transports(static_cast<int>(x.size()));
  run(static_cast<int>(x.size()), [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    Communicator communicator(std::move(ends[index]),
                              {.algorithm = sketched ? options.algorithm : Algorithm::kSharded,
                               .fused = Fused::kNever,
                               .parts = parts,
                               .first_step = step,
                               .ranks_per_voter = options.ranks_per_voter,
                               .sketch_seed = options.sketch_seed});
    if (scatters) {
      const std::size_t part = x[index].front().size() / x.size();
      reports[index] = communicator
                           .reduce_scatter(x[index].front().data(), gathered.data() + part * index,
                                           call.adds.front(), call.dtype, rule)
                           .report();
      return;
    }
    Exchange exchange = communicator.begin(
        rule, {.history = call.has_history ? std::make_shared<HistoryFilter>(1) : nullptr});
    for (std::size_t add = 0; add < call.adds.size(); ++add) {
      exchange.add(x[index][add].data(), call.adds[add], call.dtype);
    }
    reports[index] = exchange.finish().report();
  });
  if (scatters) return {{{std::move(gathered)}, std::move(reports.front())}};
  std::vector<Reduction> reductions;
  for (std::size_t part = 0; part < static_cast<std::size_t>(parts); ++part) {
    reductions.push_back({std::move(x[part]), std::move(reports[part])});
  }
  return reductions;
}

/// The vectors that `rank` must hold after the call if its input was `given`.
std::vector<Bytes> expected_at(int rank, int n, const Call& call, const Reduction& result,
                               const std::vector<Bytes>& given) {
  if (call.of == Call::Of::kAllReduce) return result.out;
  if (call.of == Call::Of::kReduce) return rank == call.root ? result.out : given;
  std::vector<Bytes> expected = given;
  const auto part = static_cast<std::ptrdiff_t>(given.front().size()) / n;
  std::copy_n(result.out.front().begin() + part * rank, part,
              expected.front().begin() + part * rank);
  return expected;
}

// The code below reconstructs a reduction's inputs from the messages that were actually sent.

/// The columns of its own vector that a rank sent to one peer in one call, in order.
class Stream {
 public:
  Stream(const Culprit& culprit, int peer, int step) {
    for (const Delivery& delivery : culprit.deliveries(peer)) {
      if (delivery.step != step || delivery.meant->part() != Part::kOwn) continue;
      if (delivery.sent != nullptr) {
        bytes_.insert(bytes_.end(), delivery.sent->begin(), delivery.sent->end());
      }
    }
  }
  /// @param done  whether the peer has a result; if not, the missing columns were never used
  void read(std::byte* to, std::size_t count, bool done) {
    const std::size_t left = bytes_.size() - at_;
    expect(!done || count <= left, "a result came without all vectors");
    std::copy_n(bytes_.begin() + static_cast<std::ptrdiff_t>(at_), std::min(count, left), to);
    at_ += std::min(count, left);
  }

 private:
  Bytes bytes_;
  std::size_t at_ = 0;
};

Deed deed_of(Part part) {
  if (part == Part::kSums) return Deed::kAlteredSums;
  if (part == Part::kCombined) return Deed::kAlteredResult;
  return part == Part::kRelayed ? Deed::kAlteredRelay : Deed::kAlteredCount;
}

/// Whether the corruption of this kind of message is undetectable.
bool stays_unseen(const Scenario& scenario, const Fault* fault, int step, Part part) {
  if (scenario.options.integrity == Integrity::kNone) return true;
  // Only one rank receives that result, so it cannot be compared.
  const Call::Of of = scenario.calls[static_cast<std::size_t>(step)].of;
  return fault != nullptr && fault->fits && part == Part::kCombined && of != Call::Of::kAllReduce;
}

/// Whether an honest rank repeats the work of every owner in this call.
bool all_are_audited(const Scenario& scenario, int step) {
  const CommunicatorOptions& options = scenario.options;
  return options.integrity == Integrity::kAudited && options.audit_rate == 1 &&
         scenario.villains.size() == 1 &&
         scenario.calls[static_cast<std::size_t>(step)].of == Call::Of::kAllReduce;
}

/// The vectors [n, buckets] of call `step`, as the honest ranks received them. Without integrity
/// checks, those of bad ranks are reconstructed from their messages.
std::vector<std::vector<Bytes>> sent_vectors(const Scenario& scenario, const Play& play, int step) {
  const int n = scenario.n;
  const std::size_t at = static_cast<std::size_t>(step);
  std::vector<std::vector<Bytes>> vectors;
  for (int rank = 0; rank < n; ++rank) {
    const auto index = static_cast<std::size_t>(rank);
    vectors.push_back(play.endings[index].at(at).given);
    const Culprit* const culprit = play.culprits[index].get();
    if (culprit == nullptr || scenario.options.integrity != Integrity::kNone) continue;
    if (scenario.villain(rank)->fault == nullptr) continue;  // Its messages are correct.
    // In a ring, all ranks get the vector through the right neighbour. Otherwise each owner gets
    // its shard.
    const bool ring = scenario.options.algorithm == Algorithm::kRing;
    const auto done = [&](int peer) {
      const std::vector<Ending>& endings = play.endings[static_cast<std::size_t>(peer)];
      return at < endings.size() && endings[at].kind == Ending::Kind::kDone;
    };
    std::vector<Stream> streams;
    for (int peer = 0; peer < n; ++peer) streams.emplace_back(*culprit, peer, step);
    for (Bytes& x : vectors.back()) {
      if (ring) {
        const int next = (rank + 1) % n;
        streams[static_cast<std::size_t>(next)].read(x.data(), x.size(), done(next));
        continue;
      }
      const std::size_t size = size_of(scenario.calls[at].dtype);
      const rules::Grid grid = rules::grid(static_cast<std::int64_t>(x.size() / size), n);
      for (int owner = 0; owner < n; ++owner) {
        if (owner == rank) continue;
        const std::size_t first = static_cast<std::size_t>(grid.first_column(owner)) * size;
        streams[static_cast<std::size_t>(owner)].read(
            x.data() + first, static_cast<std::size_t>(grid.columns(owner)) * size, done(owner));
      }
    }
  }
  return vectors;
}

/// The acts of bad ranks up to call `step`, besides changes to their own vectors.
std::set<Deed> deeds(const Scenario& scenario, const Play& play, int step) {
  std::set<Deed> found;
  int accusers = 0;
  for (int rank = 0; rank < scenario.n; ++rank) {
    const Culprit* const culprit = play.culprits[static_cast<std::size_t>(rank)].get();
    if (culprit == nullptr) continue;
    const Fault* const fault = scenario.villain(rank)->fault;
    if (culprit->struck()) {
      if (fault->forges) found.insert(Deed::kForgedWords);
      if (fault->delays) found.insert(Deed::kDelayed);
      const bool accuses = fault->of == Fault::Of::kStore || fault->of == Fault::Of::kEchoes;
      if (accuses && ++accusers > scenario.tolerated_accusers()) found.insert(Deed::kColluded);
    }
    for (int peer = 0; peer < scenario.n; ++peer) {
      for (const Delivery& delivery : culprit->deliveries(peer)) {
        if (delivery.step > step || delivery.meant->part() == Part::kOwn) continue;
        if (delivery.sent == nullptr || *delivery.sent == delivery.meant->bytes) continue;
        const Part part = delivery.meant->part();
        if (stays_unseen(scenario, fault, delivery.step, part)) {
          found.insert(deed_of(part));
        } else if (fault->of == Fault::Of::kWork && !all_are_audited(scenario, delivery.step)) {
          found.insert(Deed::kMiscalculated);
        }
      }
    }
  }
  return found;
}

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
    {Deed::kColluded, Promise::kFairBlame, "more than f that accuse an honest rank are believed"},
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

  /// Whether the rank finished all its calls without a TransportError. It no longer answers, so
  /// others may blame it.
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

  /// Checks the results of the honest ranks that have one.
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
    std::vector<int> first(static_cast<std::size_t>(parts), -1);  // a rank with each part's result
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
