// SPDX-License-Identifier: MIT
// The inspections of a C++ loop's tensors, and the findings from a verifier's results.

#include <ATen/ATen.h>
#include <ATen/record_function.h>

#include <algorithm>
#include <cmath>
#include <deque>
#include <string>
#include <vector>

#include "health/support.hpp"
#include "torch_ext/csrc/replicas/finite_values.hpp"
#include "torch_ext/csrc/replicas/replica_inspection.hpp"
#include "torch_ext/csrc/replicas/verifier_findings.hpp"

#include "catch_beside_torch.hpp"

namespace byzccl::torch::replicas::model_inspections_test {
namespace {

using health::testing::Job;
using Buffers = std::vector<std::pair<std::string, at::Tensor>>;

at::Tensor weights(std::int64_t count = 64) { return at::arange(count, at::kFloat).sin() + 2; }

/// Returns the names in what a second search finds after `change`, or an empty text.
std::string damage_after(const HeldParameters& parameters, const Buffers& buffers,
                         const std::function<void()>& change) {
  const Job job(1);
  FiniteValues values;
  REQUIRE_FALSE(values.search(job.monitor, saved_model(parameters, buffers)));
  change();
  const auto damage = values.search(job.monitor, saved_model(parameters, buffers));
  return damage ? damage->tensors : "";
}

TEST_CASE("a search finds a weight or a state that has jumped") {
  const HeldParameters held{
      {.name = "w", .parameter = weights().requires_grad_(), .state = {{"exp_avg", weights()}}}};
  const at::Tensor weight = held[0].parameter.detach();
  CHECK(damage_after(held, {}, [&] { weight.mul_(1000); }).empty());
  SECTION("the weight") {
    CHECK(damage_after(held, {}, [&] { weight[3] = 2e37; }) == "w");
  }
  SECTION("the state") {
    CHECK(damage_after(held, {}, [&] { held[0].state.at("exp_avg")[3] = 2e37; }) ==
          "the optimizer's state['exp_avg'] of w");
  }
}

TEST_CASE("a search reads sparse and complex tensors, and passes over undefined ones") {
  const at::Tensor matrix = weights().view({8, 8});
  const at::Tensor complex = at::complex(matrix, matrix);
  const at::Tensor sparse = matrix.to_sparse();
  const at::Tensor rows = matrix.to_sparse_csr();
  const Buffers buffers{{"undefined", {}},         {"empty", at::empty({0})},
                        {"counts", at::arange(3)}, {"complex", complex.conj()},
                        {"sparse", sparse},        {"rows", rows}};
  SECTION("complex") {
    CHECK(damage_after({}, buffers, [&] { at::imag(complex)[1][1] = NAN; }) == "complex");
  }
  SECTION("sparse") {
    CHECK(damage_after({}, buffers, [&] { sparse._values()[1] = NAN; }) == "sparse");
  }
  SECTION("rows") {
    CHECK(damage_after({}, buffers, [&] { rows.values()[1] = NAN; }) == "rows");
  }
}

TEST_CASE("a mask is no damage, although another buffer has its name") {
  const at::Tensor mask = at::full({4, 4}, -INFINITY).triu(1);
  const at::Tensor plain = at::ones({4, 4});
  const Buffers buffers{{"b", mask}, {"b", plain}};
  CHECK(damage_after({}, buffers, [&] { mask.fill_(-INFINITY); }).empty());
  CHECK(damage_after({}, buffers, [&] { plain[0][0] = INFINITY; }) == "b");
}

TEST_CASE("a search finds NaN in FP8, and holds one copy in float32 at a time") {
  Buffers buffers;
  for (int i = 0; i < 6; ++i) {
    const at::ScalarType type = i % 2 == 1 ? at::kFloat8_e4m3fn : at::kFloat;
    buffers.emplace_back(concat("tensor ", i), at::ones({100}).to(type));
  }
  // The callbacks are plain function pointers, so they capture nothing.
  static std::vector<c10::weak_intrusive_ptr<c10::StorageImpl>> copies;
  static std::size_t most_alive = 0;
  const auto note_copy = [](const at::RecordFunction& call, at::ObserverContext*) {
    if (std::string(call.name()) != "aten::_to_copy") return;
    std::erase_if(copies, [](const auto& copy) { return copy.expired(); });
    const at::Tensor& copy = call.outputs().front().toTensor();
    if (copy.numel() == 100) copies.push_back(copy.storage().getWeakStorageImpl());
    most_alive = std::max(most_alive, copies.size());
  };
  const at::CallbackHandle handle =
      at::addThreadLocalCallback(at::RecordFunctionCallback(nullptr, note_copy).needsOutputs(true));
  const std::string found = damage_after({}, buffers, [&] { buffers[3].second.fill_(NAN); });
  at::removeCallback(handle);
  CHECK(found == "tensor 3");
  CHECK(most_alive == 1);
}

struct Rank {
  Rank(int size, int own, int parts) : job(size, {.enforces = true}, own), inspection(held, {}) {
    for (HeldParameter& each : held) each.label = std::to_string(own % parts);
  }

