// SPDX-License-Identifier: MIT
// A link damages each message of a training step with Ballot::checks_result in turn. The ranks must
// never go on with different or harmful results, and must never hang.

#include <algorithm>
#include <cmath>
#include <cstring>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_steps.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::damaged_link_test {
namespace {

using test::Bytes;
using test::CheckedJob;

constexpr int kSteps = 3;
constexpr int kDamagedStep = 1;  // From this step on, summaries travel with headers or plans.

enum class Damage { kLowBit, kHighBit, kLineOfOnes, kPageOfZeros, kEverything };

struct Strike {
  int sender = -1;
  int message = 0;  ///< among those that the sender sends in the damaged step
  Damage damage = Damage::kLowBit;
  std::uint64_t seed = 0;
};

void apply(const Strike& strike, Bytes& bytes) {
  const std::size_t at = strike.seed * 2654435761U % bytes.size() / 4 * 4;
  const std::span rest = std::span(bytes).subspan(at);
  const auto first = [&](std::size_t count) { return rest.first(std::min(count, rest.size())); };
  if (strike.damage == Damage::kLowBit) rest.front() ^= std::byte{1};
  if (strike.damage == Damage::kHighBit) first(4).back() ^= std::byte{0x40};
  if (strike.damage == Damage::kLineOfOnes) std::ranges::fill(first(64), std::byte{0xff});
  if (strike.damage == Damage::kPageOfZeros) std::ranges::fill(first(4096), std::byte{0});
  if (strike.damage == Damage::kEverything) std::ranges::fill(bytes, std::byte{0x5a});
}

struct Ended {
  std::vector<float> result;
  Report report;
};

struct Played {
  std::vector<std::vector<Ended>> ranks;  ///< the steps of each rank until its first error
  std::optional<Channel> channel;         ///< that of the damaged message
};

Played play(const CheckedJob& job, const Strike& strike) {
  const test::Simulation simulation(strike.seed);
  Played played{std::vector<std::vector<Ended>>(job.ranks), std::nullopt};
  const test::Script link{[&, sent = 0](test::Message& m) mutable {
    if (m.from != strike.sender || played.ranks[m.from].size() != kDamagedStep) return;
    if (m.size() == 0 || sent++ != strike.message) return;
    apply(strike, m.alter());
    played.channel = m.channel;
  }};
  const Deadline begin = Clock::now();
  const auto train = [&](Communicator& communicator) {
    const int rank = communicator.rank();
    const Ballot ballot = job.make_ballot();
    try {
      for (int step = 0; step < kSteps; ++step) {
        Bytes x = job.gradient(rank, step);
        const Report report = job.start(communicator, x, ballot).report();
        const auto bytes = job.result_in(x, rank);
        std::vector<float> result(bytes.size() / sizeof(float));
        std::memcpy(result.data(), bytes.data(), bytes.size());
        played.ranks[rank].push_back({result, report});
      }
    } catch (const Error&) {  // The training stops, which the missing steps show.
    }
  };
  test::run(test::scripted_group(job.ranks, [&](int) { return test::Script(link); }), job.options,
            train, std::chrono::hours(1));
  CHECK(Clock::now() - begin <= 3 * job.options.timeout);
  return played;
}

double distance(const std::vector<float>& a, const std::vector<float>& b) {
  double squares = 0;
  for (std::size_t i = 0; i < a.size(); ++i)
    squares += std::pow(static_cast<double>(a[i] - b[i]), 2);
  return std::sqrt(squares);
}

/// Returns how the ranks that have ended `step` break a promise, or "".
std::string find_broken_promise(const CheckedJob& job, const Played& played, const Played& healthy,
                                std::size_t step) {
  const Report* first = nullptr;
  std::vector<const Ended*> of_part(job.options.parts);
  for (int rank = 0; rank < job.ranks; ++rank) {
    if (played.ranks[rank].size() <= step) continue;
    const auto& [result, report] = played.ranks[rank][step];
    const CheckedResult& check = report.check;
    const Ended*& replica = of_part[rank % job.options.parts];
    if (first == nullptr) first = &report;
    if (replica == nullptr) replica = &played.ranks[rank][step];
    if (!job.scatters && result != replica->result) return "the replicas differ";
    if (check.finding != first->check.finding) return "the findings differ";
    if (report.weights != first->weights || report.flagged != first->flagged ||
        report.reach != first->reach) {
      return "the reports differ";
    }
    // The nonces of a step's last headers are the seed of the next step's first summary.
    const bool is_exposed =
        step == kDamagedStep || (step == kDamagedStep + 1 && played.channel == Channel::kHeaders);
    if (check.is_wrong() && !is_exposed) return "a healthy step is wrong";
    const std::vector<float> zeros(result.size());
    if (check.discarded) {
      if (result != zeros) return "a discarded result is not zero";
      continue;
    }
    const Ended& right = healthy.ranks[rank][step];
    const double error = distance(result, right.result);
    if (!(error <= distance(right.result, zeros) * job.ranks)) return "a harmful result is kept";
    // A rule may treat a damaged vector as an outlier, and the sum is then right for its weights.
    const bool is_same_sum = report.weights == right.report.weights;
    if (check.finding == ResultFinding::kCorrect && is_same_sum && error > 2 * check.limit) {
      return "a wrong sum has passed";
    }
  }
  return "";
}

/// Headers and echoes have no redundancy, and the check's record has it only for short damage.
bool may_end_job(Channel channel, Damage damage) {
  if (channel == Channel::kAccounts) return damage >= Damage::kPageOfZeros;
  return channel == Channel::kHeaders || channel == Channel::kEchoes;
}

}  // namespace

TEST_CASE("no damaged message splits the replicas, harms them or hangs a rank") {
  using Case = std::pair<std::string, int>;
  const auto [path, voters] = GENERATE(
      Case{"sketched", 4}, Case{"sketched", 2}, Case{"sketched, planned", 3},
      Case{"sketched, scatters", 3}, Case{"sketched, voters", 3}, Case{"sketched, parts", 3},
      Case{"sketched, history", 3}, Case{"ring", 4}, Case{"ring, history", 3}, Case{"sharded", 3});
  const CheckedJob job(path, voters);
  const Played healthy = play(job, {});
  int discarded = 0;
  Strike strike;
  for (strike.sender = 0; strike.sender < job.ranks;
       strike.sender += test::kInstrumented ? job.ranks : test::stride(3)) {
    for (int turn = 0; turn < (test::kSampled ? 5 : 100); ++turn) {
      strike.damage = static_cast<Damage>(turn % 5);
      for (strike.message = 0;; ++strike.message) {
        ++strike.seed;
        const Played played = play(job, strike);
        if (!played.channel) break;
        CAPTURE(path, voters, strike.sender, strike.message, strike.damage, *played.channel);
        for (std::size_t step = 0; step < kSteps; ++step) {
          const std::string broken = find_broken_promise(job, played, healthy, step);
          CAPTURE(step, broken);
          CHECK(broken.empty());
        }
        const auto has_ended = [](const auto& steps) { return steps.size() == kSteps; };
        const bool survives = std::ranges::all_of(played.ranks, has_ended);
        CHECK((survives || may_end_job(*played.channel, strike.damage)));
        discarded += survives && played.ranks[0][kDamagedStep].report.check.discarded;
      }
    }
  }
  CHECK(discarded > 3);
}

}  // namespace byzccl::damaged_link_test
