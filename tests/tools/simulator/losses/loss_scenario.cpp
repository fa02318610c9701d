// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/losses/loss_scenario.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <vector>

#include "tests/tools/simulator/draw.hpp"

namespace byzccl::test {
namespace {

using std::chrono::milliseconds;

/// Draws a rule with f, which fault-tolerant training requires. It is rejected after too many
/// losses.
std::string rule_for(int n, int f, Draw& draw) {
  std::vector<std::string> rules{concat("trimmed_mean(f=", f, ")"), concat("mda(f=", f, ")"),
                                 concat("guarded_mean(f=", f, ")"),
                                 concat("nnm(f=", f, ")+median")};
  if (n >= 2 * f + 3) rules.push_back(concat("krum(f=", f, ")"));
  return draw.of(std::span<const std::string>(rules));
}

Halt halt_for(Draw& draw) {
  // An exchange takes about 40 turns, or hundreds if other ranks are late.
  return {draw.below(draw.of({40, 150, 600, 2000})), static_cast<Halt::Then>(draw.below(4))};
}

/// Draws a fault whose effect the ranks can detect.
const Fault& fault_for(Draw& draw) {
  while (true) {
    const Fault& fault = draw.of(all_faults());
    if (!fault.fits && fault.of != Fault::Of::kWork) return fault;
  }
}

Aim aim_for(int part, const Scenario& group, Draw& draw) {
  // Each call consists of two exchanges.
  return {.step = draw.below(2 * static_cast<int>(group.calls.size())),
          .part = static_cast<Part>(part),
          .spared = draw.of({0, 0, 1, 3}),
          .peers = draw.of({~0u, ~0u, 1u << draw.below(group.n)})};
}

Villain villain_for(int rank, LossScenario& scenario, Draw& draw) {
  Villain villain{.rank = rank};
  const int kind = draw.below(10);
  if (kind < 2) {
    villain.halt = halt_for(draw);
  } else if (kind < 5) {  // some ranks receive a message of the exchange, and others never do
    villain.fault = &fault(draw.of({"dies", "dies", "stops"}));
    // The most frequent target is the last message of an exchange, so that some ranks finish it.
    villain.aim = aim_for(draw.one_in(2) ? static_cast<int>(Part::kCount) : draw.below(kParts),
                          scenario.group, draw);
    villain.aim.peers = 1u << draw.below(scenario.group.n);
  } else if (kind < 8 && !scenario.group.villains.empty()) {  // these faults need an earlier loss
    scenario.lies[rank] = {&draw.of(all_lies()), draw.of({0, 0, 0, 1})};
  } else {
    villain.fault = &fault_for(draw);
    int part = 0;
    do {
      part = draw.below(kParts);
    } while (!villain.fault->can_strike(static_cast<Part>(part)));
    villain.aim = aim_for(part, scenario.group, draw);
  }
  return villain;
}

std::vector<Mistake> mistakes_for(const Scenario& group, Draw& draw) {
  std::vector<Mistake> mistakes;
  for (std::size_t call = 0; call + 1 < group.calls.size(); ++call) {
    if (draw.one_in(3)) continue;
    mistakes.push_back({draw.below(group.n), call, static_cast<Mistake::Kind>(draw.below(2))});
  }
  return mistakes;
}

}  // namespace

const Mistake* LossScenario::mistake_of(int rank, std::size_t call) const {
  const auto found = std::find_if(mistakes.begin(), mistakes.end(), [&](const Mistake& mistake) {
    return mistake.rank == rank && mistake.call == call;
  });
  return found == mistakes.end() ? nullptr : &*found;
}

bool LossScenario::only_stops(int rank) const {
  const Villain& villain = *group.villain(rank);
  if (villain.halt) return true;
  if (deceits.contains(rank)) return false;
  if (villain.fault == nullptr) return lies.at(rank).lie->stops;
  return villain.fault->name == "stops" || villain.fault->name == "dies";
}

LossScenario loss_scenario_of(std::uint64_t seed) {
  Draw draw(seed);
  LossScenario scenario{.group = {.seed = seed, .n = 3 + draw.below(7)}};
  Scenario& group = scenario.group;
  const int bad = draw.one_in(20) ? 0 : 1 + draw.below((group.n - 1) / 2);
  group.options = {.algorithm = draw.of({Algorithm::kSharded, Algorithm::kRing}),
                   .fused = Fused::kNever,
                   .integrity = draw.of({Integrity::kNone, Integrity::kNone, Integrity::kChecked,
                                         Integrity::kAudited}),
                   .audit_rate = 0.5,
                   .timeout = milliseconds(draw.of({1000, 5000, 30'000})),
                   .chunk_bytes = draw.of<std::size_t>({500, 1 << 22})};
  if (draw.one_in(3)) group.latest = group.options.timeout / 3;
  group.calls.clear();
  for (int calls = 1 + draw.below(4); calls > 0; --calls) {
    group.calls.push_back({.rule = rule_for(group.n, 1 + draw.below(std::max(1, bad)), draw),
                           .adds = {draw.of<std::int64_t>({0, 1, 7, 100, 1024})}});
  }
  while (static_cast<int>(group.villains.size()) < bad) {
    // The last rank owns all of a short vector, such as the one that ends each call.
    const int rank = draw.one_in(4) ? group.n - 1 : draw.below(group.n);
    if (group.villain(rank) == nullptr) {
      group.villains.push_back(villain_for(rank, scenario, draw));
    }
  }
  // Without integrity checks, ranks accept corrupted messages, and the right result is undefined.
  const bool alters =
      std::any_of(group.villains.begin(), group.villains.end(), [&](const Villain& villain) {
        return villain.fault != nullptr && !scenario.only_stops(villain.rank);
      });
  if (alters && group.options.integrity == Integrity::kNone) {
    group.options.integrity = Integrity::kChecked;
  }
  if (draw.one_in(4)) scenario.newcomer = draw.below(3) * group.options.timeout / 2;
  if (draw.one_in(3)) scenario.mistakes = mistakes_for(group, draw);
  return scenario;
}

std::string to_text(const LossScenario& scenario) {
  std::string text = to_text(scenario.group);
  for (const auto& [rank, lying] : scenario.lies) {
    text += concat("rank ", rank, " ", lying.lie->name, ", after ", lying.spared, "\n");
  }
  for (const auto& [rank, deceit] : scenario.deceits) {
    text += concat("rank ", rank, " runs ", to_text(deceit.attack), " from call ",
                   deceit.first_call, "\n");
  }
  for (const Mistake& mistake : scenario.mistakes) {
    constexpr const char* kDoes[] = {"refuses", "has another rule in", "has another rule after"};
    text += concat("rank ", mistake.rank, " ", kDoes[static_cast<int>(mistake.kind)], " call ",
                   mistake.call, "\n");
  }
  if (scenario.newcomer) {
    text += concat("another process wants to join after ", scenario.newcomer->count(), " ms\n");
  }
  return text;
}

}  // namespace byzccl::test
