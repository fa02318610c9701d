// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/sent_vectors.hpp"

#include <algorithm>
#include <byzccl/rules/grid.hpp>

namespace byzccl::test {
namespace {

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
  /// @param done  whether the peer has a result. Otherwise nobody used the columns that it lacks.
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

/// Whether nobody can detect that it sent other bytes.
bool stays_unseen(const Scenario& scenario, const Fault* fault, int step, Part part) {
  if (scenario.options.integrity == Integrity::kNone) return true;
  // Only one rank gets it.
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

}  // namespace

std::vector<std::vector<Bytes>> sent_vectors(const Scenario& scenario, const Play& play, int step) {
  const int n = scenario.n;
  const std::size_t at = static_cast<std::size_t>(step);
  std::vector<std::vector<Bytes>> vectors;
  for (int rank = 0; rank < n; ++rank) {
    const auto index = static_cast<std::size_t>(rank);
    vectors.push_back(play.endings[index].at(at).given);
    const Culprit* const culprit = play.culprits[index].get();
    if (culprit == nullptr || scenario.options.integrity != Integrity::kNone) continue;
    if (scenario.villain(rank)->fault == nullptr) continue;  // Its messages are right.
    // In a ring all others get it through the right neighbour; else each owner gets its shard.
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
      if (accuses && ++accusers > 1) found.insert(Deed::kColluded);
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

}  // namespace byzccl::test