  at::Tensor values(std::size_t index) const { return held[index].parameter.variable_data(); }

  HeldParameters held{{.name = "a", .parameter = weights(), .state = {{"momentum", weights()}}},
                      {.name = "b", .parameter = weights()},
                      {.name = "b", .parameter = weights()}};
  Job job;
  ReplicaInspection inspection;
};

struct Replicas {
  explicit Replicas(int size, int parts = 1) {
    for (int rank = 0; rank < size; ++rank) ranks.emplace_back(size, rank, parts);
  }

  /// Returns whether the check has passed.
  bool check() {
    std::deque<ReplicaInspection::Report> sent;
    std::deque<std::string> details;
    health::ByRank<ReplicaInspection::Report> reports;
    for (Rank& each : ranks) {
      sent.push_back(
          each.inspection.report(each.job.monitor, step, {each.held}, details.emplace_back()));
      reports[each.job.monitor.ranks().own] = &sent.back();
    }
    const auto fetch = [&](int rank) -> std::optional<std::string_view> {
      ++fetches;
      if (!has_details) return std::nullopt;
      return details[rank];
    };
    const auto merged = health::from_text<ReplicaInspection::Merged>(
        health::json_text(ranks[0].inspection.merge(ranks[0].job.monitor, reports, fetch)));
    health::Findings found;
    for (Rank& each : ranks) {
      found = each.inspection.judge(each.job.monitor, step, merged, /*can_confirm=*/false,
                                    /*can_repair=*/true);
      each.job.monitor.take_all(ReplicaInspection::kName, found);
    }
    ++step;
    return std::holds_alternative<health::Passed>(found.back());
  }

