// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/scenario.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <iterator>

#include "tests/tools/simulator/draw.hpp"

namespace byzccl::test {
namespace {

using std::chrono::milliseconds;
using How = Call::How;

template <How how>
void call_so(Call& call, milliseconds) {
  call.how = how;
}

/// @param tenths  the delay in tenths of the timeout
template <int tenths>
void call_late(Call& call, milliseconds limit) {
  call.late = limit * tenths / 10;
}

const Whim kWhims[] = {
    {"calls with another rule", [](Call& call, milliseconds) { call.rule = "phocas(f=1)"; }},
    {"calls with another dtype",
     [](Call& call, milliseconds) {
       call.dtype = call.dtype == DType::kFloat16 ? DType::kBFloat16 : DType::kFloat16;
     }},
    {"calls with more columns",
     [](Call& call, milliseconds) { call.adds.front() = 2 * call.adds.front() + 13; }},
    {"adds once more",
     [](Call& call, milliseconds) {
       call.of = Call::Of::kAllReduce;
       call.adds.push_back(3);
     }},
    {"calls another collective",
     [](Call& call, milliseconds) {
       call.of = call.of == Call::Of::kReduce ? Call::Of::kAllReduce : Call::Of::kReduce;
       call.adds.resize(1);
     }},
    {"calls with huge values", [](Call& call, milliseconds) { call.scale = 1e30; }},
    {"calls without a vector", call_so<How::kWithoutVector>},
    {"calls twice", call_so<How::kTwice>},
    {"leaves out a call", call_so<How::kNot>},
    {"calls no more", call_so<How::kNeverAgain>},
    {"calls late", call_late<6>},
    {"calls too late", call_late<16>},
    {"calls and aborts", call_so<How::kThenAborts>},
    {"calls and leaves", call_so<How::kThenLeaves>},
    {"restarts", call_so<How::kAfterRestart>},
};

/// Draws a rule whose bound allows f bad vectors among n.
std::string rule_for(int n, int f, Draw& draw) {
  std::vector<std::string> rules{"mean",
                                 "median",
                                 concat("trimmed_mean(f=", f, ")"),
                                 concat("mda(f=", f, ")"),
                                 concat("guarded_mean(f=", f, ")"),
                                 concat("clip(tau=9)+cge(f=", f, ")"),
                                 concat("nnm(f=", f, ")+median"),
                                 "bucketing(s=2)+mean",
                                 "centered_clipping(tau=1)"};
  if (n >= 2 * f + 3) {
    rules.push_back(concat("krum(f=", f, ")"));
    rules.push_back(concat("multi_krum(f=", f, ")"));
  }
  if (n >= 4 * f + 3) rules.push_back(concat("bulyan(f=", f, ")"));
  return draw.of(std::span<const std::string>(rules));
}

Call call_for(int n, int f, Draw& draw) {
  Call call;
  call.dtype = draw.of(
      {DType::kFloat32, DType::kFloat32, DType::kFloat16, DType::kBFloat16, DType::kFloat64});
  call.of = draw.of({Call::Of::kAllReduce, Call::Of::kAllReduce, Call::Of::kAllReduce,
                     Call::Of::kReduce, Call::Of::kReduceScatter});
  call.root = draw.below(n);
  const int adds = call.of == Call::Of::kAllReduce && draw.one_in(2) ? 1 + draw.below(4) : 1;
  call.adds.clear();
  for (int add = 0; add < adds; ++add) {
    call.adds.push_back(n * draw.of<std::int64_t>({0, 1, 7, 100, 300, 1024}));
  }
  do {
    call.rule = rule_for(n, f, draw);
  } while (adds > 1 && call.rule.starts_with("bucketing"));  // it reshuffles in each step
  return call;
}

Villain villain_for(int rank, const Scenario& scenario, Draw& draw) {
  Villain villain{.rank = rank};
  const int steps = static_cast<int>(scenario.calls.size());
  const int kind = draw.below(12);
  if (kind > 9) {
    // Most ranks are done after about 40 turns.
    villain.halt = Halt{draw.below(draw.of({10, 40, 150})), static_cast<Halt::Then>(draw.below(4))};
    return villain;
  }
  if (kind < 3) {  // if one rank's call differs, all ranks send accounts
    villain.whim = &draw.of(all_whims());
    villain.whim_step = draw.below(steps);
  }
  if (kind > 0) {
    villain.fault = &draw.of(all_faults());
    do {
      villain.aim.part = static_cast<Part>(draw.below(kParts));
    } while (!villain.fault->can_strike(villain.aim.part));
    villain.aim.step = draw.below(steps);
    villain.aim.spared = draw.of({0, 0, 1, 3});
    villain.aim.peers = draw.of({~0u, ~0u, 1u << draw.below(scenario.n),
                                 static_cast<std::uint32_t>(draw.below(1 << scenario.n))});
  }
  return villain;
}

/// Splits each rank into `parts` ranks. One of those that replace a bad rank is bad.
void divide(Scenario& scenario, int parts, Draw& draw) {
  scenario.n *= parts;
  scenario.options.parts = parts;
  if (scenario.options.integrity == Integrity::kNone) {
    scenario.options.integrity = Integrity::kChecked;
  }
  for (Call& call : scenario.calls) {
    call.of = Call::Of::kAllReduce;
    if (call.rule.starts_with("centered_clipping")) call.rule = "median";
  }
  for (Villain& villain : scenario.villains) {
    villain.rank = villain.rank * parts + draw.below(parts);
    if (villain.aim.peers != ~0u) villain.aim.peers = 1u << draw.below(scenario.n);
  }
}

/// Sketches and voters trust a rank's messages, so their bad ranks only stop, die or call wrongly.
void trust_messages(Scenario& scenario, Draw& draw) {
  for (Villain& villain : scenario.villains) {
    villain.fault = nullptr;
    if (villain.whim != nullptr) continue;
    villain.halt =
        Halt{draw.below(draw.of({10, 40, 150, 400})), static_cast<Halt::Then>(draw.below(4))};
  }
}

void sketch(Scenario& scenario, Draw& draw) {
  scenario.options.algorithm = Algorithm::kSketched;
  scenario.options.sketch_seed = scenario.seed;  // The expected result uses the same sketches.
  if (scenario.options.integrity == Integrity::kAudited) {
    scenario.options.integrity = Integrity::kChecked;
  }
  for (Call& call : scenario.calls) {
    const Plan planned = plan(Rule::parse(call.rule), scenario.n / scenario.options.parts);
    if (planned.combiner == Combiner::kColumns)
      call.rule = concat("clipped_mean(f=", planned.f, ")");
  }
  trust_messages(scenario, draw);
}

/// Replaces each rank with a voter of `ranks` ranks. One of those that replace a bad rank is bad.
void form_voters(Scenario& scenario, int ranks, Draw& draw) {
  scenario.n *= ranks;
  scenario.options.ranks_per_voter = ranks;
  for (Call& call : scenario.calls) call.of = Call::Of::kAllReduce;
  for (Villain& villain : scenario.villains)
    villain.rank = villain.rank * ranks + draw.below(ranks);
  trust_messages(scenario, draw);
}

/// Makes all calls twice, and lets a bad caller deviate when the others have a plan.
void repeat_with_plans(Scenario& scenario) {
  scenario.options.planned = true;
  scenario.options.integrity = Integrity::kNone;
  const std::vector<Call> calls = scenario.calls;
  scenario.calls.insert(scenario.calls.end(), calls.begin(), calls.end());
  for (Villain& villain : scenario.villains) villain.whim_step += static_cast<int>(calls.size());
}

/// Lets the ranks agree on several buckets at once, and lets bad callers deviate between them.
void announce_layouts(Scenario& scenario, Draw& draw) {
  for (Call& call : scenario.calls) {
    if (call.of != Call::Of::kAllReduce) continue;
    call.has_layout = true;
    call.adds.push_back(scenario.n * draw.of<std::int64_t>({1, 300, 1024}));
    call.odd_add = static_cast<std::size_t>(draw.below(static_cast<int>(call.adds.size())));
    if (!draw.one_in(4))
      call.rule = concat("mda(f=", std::max<std::size_t>(1, scenario.villains.size()), ")");
  }
  const Whim* const refuses = std::ranges::find(kWhims, "calls without a vector", &Whim::name);
  for (Villain& villain : scenario.villains) {
    if (villain.whim != nullptr && draw.one_in(4)) villain.whim = refuses;
    // It does not wait for the refused call, so a Culprit could not tell its calls' messages apart.
    if (villain.whim == refuses) villain.fault = nullptr;
  }
  // Behind a history filter, the threat model promises fair blame only with checks.
  if (scenario.options.integrity == Integrity::kNone || !draw.one_in(2)) return;
  for (Call& call : scenario.calls) {
    if (!call.has_layout) continue;
    call.has_history = true;
    call.rule = concat(
        "arc+nnm+geometric_median(f=", std::max<std::size_t>(1, scenario.villains.size()), ")");
  }
}

}  // namespace

std::span<const Whim> all_whims() { return kWhims; }

int Scenario::tolerated_accusers(int lost) const {
  if (options.integrity == Integrity::kNone) return 1;
  int f = ((n - lost) / options.parts / options.ranks_per_voter - 1) / 2;
  for (const Call& call : calls) {
    const std::size_t at = call.rule.find("f=");
    if (at != std::string::npos) f = std::min(f, std::stoi(call.rule.substr(at + 2)));
  }
  return std::max(1, f);
}

const Villain* Scenario::villain(int rank) const {
  const auto found = std::find_if(villains.begin(), villains.end(),
                                  [&](const Villain& villain) { return villain.rank == rank; });
  return found == villains.end() ? nullptr : &*found;
}

Scenario scenario_of(std::uint64_t seed) {
  Draw draw(seed);
  Scenario scenario{.seed = seed, .n = 3 + draw.below(11)};
  const int most = (scenario.n - 1) / 2;
  const int bad = draw.of({0, 1, 1, 1, 1, 1, 1, 1, 1 + draw.below(most), 1 + draw.below(most)});
  scenario.options = {.algorithm = draw.of({Algorithm::kSharded, Algorithm::kRing}),
                      .fused = Fused::kNever,
                      .integrity = draw.of({Integrity::kNone, Integrity::kNone, Integrity::kChecked,
                                            Integrity::kAudited}),
                      .audit_rate = draw.of({0.5, 1.0}),
                      .timeout = milliseconds(draw.of({200, 1000, 30'000})),
                      .chunk_bytes = draw.of<std::size_t>({500, 4096, 1 << 22}),
                      .tests_results = false};
  if (draw.one_in(3)) scenario.latest = scenario.options.timeout / 3;
  scenario.calls.clear();
  for (int calls = 1 + draw.below(3); calls > 0; --calls) {
    scenario.calls.push_back(call_for(scenario.n, std::max(1, bad), draw));
  }
  while (static_cast<int>(scenario.villains.size()) < bad) {
    const int rank = draw.below(scenario.n);
    if (scenario.villain(rank) == nullptr) {
      scenario.villains.push_back(villain_for(rank, scenario, draw));
    }
  }
  if (scenario.n <= 7 && draw.one_in(3)) divide(scenario, draw.of({2, 2, 3}), draw);
  if (draw.one_in(8)) sketch(scenario, draw);
  if (scenario.n <= 7 && scenario.options.parts == 1 && draw.one_in(4)) {
    form_voters(scenario, draw.of({2, 2, 3}), draw);
  }
  const CommunicatorOptions& options = scenario.options;
  if (options.algorithm == Algorithm::kSketched && options.parts == 1 && draw.one_in(2)) {
    repeat_with_plans(scenario);
  }
  if (options.algorithm == Algorithm::kSketched && options.parts > 1 && draw.one_in(2)) {
    scenario.options.integrity = Integrity::kNone;
  }
  if (options.algorithm == Algorithm::kSharded && draw.one_in(2)) announce_layouts(scenario, draw);
  return scenario;
}

std::string to_text(const Scenario& scenario) {
  std::string text =
      concat(scenario.n, " ranks, vectors in ", scenario.options.parts, " parts, ",
             scenario.options.ranks_per_voter, " ranks a voter, ",
             to_text(scenario.options.algorithm), scenario.options.planned ? ", planned" : "",
             ", integrity ", to_text(scenario.options.integrity), ", chunks of ",
             scenario.options.chunk_bytes, " bytes, timeout ", scenario.options.timeout.count(),
             " ms, up to ", scenario.latest.count(), " ms late\n");
  for (std::size_t step = 0; step < scenario.calls.size(); ++step) {
    const Call& call = scenario.calls[step];
    constexpr const char* kOf[] = {"all_reduce", "reduce", "reduce_scatter"};
    text += concat("call ", step, ": ", kOf[static_cast<int>(call.of)], " ", call.rule, " ",
                   to_text(call.dtype), ", d =");
    for (const std::int64_t d : call.adds) text += concat(" ", d);
    if (call.has_history) text += ", with a history";
    if (call.has_layout) text += concat(", with a layout, odd bucket ", call.odd_add);
    text += call.of == Call::Of::kReduce ? concat(", root ", call.root, "\n") : "\n";
  }
  for (const Villain& villain : scenario.villains) {
    text += concat("rank ", villain.rank);
    if (villain.halt) {
      constexpr const char* kThen[] = {"permanently", "and dies", "for half the timeout",
                                       "for one and a half timeouts"};
      text += concat(" stops after ", villain.halt->turns, " turns ",
                     kThen[static_cast<int>(villain.halt->then)]);
    }
    if (villain.whim != nullptr) {
      text += concat(" ", villain.whim->name, " in call ", villain.whim_step);
    }
    if (villain.fault != nullptr) {
      text += concat(villain.whim == nullptr ? " " : " and ", villain.fault->name, " (",
                     name(villain.aim.part), " from call ", villain.aim.step, " on, after ",
                     villain.aim.spared, ", to ranks");
      for (int peer = 0; peer < scenario.n; ++peer) {
        if ((villain.aim.peers >> peer & 1u) != 0) text += concat(" ", peer);
      }
      text += ")";
    }
    text += "\n";
  }
  return text;
}

}  // namespace byzccl::test
