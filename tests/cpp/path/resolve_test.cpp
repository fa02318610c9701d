// SPDX-License-Identifier: MIT
// Tests the paths and the refusals that resolve() gives.

#include "csrc/path/resolve.hpp"

#include <byzccl/error.hpp>
#include <byzccl/register_rule.hpp>
#include <byzccl/rule.hpp>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <set>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

#include "support/catch.hpp"
#include "support/errors.hpp"

namespace byzccl::resolve_test {
namespace {

using std::chrono::hours;
using std::chrono::milliseconds;

constexpr Platform kHost{.ranks = 8};
constexpr Platform kDevice{.ranks = 8, .on_device = true};

std::string refusal(const CommunicatorOptions& options, const Platform& platform,
                    const Use& use = {}) {
  return test::message_of<InvalidArgument>([&] { resolve(options, platform, use); });
}

bool accepts(const CommunicatorOptions& options, int ranks = 6) {
  return refusal(options, {ranks}).empty();
}

TEST_CASE("resolve: each option is accepted up to its bounds") {
  CHECK(accepts({.timeout = milliseconds(1)}));
  CHECK_FALSE(accepts({.timeout = milliseconds(0)}));
  CHECK(accepts({.timeout = hours(24 * 366)}));
  CHECK_FALSE(accepts({.timeout = hours(24 * 366) + milliseconds(1)}));
  CHECK(accepts({.chunk_bytes = 1}));
  CHECK(accepts({.chunk_bytes = 0}));
  CHECK(accepts({.chunk_bytes = std::size_t{1} << 30}));
  CHECK_FALSE(accepts({.chunk_bytes = (std::size_t{1} << 30) + 1}));
  CHECK(accepts({.algorithm = Algorithm::kRing}));
  CHECK_FALSE(accepts({.algorithm = static_cast<Algorithm>(3)}));
  CHECK(accepts({.parts = 6}));
  for (const int parts : {-1, 0, 4, 12}) CHECK_FALSE(accepts({.parts = parts}));
  CHECK(accepts({.parts = 256}, 256));
  CHECK_FALSE(accepts({.parts = 257}, 257));
  CHECK(accepts({.fused = Fused::kRequire}));
  CHECK_FALSE(accepts({.fused = static_cast<Fused>(3)}));
  CHECK(accepts({.integrity = Integrity::kAudited}));
  CHECK_FALSE(accepts({.integrity = static_cast<Integrity>(3)}));
  CHECK(accepts({.integrity = Integrity::kChecked, .parts = 2}));
  CHECK(accepts({.first_step = (std::int64_t{1} << 53) - 1}));
  for (const std::int64_t step : {std::int64_t{-1}, std::int64_t{1} << 53}) {
    CHECK_FALSE(accepts({.first_step = step}));
  }
  for (const double rate : {0.0, 1.0}) CHECK(accepts({.audit_rate = rate}));
  for (const double rate : {-0.1, 1.1, std::nan("")}) CHECK_FALSE(accepts({.audit_rate = rate}));
}

TEST_CASE("resolve: the device decides on the executor, the plans and the defaults") {
  const Path on_host = resolve({.planned = true}, kHost);
  CHECK(on_host.executor == ExecutorKind::kQueued);
  CHECK_FALSE(on_host.uses_plans);
  CHECK(on_host.fused == Fused::kNever);
  CHECK(on_host.chunk_bytes == 4U << 20);
  CHECK(resolve({.algorithm = Algorithm::kSketched, .planned = true}, kHost).uses_plans);
  CHECK(resolve({.algorithm = Algorithm::kSketched}, kHost).sends_ahead);
  CHECK_FALSE(resolve({.algorithm = Algorithm::kSketched}, kDevice).overlaps_sums);
  CHECK(resolve({.algorithm = Algorithm::kSketched, .planned = true}, kDevice).overlaps_sums);

  const Path on_device = resolve({.planned = true}, kDevice);
  CHECK(on_device.executor == ExecutorKind::kPlanned);
  CHECK((on_device.uses_plans && on_device.may_fuse));
  CHECK(on_device.chunk_bytes == 32U << 20);
  CHECK(resolve({}, kDevice).executor == ExecutorKind::kQueued);
  CHECK(resolve({.ranks_per_voter = 2}, kDevice).voters == 4);
  CHECK_FALSE(resolve({.integrity = Integrity::kChecked}, kDevice).may_fuse);
}

TEST_CASE("resolve: each excluded combination has its own reason") {
  const Rule median = Rule::parse("median");
  const Rule monna = Rule::parse("monna(f=1)");
  const Rule clipping = Rule::parse("centered_clipping(tau=1)");
  const Use reduce{.operation = Operation::kReduce, .root = 1};
  const CommunicatorOptions planned{.planned = true};
  const CommunicatorOptions voters{.ranks_per_voter = 2};
  const CommunicatorOptions parts{.parts = 2};
  const CommunicatorOptions sketched{.algorithm = Algorithm::kSketched};
  const Rule krum = Rule::parse("krum(f=1)");
  register_rule("excluded", [](auto /*distances*/, int /*f*/) { return std::vector<double>(); });
  const Rule registered = Rule::parse("excluded(f=1)");
  const Platform large{.ranks = 512};
  const Path plain = resolve({}, kDevice);
  const std::set<std::string> reasons{
      refusal(sketched, kHost, {.rule = &median}),
      refusal({.algorithm = Algorithm::kSketched, .integrity = Integrity::kAudited}, kHost),
      refusal({}, kHost, {.rule = &monna}),
      refusal({.integrity = Integrity::kChecked, .planned = true}, kHost),
      refusal(planned, kDevice, {.abstains_unannounced = true}),
      refusal(planned, {.ranks = 8, .on_device = true, .has_sum = false}),
      refusal({}, kDevice, {.is_captured = true}),
      refusal(planned, kDevice, {.is_captured = true, .host_work = "tamper"}),
      refusal(voters, kHost, {.compares_replicas = true}),
      refusal({}, kHost, {.survives = true, .declared = {"finds_unused"}}),
      refusal(parts, kHost, reduce),
      refusal(parts, kHost, {.rule = &clipping}),
      refusal({.parts = 2, .ranks_per_voter = 2}, kHost),
      refusal(voters, kHost, reduce),
      refusal(planned, kHost, {.survives = true}),
      refusal({}, kHost, {.rule = &median, .survives = true}),
      refusal({}, kHost, {.has_previous = true, .survives = true}),
      refusal({}, kHost, {.survives = true, .declared = {"probes"}}),
      refusal({}, kHost, {.survives = true, .declared = {"is_async"}}),
      refusal({}, kHost, {.survives = true, .declared = {"broadcasts_buffers"}}),
      refusal({}, kHost, {.enforces = false, .declared = {"ignores_suspects"}}),
      refusal({}, kHost, {.declared = {"replays", "couples_ranks"}}),
      refusal({}, kHost, {.declared = {"replays", "uses_replicate"}}),
      refusal({}, kHost, {.declared = {"replays", "lacks_ddp"}}),
      refusal({}, kHost, {.declared = {"is_torchft", "probes"}}),
      refusal({}, kHost, {.declared = {"is_torchft", "sets_vote"}}),
      refusal({}, kHost, {.survives = true, .declared = {"is_tensor_parallel"}}),
      refusal(voters, kHost, {.declared = {"is_tensor_parallel"}}),
      refusal({}, kHost, {.rule = &clipping, .declared = {"is_tensor_parallel"}}),
      refusal({}, kHost, {.rule = &clipping, .declared = {"is_sharded"}}),
      refusal({}, kHost, {.survives = true, .declared = {"checks_ranks_of_voters"}}),
      refusal({}, kHost, {.declared = {"is_tensor_parallel", "has_mesh"}}),
      refusal(planned, kHost, {.has_history = true}),
      refusal(planned, kDevice, {.rule = &registered}),
      refusal(sketched, large, {.keeps_f = true}),
      refusal(sketched, large, {.rule = &krum}),
      refusal({.algorithm = Algorithm::kSketched, .integrity = Integrity::kChecked}, large),
      refusal(sketched, large, {.has_history = true}),
      refusal(sketched, large, {.survives = true}),
      refusal(sketched, {.ranks = 512, .on_device = true}),
      refusal(sketched, large, {.declared = {"skips_result_check"}}),
      refusal(sketched, large, {.declared = {"probes"}}),
      refusal(sketched, large, {.declared = {"watch_acts"}}),
      refusal(sketched, large, {.declared = {"has_experts"}}),
      refusal(sketched, large, {.declared = {"checks_ranks"}}),
      refusal(sketched, large, {.declared = {"is_cpp_wrapper"}}),
      why_not_fused(plain, {.has_history = true}),
      why_not_fused(plain, {.rule = &registered}),
      why_not_fused(plain, reduce),
      why_not_fused(plain, {.enforces = false}),
      why_not_fused(plain, {.has_unequal_votes = true}),
      why_not_fused(resolve(sketched, kDevice), {}),
      why_not_fused(resolve(voters, kDevice), {}),
      why_not_fused(resolve(parts, kDevice), {}),
      why_not_fused(resolve({.integrity = Integrity::kChecked}, kDevice), {})};
  CHECK_FALSE(reasons.contains(""));
  CHECK(reasons.contains("parts > 1 supports only all_reduce, got reduce(root=1)"));
  for (const std::string& reason : reasons) CHECK(reason.find("{}") == std::string::npos);

  std::size_t documented = 0;
  std::set<std::string_view> features;
  for (const auto& [feature, excluded] : excluded_combinations()) {
    CHECK(features.insert(feature).second);
    documented += excluded.size();
  }
  CHECK(reasons.size() == documented);
}

TEST_CASE("resolve: a refusal needs both features of its combination") {
  const Rule median = Rule::parse("median");
  const CommunicatorOptions planned{.planned = true};
  CHECK(refusal(planned, kHost, {.abstains_unannounced = true}).empty());
  CHECK(refusal({}, kHost, {.declared = {"is_async", "ignores_suspects", "replays"}}).empty());
  CHECK(refusal(planned, {.ranks = 8, .has_sum = false}).empty());
  CHECK(refusal(planned, kDevice, {.is_captured = true}).empty());
  CHECK(refusal({.fused = Fused::kRequire, .parts = 2}, kDevice).empty());  // Its calls refuse.
  CHECK(refusal({.algorithm = Algorithm::kSketched}, kHost,
                {.rule = &median, .algorithm = Algorithm::kSharded})
            .empty());
  CHECK(why_not_fused(resolve(planned, kDevice), {.operation = Operation::kReduceScatter}).empty());
}

TEST_CASE("resolve: a declared feature that the table lacks is refused") {
  CHECK(refusal({}, kHost, {.declared = {"probe"}}) == "unknown feature probe");
}

TEST_CASE("resolve: Path::warn can always be called, and does not throw") {
  CHECK_NOTHROW(resolve({}, kHost).warn({"late-rank", "nobody listens"}));
  std::vector<std::string> warnings;
  const auto throws = [&](const std::string& text) {
    warnings.push_back(text);
    throw std::runtime_error("the log is closed");
  };
  CHECK_NOTHROW(resolve({.warn = throws}, kHost).warn({"late-rank", "late"}));
  CHECK(warnings == std::vector<std::string>{"[late-rank] late"});
}

}  // namespace
}  // namespace byzccl::resolve_test