  std::deque<Rank> ranks;
  std::int64_t step = 0;
  int fetches = 0;
  bool has_details = true;
};

TEST_CASE("a flipped bit is repaired from the replicas of the same part") {
  Replicas job(6, /*parts=*/2);
  for (const int rank : {1, 3, 5}) job.ranks[rank].values(0).neg_();
  REQUIRE(job.check());
  CHECK(job.fetches == 0);
  for (Rank& each : job.ranks) each.held[2].parameter.mul_(0.5);  // The loop trains in place.
  job.ranks[3].values(2)[5] = GENERATE(-7.F, NAN);
  CHECK_FALSE(job.check());
  CHECK(job.fetches == 2);
  CHECK(job.ranks[0].job.host.codes() == Keys{"replica-mismatch"});
  const std::vector<RepairPlan> repairs = job.ranks[3].inspection.take_repairs();
  REQUIRE(repairs.size() == 1);
  CHECK(repairs[0].donors == Ranks{1, 5});
  CHECK(repairs[0].wanted == std::map<int, Keys>{{3, {"b (2)"}}});
  CHECK(repairs[0].nonce == job.ranks[5].inspection.take_repairs().at(0).nonce);
  const auto tensor = [&](int rank) {
    return job.ranks[rank].inspection.repairable(job.ranks[rank].held).at("b (2)").at("");
  };
  tensor(3).copy_(tensor(1));
  CHECK(job.check());
  CHECK(job.ranks[0].inspection.damaged_replicas() == 1);
}

TEST_CASE("what the program may have changed is reported, and not overwritten") {
  Replicas job(3);
  Rank& odd = job.ranks[2];
  SECTION("it has written new values") {
    REQUIRE(job.check());
    odd.held[0].parameter.copy_(weights().cos());
  }
  SECTION("only its optimizer has resumed") {
    odd.held[1].state["momentum"] = weights();
    REQUIRE(job.check());
    odd.values(1)[0] = 9;
  }
  SECTION("no optimizer trains the parameter") {
    for (Rank& each : job.ranks) each.held[1].is_trained = false;
    REQUIRE(job.check());
    odd.values(1)[0] = 9;
  }
  CHECK_FALSE(job.check());
  CHECK(job.ranks[0].job.host.codes() == Keys{"replica-changed"});
  CHECK(odd.inspection.take_repairs().empty());
}

TEST_CASE("only damage to half of one replica needs a confirmation") {
  Replicas job(5);
  REQUIRE(job.check());
  const int second = GENERATE(3, 4);
  job.ranks[4].values(0)[0] = 9;
  job.ranks[second].values(1)[0] = 9;
  CHECK_FALSE(job.check());
  const Outcome& outcome = job.ranks[0].inspection.last();
  CHECK(outcome.repairs.at(0).second.size() == (second == 4 ? 1 : 2));
  CHECK(outcome.is_broad == (second == 4));
}

TEST_CASE("a sketch tells rounding from damage") {
  const auto dtype = GENERATE(at::kBFloat16, at::kHalf, at::kFloat, at::kDouble);
  const std::int64_t size = GENERATE(1, 7, 1021, 300'000);
  at::manual_seed(0);
  const at::Tensor x = (0.02 * at::randn(size) + GENERATE(0, 1)).to(dtype);
  const at::Tensor near = x + (0.01 * at::randn(size)).to(dtype);
  const at::Tensor flipped = x.clone();
  flipped[0].neg_();
  const std::vector<Sketch> all = sketches(
      {x, x.lerp(near, 1 - 1 / 0.9).lerp(near, 0.1), flipped, x * 1.05, x * NAN, x.to(at::kLong)});
  for (std::size_t i = 1; i < all.size(); ++i) CHECK(is_rounding(all[i], all[0]) == (i == 1));
}

TEST_CASE("state that differs in two checks is no longer compared or copied") {
  Replicas job(3);
  job.ranks[1].held[0].state.at("momentum").neg_();
  REQUIRE(job.check());
  REQUIRE(job.check());
  const int fetches = job.fetches;
  CHECK(job.check());
  CHECK(job.fetches == fetches);
  CHECK(job.ranks[0].inspection.repairable(job.ranks[0].held).at("a").size() == 1);
}

TEST_CASE("replicas that differ do not pass without their details") {
  Replicas job(3);
  job.has_details = false;
  job.ranks[1].values(0)[0] = 9;
  CHECK_FALSE(job.check());
  CHECK(job.ranks[0].job.host.codes() == Keys{"check-missed"});
}

TEST_CASE("the devices pass only in a check that has seen the passes") {
  const VerifierResults passed{.verdicts = {}, .step = 4, .passed = true, .problem = ""};
  CHECK(std::holds_alternative<health::Passed>(evidence_on_devices(passed, 4, true).at(0)));
  CHECK(std::get<health::NotCovered>(evidence_on_devices(passed, 4, false).at(0)).blocks);
  CHECK(evidence_on_devices({}, 5, true).empty());
}

TEST_CASE("three checks without a verified collective give one warning") {
  Job job;
  CollectiveCoverage coverage;
  VerifiedCollectives totals;
  for (std::int64_t check = 1; check <= 5; ++check) {
    totals.unverified["all_reduce: its tensors are not dense"] += 2;
    job.monitor.take_all("operators", coverage.after_check(check, totals));
    const Keys codes = job.host.codes();
    CHECK(std::ranges::count(codes, "collectives-not-covered") == (check < 3 ? 0 : 1));
  }
  CHECK(job.monitor.record().not_covered() == Keys{"some calls of all_reduce"});
}

}  // namespace
}  // namespace byzccl::torch::replicas::model_inspections_test
