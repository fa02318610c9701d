// SPDX-License-Identifier: MIT
// What a healthy exchange asks of the hosts, if the vectors are on devices.

#include <byzccl/byzccl.hpp>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_rounds_test {
namespace {

constexpr int kRanks = 3;
constexpr std::int64_t kColumns = std::int64_t{kRanks} * 900;
constexpr DType kFloat = DType::kFloat32;

struct Cost {
  int rounds = 0;              ///< the messages from the host of rank 0 to that of rank 1
  cuda_on_cpu::Counts counts;  ///< of the communicator's thread, up to the last of them
};

/// @param buckets  0 for a reduce-scatter
Cost cost_of(int buckets, bool is_sketched = false) {
  Setting setting = setting_against(Threat::kAttackers, {.ranks = kRanks});
  setting.options.audit_rate = 0;
  if (is_sketched) setting.options = {.algorithm = Algorithm::kSketched};
  const test::FewLanes lanes;
  Cost cost;
  const test::Script count{[&](test::Message& m) {
    if (m.from == 0 && m.peer == 1) cost = {cost.rounds + 1, cuda_on_cpu::counts_of_thread()};
  }};
  test::run_nccl(kRanks, [&](test::NcclRank& rank) {
    std::vector x(buckets + 2, test::random_vector(rank.transport->rank(), kColumns, kFloat));
    const std::shared_ptr<Transport> control(rank.transport, &rank.transport->control());
    Communicator communicator(
        test::scripted(rank.transport, {.control = test::scripted(control, count)}),
        setting.options);
    Ballot ballot = setting.make_ballot();
    ballot.history = std::make_shared<HistoryFilter>();
    if (buckets == 0) {
      communicator.reduce_scatter(x[0].data(), x[1].data(), kColumns, kFloat, setting.rule, ballot)
          .report();
      return;
    }
    ballot.layout.assign(buckets, {kColumns});
    Exchange exchange = communicator.begin(setting.rule, ballot);
    for (int i = 0; i < buckets; ++i) exchange.add(x[i].data(), kColumns, kFloat);
    exchange.finish().report();
  });
  return cost;
}

struct Step {
  std::vector<test::Bytes> results;
  int headers = 0;  ///< from rank 0 to rank 1
  int sends = 0;    ///< the same for results that NCCL sends point to point
  bool fused = false;
};

/// Reduces the buckets one by one, and then with a layout. Returns what rank 0 has seen of both.
/// In between, rank 1 departs from the layout.
std::vector<Step> steps_of(int ranks, const CommunicatorOptions& options, const char* rule,
                           const std::vector<BucketShape>& layout) {
  const test::Devices devices(options.fused == Fused::kNever ? 1 : ranks);
  const test::FewLanes lanes;
  std::vector<Step> steps;
  const auto body = [&](test::NcclRank& end) {
    const int rank = end.transport->rank();
    Step step;
    std::vector<Step> earlier;  // A refused exchange may still read its buckets.
    test::Script count{[&](test::Message& m) {
      if (m.from != 0 || m.peer != 1) return;
      step.headers += m.channel == Channel::kHeaders ? 1 : 0;
      step.sends += m.holds(Content::kCombined) ? 1 : 0;
    }};
    count.control = test::scripted({end.transport, &end.transport->control()}, count);
    Communicator communicator(test::scripted(end.transport, count), options);
    const auto reduce = [&](const Ballot& ballot, std::size_t buckets) {
      earlier.push_back(std::exchange(step, {}));
      Exchange exchange = communicator.begin(Rule::parse(rule), ballot);
      for (const auto [d, dtype] : std::span(layout).first(buckets)) {
        step.results.push_back(test::random_vector(rank, d, dtype, static_cast<int>(d)));
        exchange.add(step.results.back().data(), d, dtype);
      }
      step.fused = exchange.finish().report().fused;
      if (rank == 0) steps.push_back(step);
    };
    reduce({}, layout.size());
    const std::string said =
        test::message_of<Error>([&] { reduce({.layout = layout}, rank == 1 ? 1 : layout.size()); });
    test::expect(said.find("buckets, got 1") != std::string::npos, said);
    reduce({.layout = layout}, layout.size());
  };
  test::run_nccl(ranks, body, test::Way::kControl, kNcclTimeout, options);
  return steps;
}

}  // namespace

TEST_CASE("Every algorithm agrees on all buckets at once, fused or not, with the same result") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched);
  const Fused fused = GENERATE(Fused::kNever, Fused::kAuto);
  CAPTURE(to_text(algorithm), to_text(fused));
  const auto steps = steps_of(kRanks, {.algorithm = algorithm, .fused = fused}, "mda(f=1)",
                              {{300}, {900}, {70}, {301}});
  CHECK(steps[0].headers >= 5);
  CHECK(steps[1].headers == 2);
  CHECK(steps[1].fused == (fused == Fused::kAuto && algorithm != Algorithm::kSketched));
  CHECK((steps[0].results == steps[1].results));
}

TEST_CASE("Beyond one node, an all-gather returns the results of agreed buckets") {
  const auto steps = steps_of(9, {.fused = Fused::kNever}, "bulyan(f=1)", {{2700}, {9001}});
  CHECK(steps[0].sends > 0);
  CHECK(steps[1].sends == 0);
  CHECK((steps[0].results == steps[1].results));
}

TEST_CASE("Agreed buckets continue by messages if a later one cannot be fused") {
  // The fused kernels take at most 8 vectors of float64.
  const auto steps = steps_of(9, {}, "krum(f=1)", {{30}, {31, DType::kFloat64}, {32}});
  CHECK_FALSE(steps[1].fused);
  CHECK(steps[1].headers == 2);
  CHECK((steps[0].results == steps[1].results));
}

TEST_CASE("Against attackers, the hosts take six rounds and do not wait for each bucket") {
  const Cost group = cost_of(0);
  const Cost few = cost_of(2);
  const Cost more = cost_of(3);
  for (const Cost& cost : {group, few, more}) CHECK(cost.rounds == 6);
  CHECK(more.counts.waits == few.counts.waits);
  // benchmarks/scaling/steps.py uses these counts.
  CHECK(few.counts.waits <= 14);
  CHECK(group.counts.waits <= 14);
  CHECK(more.counts.kernels + more.counts.copies - few.counts.kernels - few.counts.copies <= 22);
}

TEST_CASE("On sketches, the history filter takes three rounds, however many buckets there are") {
  const Cost few = cost_of(2, true);
  const Cost more = cost_of(3, true);
  CHECK(few.rounds == 3);
  CHECK(more.rounds == 3);
  CHECK(more.counts.waits == few.counts.waits);
  CHECK(cost_of(0, true).rounds == 2);
}

}  // namespace byzccl::nccl_rounds_test
