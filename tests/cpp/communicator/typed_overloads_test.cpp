// SPDX-License-Identifier: MIT
// The overloads that take the dtype from their pointers, and the ballot of a setting.

#include <array>
#include <byzccl/byzccl.hpp>
#include <vector>

#include "support/catch.hpp"
#include "support/ranks.hpp"

namespace byzccl::typed_overloads_test {

template <class In, class Out>
constexpr bool kAggregates =
    requires(std::vector<In*> x, Out* out) { aggregate(x, 1, Rule(), out); };
static_assert(kAggregates<const float, float> && kAggregates<BFloat16, BFloat16>);
static_assert(!kAggregates<float, double> && !kAggregates<int, int>);
static_assert(kDTypeOf<Float16> == DType::kFloat16 && kDTypeOf<BFloat16> == DType::kBFloat16);

TEST_CASE("Typed vectors are aggregated in their own dtype") {
  const std::array values{1.0, 2.0, 9.0};
  const std::vector x{values.data(), &values[1], &values[2]};
  double out = 0;
  aggregate(x, 1, Rule::parse("median"), &out);
  CHECK(out == 2);
  CHECK(explain(x, 1, Rule::parse("cge(f=1)")).weights == std::vector{0.5, 0.5, 0.0});
  HistoryFilter history;
  aggregate_with_history(x, 1, rule_against(Threat::kAttackers, 3), history, &out);
  CHECK(out == 1.5);
  std::array<double, 3> rows{};
  pre_aggregate(x, 1, Rule::parse("clip(tau=4.5)+mean").before,
                std::array{rows.data(), &rows[1], &rows[2]});
  CHECK(rows == std::array{1.0, 2.0, 4.5});
}

TEST_CASE("Typed vectors are reduced in their own dtype") {
  test::run(3, {}, [](Communicator& communicator) {
    const Rule median = Rule::parse("median");
    const auto own = static_cast<float>(communicator.rank());
    std::vector<float> x(3, own);
    float part = 0;
    communicator.reduce_scatter(x.data(), &part, 3, median).wait();
    communicator.all_reduce(x.data(), 3, median).wait();
    double wide = own;
    communicator.reduce(&wide, 1, median, 0).wait();
    Float16 half = narrow<Float16>(own);
    Exchange exchange = communicator.begin(median);
    exchange.add(&half, 1);
    exchange.finish().wait();
    test::expect(part == 1 && x[2] == 1 && widen(half) == 1, "a result is not the median");
    test::expect(wide == (own == 0 ? 1 : own), "only the root gets the median");
  });
}

TEST_CASE("A setting fills a ballot") {
  const Ballot faults = setting_against(Threat::kFaults, {.ranks = 4}).make_ballot();
  CHECK((faults.lowers_f && faults.widens && faults.checks_result && !faults.history));
  Setting attackers = setting_against(Threat::kAttackers, {.ranks = 4});
  CHECK(attackers.make_ballot().history);
  attackers.options.algorithm = Algorithm::kSketched;
  CHECK_FALSE(attackers.make_ballot().history);
}

}  // namespace byzccl::typed_overloads_test
