// SPDX-License-Identifier: MIT
#include "support/trial.hpp"

#include <memory>
#include <mutex>
#include <optional>
#include <utility>

#include "support/simulation.hpp"

namespace byzccl::test {

Plans only_culprit(FaultPlan plan) {
  return [plan](int rank) { return rank == kCulprit ? plan : FaultPlan{}; };
}

std::vector<Fate> try_out(const Trial& trial) {
  const Simulation simulation(trial.seed);
  auto ends = local_transports(kRanks);
  std::vector<Fate> fates(kRanks);
  const auto stops = [&](int rank) {
    return rank == kCulprit || trial.plan_of(rank).kind == FaultPlan::Kind::kFreeze;
  };
  std::mutex mutex;
  Condition changed;
  int waiting = 0;  // honest ranks that have not finished yet
  for (int rank = 0; rank < kRanks; ++rank) waiting += stops(rank) ? 0 : 1;
  run(kRanks, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    const auto transport =
        std::make_shared<FaultyTransport>(std::move(ends[index]), trial.plan_of(rank));
    Communicator communicator(
        transport, {.algorithm = trial.algorithm, .timeout = kTimeout, .chunk_bytes = 1024});
    Fate& fate = fates[index];
    const Deadline start = Clock::now();
    std::optional<Pending> pending;
    Bytes x = random_vector(rank, kColumns, DType::kFloat32);
    if (rank != kCulprit || trial.culprit_calls) {
      for (int i = 0; i < trial.reductions; ++i) {
        pending =
            communicator.all_reduce(x.data(), kColumns, DType::kFloat32, Rule::parse(trial.rule));
      }
    }
    if (stops(rank)) {
      std::unique_lock lock(mutex);
      changed.wait(lock, [&] { return waiting == 0; });
      transport->release();
    }
    if (!pending) return;
    try {
      pending->wait();
      fate.finished = true;
    } catch (const TransportError& error) {
      fate.message = error.what();
      fate.suspects = error.suspects();
    } catch (const std::exception& error) {
      fate.message = std::string("another kind of error: ") + error.what();
    }
    fate.took = Clock::now() - start;
    if (stops(rank)) return;
    const std::lock_guard lock(mutex);
    --waiting;
    changed.notify_all();
  });
  return fates;
}

}  // namespace byzccl::test
