// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/losses/loss_play.hpp"

#include <memory>
#include <utility>

#include "csrc/recovery/members.hpp"
#include "support/simulation.hpp"
#include "tests/tools/simulator/losses/survivor.hpp"

namespace byzccl::test {

LossPlay play(const LossScenario& scenario) {
  Simulation simulation(scenario.group.seed);
  JobStore store(scenario.group.seed);
  auto ends = local_transports(scenario.group.n);
  std::vector<std::unique_ptr<Survivor>> ranks;
  int honest = 0;
  LossPlay result;
  for (int rank = 0; rank < scenario.group.n; ++rank) {
    ranks.push_back(std::make_unique<Survivor>(
        scenario, rank, std::move(ends[static_cast<std::size_t>(rank)]), store));
    honest += ranks.back()->is_honest() ? 1 : 0;
    result.play.culprits.push_back(ranks.back()->culprit());
  }
  result.play.endings.resize(ranks.size());
  std::vector<Thread> halts;
  for (const Villain& villain : scenario.group.villains) {
    if (!villain.halt) continue;
    Survivor& rank = *ranks[static_cast<std::size_t>(villain.rank)];
    simulation.stop_after(rank.process(), villain.halt->turns);
    halts.emplace_back([&] {
      carry_out(*villain.halt, simulation, rank.process(), scenario.group.options.timeout,
                [&] { rank.close_connections(); });
    });
  }
  run(scenario.group.n, [&](int number) {
    Survivor& rank = *ranks[static_cast<std::size_t>(number)];
    simulation.enter(rank.process());
    result.play.endings[static_cast<std::size_t>(number)] = rank.run();
    if (!rank.is_honest() || --honest > 0) return;
    result.words = store.words.size();
    for (const auto& other : ranks) {
      other->release();
      simulation.resume(other->process());
    }
  });
  for (Thread& halt : halts) halt.join();
  for (const auto& rank : ranks) result.lied.push_back(rank->has_lied());
  return result;
}

std::string to_text(const LossPlay& play) {
  std::string text = to_text(play.play);
  for (std::size_t rank = 0; rank < play.play.endings.size(); ++rank) {
    text += concat("rank ", rank, " reduced among");
    for (const Ending& ending : play.play.endings[rank]) {
      text += concat(" [", recovery::listed(ending.among), "]");
    }
    text += "\n";
  }
  return text;
}

}  // namespace byzccl::test
