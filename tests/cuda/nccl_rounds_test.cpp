// SPDX-License-Identifier: MIT
// What a healthy exchange against attackers asks of the hosts, if the vectors are on devices.

#include <byzccl/byzccl.hpp>
#include <cstdint>
#include <memory>
#include <vector>

#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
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

}  // namespace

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
