// SPDX-License-Identifier: MIT
// Which ranks become suspects, based on the reports.

#include "csrc/health/suspects/suspicion.hpp"

#include <cmath>
#include <limits>
#include <random>

#include "csrc/health/suspects/equal_gradients.hpp"
#include "csrc/health/suspects/reasons.hpp"
#include "csrc/health/suspects/rule_traits.hpp"
#include "support/catch.hpp"
#include "tests/cpp/health/support.hpp"

namespace byzccl::health::suspicion_test {
namespace {

using testing::Factors;
using testing::Gradients;
using testing::report_on;
using Set = std::set<int>;
using Named = std::map<int, std::int64_t>;

constexpr int kSize = 7;
constexpr float kNan = std::numeric_limits<float>::quiet_NaN();
constexpr float kInf = std::numeric_limits<float>::infinity();
constexpr const char* kKrum = "krum(f=2)";

/// The faults of consecutive steps.
struct Steps {
  std::vector<Factors> all;

  Steps operator+(const Steps& later) const {
    Steps both = *this;
    both.all.append_range(later.all);
    return both;
  }
  Steps operator*(int times) const { return times == 0 ? Steps() : *this + *this * (times - 1); }
};

Steps with(const Factors& factors) { return {{factors}}; }
Steps well(int steps) { return {std::vector<Factors>(steps)}; }

/// The first `ranks` have that factor, unless `others` has one for them.
Factors on_ranks(int ranks, float factor, Factors others = {}) {
  for (int rank = 0; rank < ranks; ++rank) others.try_emplace(rank, factor);
  return others;
}

Gradients gradients(std::int64_t step, const Factors& factors = {}) {
  return testing::gradients_of(kSize, step, factors);
}

void observe(Suspicion& suspicion, const Report& report, const Set& ignored = {}) {
  suspicion.observe(suspicion.next_step(), std::vector{&report}, {.ignored = ignored});
}

Suspicion after(const Steps& steps, const char* rule = kKrum, const Limits& limits = {}) {
  Suspicion suspicion(kSize, limits);
  for (const Factors& each : steps.all)
    observe(suspicion, report_on(gradients(suspicion.next_step(), each), rule));
  return suspicion;
}

RankRecord record_of(const Suspicion& suspicion, int rank) {
  return suspicion.record(rank, {"node-17", "GPU-ab12cd34-5678"}, /*is_ignored=*/false);
}

std::string reason(const Suspicion& suspicion, int rank) {
  return reason_for(suspicion.cause(rank), record_of(suspicion, rank), suspicion.limits());
}

TEST_CASE("a rank is a suspect once it was an outlier k times, until it was well for m steps") {
  const Steps far = with({{5, 40}});
  CHECK(after(far * 2).suspects().empty());
  const Suspicion suspicion = after(far + well(1) + far * 2);
  CHECK(suspicion.suspects() == Set{5});
  const RankRecord record = record_of(suspicion, 5);
  CHECK((record.suspect_since == 3 && record.first_bad_step == 0));
  CHECK((record.streak == 2 && record.recently == 3 && record.not_finite == 0));
  CHECK((record.exclusion_rate == 1 && record.reach > 0 && record.score > 0));
  CHECK(name_of(record) == "rank 5 (node-17 GPU-ab12cd34)");
  CHECK((20 < record.times_farther && record.times_farther < 60));
  CHECK(reason(suspicion, 5) == concat("is ", std::lround(record.times_farther),
                                       " times farther out than most, 3rd time in 20 steps"));
  CHECK(after(far * 3 + well(9), kKrum, {.m = 10}).suspects() == Set{5});
  CHECK_FALSE(record_of(after(far * 3 + well(10), kKrum, {.m = 10}), 5).suspect_since);
}

TEST_CASE("a weight of 0 makes no suspect") {
  const Suspicion suspicion = after(well(30));
  CHECK(suspicion.suspects().empty());
  double rates = 0;
  for (int rank = 0; rank < kSize; ++rank) rates += record_of(suspicion, rank).exclusion_rate;
  CHECK(rates == Approx(kSize - 1));  // Krum takes one gradient.
}

TEST_CASE("a gradient that is not finite makes a suspect at once") {
  const Suspicion suspicion = after(well(1) + with({{3, GENERATE(as<float>(), kNan, kInf, 1e30)}}));
  CHECK(suspicion.suspects() == Set{3});
  CHECK(record_of(suspicion, 3).not_finite == 1);
  CHECK(std::isinf(record_of(suspicion, 3).reach));
  CHECK(reason(suspicion, 3).starts_with("sent a gradient that is not finite"));
}

TEST_CASE("steps that fail closed, as under a loss scaler, name only ranks that are not finite") {
  const Steps bad = with({{1, kNan}, {4, kInf}, {6, kNan}});
  CHECK(after(bad * 2).suspects().empty());
  CHECK(after(bad * 3).suspects() == Set{1, 4, 6});
  CHECK(after(with(on_ranks(kSize, kNan)) * 9).suspects().empty());

  Suspicion beside_absent(kSize, {});
  for (int step = 0; step < 3; ++step)
    observe(beside_absent, report_on(gradients(step, {{1, kNan}, {4, kNan}}), "krum(f=1)", 3));
  CHECK(beside_absent.suspects() == Set{1, 4});
}

TEST_CASE("the worst reduction of a step counts") {
  Suspicion suspicion(kSize, {.k = 2});
  for (int step = 0; step < 2; ++step) {
    CHECK(suspicion.suspects().empty());
    const Report good = report_on(gradients(step), kKrum);
    const Report bad = report_on(gradients(step + 10, {{2, 40}}), kKrum);
    suspicion.observe(step, std::vector{&good, &bad, &good});
  }
  CHECK(suspicion.suspects() == Set{2});
  CHECK(record_of(suspicion, 2).recently == 2);
}

TEST_CASE("an ignored rank stays as it was until it is forgiven") {
  Suspicion suspicion = after(with({{5, kNan}}), kKrum, {.m = 3});
  for (int step = 1; step < 9; ++step) observe(suspicion, report_on(gradients(step), kKrum), {5});
  CHECK(suspicion.suspects() == Set{5});
  suspicion.forgive(5);
  CHECK(suspicion.suspects().empty());
}

TEST_CASE("without distances between ranks, nobody is named") {
  const char* rule = GENERATE("median", "mean", "bucketing(s=2)+median");
  const Suspicion suspicion = after(with({{5, kNan}}) * 4, rule);
  CHECK(suspicion.is_blind());
  CHECK(suspicion.suspects().empty());
}

TEST_CASE("a rank that differs from equal ones is a suspect") {
  Suspicion suspicion(kSize, {.k = 1});
  Gradients equal(kSize, std::vector<float>(5, 1));
  equal[2][0] += 1e-3F;
  observe(suspicion, report_on(equal, "guarded_mean(f=1)"));
  CHECK(suspicion.suspects() == Set{2});
  CHECK(reason(suspicion, 2) == "differs from most, which are equal, 1st time in 20 steps");
}

TEST_CASE("a rank that sends zeros is a suspect until it has stopped for m steps") {
  const char* rule = GENERATE("krum(f=2)", "clipped_mean(f=1)", "median");
  const Steps zero = with({{3, 0}});
  CHECK(after(zero * 2, rule).suspects().empty());
  const Suspicion suspicion = after(zero + well(1) + zero * 2, rule);
  CHECK(suspicion.suspects() == Set{3});
  const RankRecord record = record_of(suspicion, 3);
  CHECK((record.suspect_since == 3 && record.first_bad_step == 0 && record.zeros == 3));
  CHECK(reason(suspicion, 3) == "sent a gradient that is exactly zero, 3rd time in 20 steps");
  CHECK(after(zero * 3 + well(4), rule, {.m = 5}).suspects() == Set{3});
  CHECK(after(zero * 3 + well(5), rule, {.m = 5}).suspects().empty());
  CHECK(after(zero * 12, rule).lasting().empty());
}

TEST_CASE("zeros are no fault on most ranks, on an absent rank, or in one reduction of two") {
  for (const Factors& each : {on_ranks(kSize, 0), on_ranks(4, 0), Factors{{3, 1e-12F}}})
    CHECK(after(with(each) * 3).suspects().empty());
  Suspicion absent(kSize, {});
  Suspicion partly(kSize, {});
  for (int step = 0; step < 3; ++step) {
    observe(absent, report_on(gradients(step, {{3, 0}}), "krum(f=1)", 3));
    const Report first = report_on(gradients(step, {{3, 0}}), "krum(f=1)");
    const Report second = report_on(gradients(step), "krum(f=1)");
    partly.observe(step, std::vector{&first, &second});
  }
  CHECK(absent.suspects().empty());
  CHECK(partly.suspects().empty());
}

Steps now_and_then(float factor, int period, int times) {
  return with({{5, factor}}) + (well(period - 1) + with({{5, factor}})) * (times - 1);
}

TEST_CASE("a rank that is a huge outlier now and then is a suspect") {
  CHECK(after(now_and_then(1e4, 30, 2) + well(29)).suspects().empty());
  const Suspicion suspicion = after(now_and_then(1e4, 30, 3));
  const RankRecord record = record_of(suspicion, 5);
  CHECK((record.suspect_since == 60 && record.recently == 1 && record.huge_outliers == 3));
  CHECK_THAT(
      reason(suspicion, 5),
      Catch::Matches(R"(is \d+,\d{3} times farther out than most, 3rd time in 1,000 steps)"));
  // With m = 3 the long window has 150 steps.
  CHECK(after(now_and_then(1e4, 5, 3) + well(149), kKrum, {.m = 3}).suspects() == Set{5});
  CHECK(after(now_and_then(1e4, 5, 3) + well(150), kKrum, {.m = 3}).suspects().empty());
}

TEST_CASE("rare outliers make no suspect if they are not huge, too rare, or in one burst") {
  CHECK(after(now_and_then(20, 30, 4)).suspects().empty());
  CHECK(after(now_and_then(1e4, 30, 4), kKrum, {.threshold = 1e7}).suspects().empty());
  CHECK(after(now_and_then(1e4, 75, 5), kKrum, {.m = 3}).suspects().empty());
  CHECK(after(with({{5, 1e4}}) * 5 + well(20)).suspects().empty());
}

TEST_CASE("an outlier that is scaled down is flagged, but not excluded") {
  const RankRecord record = record_of(after(well(1) + with({{5, 40}}) * 3, "clipped_mean(f=1)"), 5);
  CHECK((record.suspect_since == 3 && record.exclusion_rate == 0 && record.flagged_rate == 0.75));
}

/// Returns the first step at which each rank is a suspect under a recipe.
Named named_among_peers(const Steps& steps) {
  Suspicion suspicion(kSize, {}, "rank", /*is_relative=*/true);
  Named named;
  for (const Factors& each : steps.all) {
    const std::int64_t step = suspicion.next_step();
    observe(suspicion, report_on(gradients(step, each), kKrum));
    for (const int rank : suspicion.firm_suspects()) named.try_emplace(rank, step);
  }
  return named;
}

/// In each step, each rank has the factor at that rate, or else the `usual` one.
Steps at_random(float factor, double rate, int count, float usual = 1) {
  std::mt19937 random(count);
  Steps steps = well(count);
  for (Factors& each : steps.all) {
    for (int rank = 0; rank < kSize; ++rank)
      each[rank] = std::bernoulli_distribution(rate)(random) ? factor : usual;
  }
  return steps;
}

TEST_CASE("what all ranks show makes a suspect only of one that shows it far more often") {
  const auto [factor, rate] = GENERATE(table<float, double>({{10, 0.15}, {100, 0.05}, {0, 0.3}}));
  CHECK_FALSE(after(at_random(factor, rate, 100)).suspects().empty());
  Steps steps = at_random(factor, rate, 230);
  for (int step = 200; step < 230; ++step) steps.all[step][5] = factor;
  const Named named = named_among_peers(steps);
  CHECK(named.size() == 1);
  CHECK(named.at(5) >= 200);
}

TEST_CASE("zeros that become common make no suspect, nor do overflows of scaled gradients") {
  CHECK(named_among_peers(at_random(0, 0.01, 300) + at_random(0, 0.45, 100)).empty());
  CHECK(named_among_peers(at_random(kInf, 0.04, 300, 1024)).empty());
  CHECK(named_among_peers(with(on_ranks(kSize, 1024, {{3, kInf}})) * 7) == Named{{3, 5}});
}

TEST_CASE("a fault beside outliers of its peers is named at its third step") {
  const Steps early = with({{0, 10}}) + with({{1, 10}}) + well(298);
  CHECK(named_among_peers(early + with({{5, 10}}) * 3) == Named{{5, 302}});
  Steps steps = at_random(20, 0.05, 51);
  for (const int step : {30, 40, 50}) steps.all[step] = {{5, 1e6}};
  CHECK(named_among_peers(steps) == Named{{5, 50}});
}

TEST_CASE("faulty ranks do not excuse each other") {
  const float factor = GENERATE(40.0F, 0.0F);
  CHECK(named_among_peers(with({{1, factor}, {5, factor}}) * 3) == Named{{1, 2}, {5, 2}});
  for (const int pause : {0, 25}) {
    CHECK(named_among_peers(with({{1, factor}}) * 5 + well(pause) + with({{5, factor}}) * 3) ==
          Named{{1, 2}, {5, 7 + pause}});
  }
}

TEST_CASE("up to f ranks with occasional spikes do not excuse each other") {
  const auto spike = [](int rank) { return with({{rank, 1e6}}) + well(29); };
  CHECK(named_among_peers((with({{1, 1e6}, {5, 1e6}}) + well(29)) * 3) == Named{{1, 60}, {5, 60}});
  CHECK(named_among_peers((spike(1) + spike(5)) * 4) == Named{{5, 150}, {1, 180}});
  CHECK(named_among_peers((spike(1) + spike(3) + spike(5)) * 4).empty());
  CHECK(named_among_peers(spike(1) + spike(5) * 3).empty());
}

TEST_CASE("after all ranks have overflowed, one more overflow makes no suspect") {
  const Steps search = with(on_ranks(kSize, kInf)) * 4;
  CHECK(named_among_peers(well(1) + with({{3, kInf}, {4, kInf}})) == Named{{3, 1}, {4, 1}});
  CHECK(named_among_peers(search + with({{3, kInf}}) + well(1) + with({{4, kInf}})).empty());
  const Named lasting = named_among_peers(search + well(50) + with({{3, kInf}}) * 10);
  CHECK((lasting.size() == 1 && lasting.contains(3)));
}

TEST_CASE("a failed step does not excuse scattered NaN") {
  const auto [scale, step] = GENERATE(table<float, int>({{1, 90}, {1024, 180}}));
  const Steps failed = with(on_ranks(GENERATE(4, kSize), kInf));
  const Steps period =
      with(on_ranks(kSize, scale)) * 29 + with(on_ranks(kSize, scale, {{5, kNan}}));
  CHECK(named_among_peers(failed + period * 6) == Named{{5, step}});
}

using Groups = std::vector<Set>;

Gradients with_equal(std::int64_t step, const Groups& groups) {
  Gradients all = gradients(step);
  for (const Set& group : groups) {
    for (const int rank : group) all[rank] = all[*group.begin()];
  }
  return all;
}

Groups found_by(EqualGradients& equal, const Gradients& step, const char* rule = "mda(f=1)") {
  const Report report = report_on(step, rule);
  return equal.observe(std::vector{&report});
}

TEST_CASE("ranks that send the same gradient in k steps in a row are reported once") {
  EqualGradients equal(3, 3);
  for (int step = 0; step < 12; ++step) {
    CHECK(found_by(equal, with_equal(step, step == 2 ? Groups() : Groups{{2, 5}})) ==
          (step == 5 ? Groups{{2, 5}} : Groups()));
  }
  const auto& groups = GENERATE(Groups{{0, 3, 6}, {1, 4}}, Groups{{0, 1, 2, 3, 4, 5, 6}});
  EqualGradients at_once(1, 1);
  CHECK(found_by(at_once, with_equal(0, groups)) == groups);
}

TEST_CASE("a rank that joins a pair is reported, but may have to be equal for longer") {
  EqualGradients at_once(1, 1);
  CHECK(found_by(at_once, with_equal(0, {{2, 5}})) == Groups{{2, 5}});
  CHECK(found_by(at_once, with_equal(1, {{2, 4, 5}})) == Groups{{2, 4, 5}});

  EqualGradients equal(2, /*later=*/4);
  CHECK(found_by(equal, with_equal(0, {{0, 1}})).empty());
  for (const Groups& wanted : {Groups{{0, 1}}, Groups(), Groups(), Groups{{2, 3}}})
    CHECK(found_by(equal, with_equal(1, {{0, 1}, {2, 3}})) == wanted);
  CHECK(equal.streak({2, 3}) == 4);
}

TEST_CASE("only gradients that are equal in all reductions count, and no zeros or NaN") {
  EqualGradients equal(1, 1);
  CHECK(found_by(equal, gradients(0, {{1, 0}, {2, 0}})).empty());
  Gradients tiny(kSize, std::vector<float>(50));
  for (int rank = 0; rank < kSize; ++rank) tiny[rank][3] = static_cast<float>(rank) * 1e-15F;
  CHECK(found_by(equal, tiny).empty());
  CHECK(found_by(equal, gradients(0, on_ranks(kSize, kNan))).empty());
  CHECK(found_by(equal, Gradients(kSize, {1, 1}), "median").empty());
  const Report first = report_on(with_equal(0, {{1, 2}, {3, 4}}), kKrum);
  const Report second = report_on(with_equal(1, {{1, 2}}), kKrum);
  CHECK(equal.observe(std::vector{&first, &second}) == Groups{{1, 2}});
}

TEST_CASE("a rule without f tolerates what its pre-aggregation does") {
  CHECK(tolerated(Rule::parse("median"), kSize) == 3);
  CHECK(tolerated(Rule::parse(kKrum), kSize) == 2);
  CHECK(tolerated(Rule::parse("nnm(f=1)+mean"), kSize) == 1);
}

}  // namespace
}  // namespace byzccl::health::suspicion_test
