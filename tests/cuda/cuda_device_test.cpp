// SPDX-License-Identifier: MIT
// Compares the CUDA device with the CPU device: columns and sums are bit-identical, and the same D
// gives the same decisions.

#include <algorithm>
#include <byzccl/cuda_device.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rules/select.hpp>
#include <cmath>
#include <limits>
#include <numeric>
#include <span>
#include <string>
#include <vector>

#include "csrc/pipeline/votes.hpp"
#include "kernels/fill_nan.hpp"
#include "kernels/log_replay.hpp"
#include "kernels/votes.hpp"
#include "support/awkward.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/two_sides.hpp"

namespace byzccl::cuda_device_test {
namespace {

using test::Case;
using test::DeviceSide;
using test::HostSide;
using test::Row;

bool same_values(const Row& a, const Row& b, std::int64_t d) {
  for (std::int64_t i = 0; i < d; ++i) {
    if (a.at(i) != b.at(i) && !(std::isnan(a.at(i)) && std::isnan(b.at(i)))) return false;
  }
  return true;
}

double far_apart(double a, double b) {
  if (a == b) return 0;
  if (!std::isfinite(a) || !std::isfinite(b)) return std::numeric_limits<double>::infinity();
  return std::fabs(a - b) / std::max(std::fabs(a), std::fabs(b));
}

/// Runs a rule on both sides; the device decides from the CPU's D, so that both combine alike.
void compare(const std::string& text, int n, std::int64_t d, DType dtype, bool bad,
             std::size_t offset = 0) {
  CAPTURE(text, n, d, to_text(dtype), bad, offset);
  test::SplitMix random(static_cast<std::uint64_t>(n) * 1000 + static_cast<std::uint64_t>(d));
  Case c{byzccl::plan(Rule::parse(text), n),
         test::make_stack(
             n, d, dtype,
             [&](int i, std::int64_t) {
               return bad && i % 3 == 0 ? test::awkward_value(random) : random.uniform();
             },
             offset * size_of(dtype)),
         d, dtype};
  c.plan.own = 0;
  if (c.plan.needs_previous && !bad) {
    c.rows.push_back(std::move(test::random_stack(1, d, dtype, 5)[0]));
  }
  HostSide host(c);
  DeviceSide device(c);
  test::Side& cpu = host.side;
  test::Side& gpu = device.side;
  const std::vector<double> D = distances(cpu, c.plan);
  const std::vector<double> device_D = distances(gpu, c.plan);
  double worst = 0;
  for (std::size_t i = 0; i < D.size(); ++i) worst = std::max(worst, far_apart(D[i], device_D[i]));
  CHECK(worst < (dtype == DType::kFloat64 ? 1e-12 : 1e-5));
  if (c.plan.rows > 0) {
    // Scales come from norms, whose last bits differ between the CPU and the CUDA device.
    if (c.plan.needs_norms) {
      test::write(gpu.decision.scales, cpu.decision.scales, c.plan.n * sizeof(double),
                  device.stream.get());
    }
    cpu.device->select(c.plan, {D.data(), dtype}, cpu.decision);
    device.select(c.plan, D);
    CHECK(cpu.decided(c.plan) == gpu.decided(c.plan));
  }
  Row want(d, dtype), got(d, dtype, offset * size_of(dtype));
  cpu.device->combine(c.plan, cpu.decision, cpu.rows, want.data());
  device.combine(c.plan, got);
  CHECK(cpu.decided(c.plan) == gpu.decided(c.plan));
  CHECK(same_values(want, got, d));
}

#if defined(__SANITIZE_THREAD__) || defined(__SANITIZE_ADDRESS__)
const std::vector<std::string> kRules = {"krum(f=1)", "bulyan(f=1)", "clip(tau=1)+median(f=1)",
                                         "bucketing(s=2)+centered_clipping(tau=2)"};
const std::vector<DType> kTypes = test::kTsan
                                      ? std::vector<DType>{DType::kFloat32}
                                      : std::vector<DType>{DType::kFloat32, DType::kFloat16};
#else
const std::vector<std::string> kRules = {"mean",
                                         "krum(f=1)",
                                         "multi_krum(f=1)",
                                         "mda(f=1)",
                                         "bulyan(f=1)",
                                         "multi_bulyan(f=1)",
                                         "cge(f=1)",
                                         "geometric_median",
                                         "guarded_mean(f=1)",
                                         "faba(f=1)",
                                         "centered_clipping(tau=2)",
                                         "bucketing(s=2)+centered_clipping(tau=2)",
                                         "clip(tau=1)+centered_clipping(tau=2)",
                                         "median(f=1)",
                                         "trimmed_mean(f=1)",
                                         "meamed(f=1)",
                                         "phocas(f=1)",
                                         "nnm(f=1)+median(f=1)",
                                         "nnm(f=3)+median(f=3)",
                                         "arc(f=3)+trimmed_mean(f=3)",
                                         "bucketing(s=2)+krum(f=0)",
                                         "bucketing(s=2)+trimmed_mean(f=1)",
                                         "clip(tau=1)+cge(f=1)",
                                         "arc(f=1)+nnm(f=1)+krum(f=1)",
                                         "bucketing(s=2)+clip(tau=0.5)+median(f=1)"};
const std::vector<DType> kTypes(std::begin(test::kEveryDType), std::end(test::kEveryDType));
#endif

TEST_CASE("every kind of plan has the CPU's outcome") {
  for (const std::string& rule : kRules) {
    for (const DType dtype : kTypes) {
      compare(rule, 9, 1030, dtype, false);
      compare(rule, 9, 261, dtype, true, 1);
    }
  }
}

// Under TSan each lane is a thread, and these cases would show no races.
#if !defined(__SANITIZE_THREAD__)

TEST_CASE("one column has the CPU's outcome") {
  for (const std::string& rule : kRules) {
    compare(rule, 9, 1, DType::kFloat32, false);
    compare(rule, 9, 1, DType::kFloat32, true);
  }
}

/// Compares each pass that takes 16-bit rows as they are with that on their copies in float32.
void compare_with_widened(const std::string& text, int n, DType dtype, bool bad) {
  CAPTURE(text, n, to_text(dtype), bad);
  const std::int64_t d = bad ? 261 : 1030;
  test::SplitMix random(static_cast<std::uint64_t>(n));
  const auto value = [&](int i, std::int64_t) {
    return bad && i % 3 == 0 ? test::awkward_value(random) : random.uniform();
  };
  const Plan plan = byzccl::plan(Rule::parse(text), n);
  const Case given{plan, test::make_stack(n, d, dtype, value, bad ? 2 : 0), d, dtype};
  const auto copy = [&](int i, std::int64_t column) { return given.rows[i].at(column); };
  DeviceSide narrow(given);
  DeviceSide wide({plan, test::make_stack(n, d, DType::kFloat32, copy), d, DType::kFloat32});
  const Device& device = *narrow.side.device;
  const std::vector<double> D = distances(wide.side, plan);
  if (device.measures_narrow(plan) && !plan.needs_norms) CHECK(distances(narrow.side, plan) == D);
  if (!device.combines_narrow(plan)) return;
  wide.select(plan, D);
  const std::vector<std::byte> decision = wide.side.decided(plan);
  test::write(narrow.side.memory.get(), decision.data(), decision.size(), narrow.stream.get());
  narrow.side.rows.widens = true;
  Row want(d, DType::kFloat32);
  Row got(d, DType::kFloat32, bad ? 4 : 0);
  wide.combine(plan, want);
  narrow.combine(plan, got);
  CHECK(got.same_bits(want));
}

TEST_CASE("16-bit rows that need no copy in float32 get the bits of one") {
  const Plan krum = byzccl::plan(Rule::parse("krum(f=1)"), 17);
  const cuda::Stream stream;
  const auto device = cuda::make_device(stream.get());
  REQUIRE((device->measures_narrow(krum) && device->combines_narrow(krum)));
  for (const char* rule : {"krum(f=1)", "mean", "multi_krum(f=1)", "clipped_mean(f=1)",
                           "aksel(f=1)", "centered_clipping(tau=2)", "bucketing(s=2)+krum(f=0)"}) {
    for (const int n : {5, 16, 17, 35}) {
      compare_with_widened(rule, n, n % 2 == 0 ? DType::kFloat16 : DType::kBFloat16, false);
      compare_with_widened(rule, n, n % 2 == 0 ? DType::kBFloat16 : DType::kFloat16, true);
    }
  }
}

TEST_CASE("one row, formed or as it was sent, may be all that a matrix gives") {
  for (const DType dtype : kTypes) {
    compare("bucketing(s=9)+median", 9, 40, dtype, false);
    compare("clip(tau=1000)+median", 1, 40, dtype, false);
  }
}

TEST_CASE("a row that is scaled by 0 is there, and zeros") {
  test::SplitMix random(3);
  const Case c{byzccl::plan(Rule::parse("arc(f=3)+krum(f=2)"), 9),
               test::make_stack(9, 40, DType::kFloat32,
                                [&](int i, std::int64_t) { return i < 6 ? 0 : random.uniform(); }),
               40, DType::kFloat32};
  DeviceSide device(c);
  for (const double distance : distances(device.side, c.plan)) CHECK(distance == 0);
}

TEST_CASE("a rule by columns alone selects no rows") {
  const Case c{byzccl::plan(Rule::parse("median"), 5), test::random_stack(5, 8, DType::kFloat32), 8,
               DType::kFloat32};
  DeviceSide device(c);
  CHECK_THROWS_AS(device.select(c.plan, std::vector<double>(25)), InvalidArgument);
}

TEST_CASE("zeros may be all that has weight, and need not have all of it") {
  for (const DType dtype : kTypes) {
    const Case c{byzccl::plan(Rule::parse("centered_clipping(tau=2)"), 5),
                 test::random_stack(5, 40, dtype), 40, dtype};
    DeviceSide device(c);
    rules::Outcome outcome;  // as when the vectors' weights underflow float64
    outcome.rows = 1;
    outcome.previous_weight = 0.75;
    test::write(device.side.decision.outcome, &outcome, sizeof outcome, device.stream.get());
    Row out(40, dtype);
    for (std::int64_t i = 0; i < 40; ++i) out.set(i, 1);
    device.combine(c.plan, out);
    for (std::int64_t i = 0; i < 40; ++i) CHECK(out.at(i) == 0);
  }
}

TEST_CASE("the most vectors there may be are formed, and sorted, within their tables") {
  compare("clip(tau=1)+mean", 256, 5, DType::kFloat32, false);
  compare("clip(tau=1)+median", 256, 5, DType::kFloat32, false);
  if (!test::kSampled) compare("clip(tau=1)+krum(f=1)", 256, 5, DType::kFloat32, false);
  // Fill every slot of the largest sorting network that runs in registers.
  compare("trimmed_mean(f=0)", 64, 5, DType::kFloat32, false);
}

#endif

#if !defined(__SANITIZE_THREAD__) && !defined(__SANITIZE_ADDRESS__)

TEST_CASE("columns have the CPU's bits for every n") {
  for (int n = 1; n <= 70; n += n > 17 ? test::stride(7) : 1) {
    const std::string f = "(f=" + std::to_string((n - 1) / 3) + ")";
    for (const char* rule : {"median", "trimmed_mean", "meamed", "phocas"}) {
      for (const DType dtype : test::kEveryDType) compare(rule + f, n, 67, dtype, true, 1);
    }
    for (const std::int64_t d : {0, 1, n - 1}) {
      for (const DType dtype : test::kEveryDType) compare("median" + f, n, d, dtype, true, 3);
    }
  }
  for (const int n : {4, 16, 17, 33, 65, 128}) {
    for (const std::int64_t d : {255, 256, 257, 1023, 1024, 1025, 2055}) {
      for (const DType dtype : test::kEveryDType) compare("meamed(f=1)", n, d, dtype, true);
    }
  }
  // It has the window of bulyan(f=1) for 8 vectors, but also gets values that are not finite.
  for (const DType dtype : test::kEveryDType) compare("meamed(f=2)", 6, 2055, dtype, true);
  for (const int n : {96, 129, 256}) {
    for (const DType dtype : test::kEveryDType) {
      compare("meamed(f=20)", n, 37, dtype, true);
      compare("meamed(f=5)", n, 37, dtype, true);  // NaN in most columns, each counted once
      compare("trimmed_mean(f=30)", n, 261, dtype, false);
    }
  }
  for (const int n : {8, 20, 40, 64}) {
    for (const DType dtype : test::kEveryDType) {
      compare("trimmed_mean(f=2)", n, 1029, dtype, true);
      compare("phocas(f=3)", n, 13, dtype, true);
    }
  }
}

TEST_CASE("columns of rows that are formed have the CPU's bits for every n") {
  for (const int n : {3, 7, 8, 9, 15, 16, 17, 32, 33}) {
    if (test::kSampled && (n == 7 || n == 15 || n == 32)) continue;
    const std::string f = "(f=" + std::to_string((n - 1) / 4) + ")";
    for (const DType dtype : test::kEveryDType) {
      for (const char* rule : {"median", "phocas"}) {
        compare("nnm" + f + "+" + rule + f, n, 1030, dtype, false);
        compare("nnm" + f + "+" + rule + f, n, 67, dtype, true, 1);
        compare("clip(tau=1)+" + (rule + f), n, 67, dtype, true);
      }
      if (n >= 7) compare("multi_bulyan(f=1)", n, 261, dtype, false);
    }
  }
}

TEST_CASE("columns of many rows that are formed have the CPU's bits, in every slice") {
  for (const int n : {19, 40, 70, 140}) {
    const DType dtype = test::kEveryDType[n % 4];
    for (const char* rule :
         {"nnm(f=4)+median(f=4)", "arc(f=4)+nnm(f=4)+trimmed_mean(f=4)",
          "bucketing(s=2)+meamed(f=2)", "multi_bulyan(f=4)", "clip(tau=1)+multi_bulyan(f=4)"}) {
      compare(rule, n, 131, dtype, false);
      compare(rule, n, 3, DType::kBFloat16, true, 1);
    }
  }
}

TEST_CASE("distances of many rows are those of the scaled rows") {
  for (const int n : {16, 17, 70}) {
    for (const DType dtype : test::kEveryDType) {
      compare("arc(f=2)+krum(f=2)", n, 261, dtype, false);
      compare("clip(tau=1)+centered_clipping(tau=2)", n, 261, dtype, false, 1);
      compare("arc(f=2)+krum(f=2)", n, 3, dtype, true);
    }
  }
}

TEST_CASE("the vectors that bulyan selects have the CPU's columns for every size of the network") {
  for (const int n : {3, 8, 10, 16, 27, 40, 64, 80, 90}) {
    const std::string rule = "bulyan(f=" + std::to_string(std::min((n - 3) / 4, 8)) + ")";
    for (const DType dtype : test::kEveryDType) {
      if (test::kSampled && n > 16 && dtype != DType::kBFloat16) continue;
      compare(rule, n, n <= 16 ? 1030 : 131, dtype, false);
      compare(rule, n, 67, dtype, false, 1);
      compare(rule, n, 3, dtype, true);
    }
  }
}

TEST_CASE("sums have the CPU's bits for many rows") {
  for (const int n : {20, 33, 65, 256}) {
    if (test::kSampled && n == 256) continue;
    compare("multi_krum(f=3)", n, 517, DType::kBFloat16, false);
    compare("geometric_median(f=3)", n, 130, DType::kFloat32, false, 1);
  }
}

TEST_CASE("lines of D have the CPU's order, however long, and where values tie") {
  for (const int n : {5, 96, 97, 128, 256}) {
    if (test::kSampled && n > 97) continue;
    const std::string f = "(f=" + std::to_string(n / 6) + ")";
    for (const char* rule : {"krum", "bulyan", "multi_bulyan", "medoid", "nnm"}) {
      const std::string text = rule + f + (rule == std::string("nnm") ? "+multi_krum" + f : "");
      CAPTURE(text, n);
      test::SplitMix random(n);
      const Case c{byzccl::plan(Rule::parse(text), n),
                   test::make_stack(n, 2, DType::kFloat32,
                                    [&](int, std::int64_t) { return random.below(4); }),
                   2, DType::kFloat32};
      HostSide host(c);
      DeviceSide device(c);
      const std::vector<double> D = distances(host.side, c.plan);
      host.side.device->select(c.plan, {D.data(), c.dtype}, host.side.decision);
      device.select(c.plan, D);
      CHECK(host.side.decided(c.plan) == device.side.decided(c.plan));
    }
  }
}

TEST_CASE(
    "mda selects the CPU's rows where its search branches, distances tie and rows are broken") {
  const int n = GENERATE(1, 2, 3, 8, 13, 17, 32, 33, 64, 65);
  const cuda::Stream stream;
  for (int seed = 0; seed < (test::kSampled ? 6 : 18); ++seed) {
    test::SplitMix random(100 * n + seed);
    const int f = seed == 0 ? (n - 1) / 4 : seed == 1 ? 0 : std::min((n - 1) / 2, 31);
    CAPTURE(n, f, seed);
    const Plan plan = byzccl::plan(Rule::parse("mda(f=" + std::to_string(f) + ")"), n);
    // Independent distances give graphs with little structure, in which the search must branch.
    const int values = seed % 3 == 2 ? 2 + n / 4 : 1'000'000;
    const int broken = seed % 6 == 4 ? (f + 1) / 2 : seed == 5 ? f + 1 : 0;
    std::vector<double> D(static_cast<std::size_t>(n) * n);
    for (int i = 0; i < n; ++i) {
      for (int j = 0; j < i; ++j) {
        const double far = j % 2 == 1 && broken <= f ? 1e20 : rules::kInfinity;
        D[i * n + j] = D[j * n + i] = j < broken ? far : random.below(values);
      }
    }
    test::Side cpu(make_cpu_device(), plan, {});
    test::Side gpu(cuda::make_device(stream.get()), plan, {});
    const auto on_device = test::upload(D, stream.get());
    cpu.device->select(plan, {D.data()}, cpu.decision);
    gpu.device->select(plan, {static_cast<const double*>(on_device.get())}, gpu.decision);
    CHECK(cpu.decided(plan) == gpu.decided(plan));
  }
}

TEST_CASE("the output may be one of the vectors") {
  for (const char* rule :
       {"krum(f=1)", "mean", "median(f=1)", "bulyan(f=1)", "multi_bulyan(f=1)"}) {
    Case c{byzccl::plan(Rule::parse(rule), 9), test::random_stack(9, 3001, DType::kFloat32), 3001,
           DType::kFloat32};
    DeviceSide device(c);
    test::Side& gpu = device.side;
    if (c.plan.rows > 0) device.select(c.plan, distances(gpu, c.plan));
    Row apart(c.d, c.dtype), in_place(c.d, c.dtype);
    device.combine(c.plan, apart);
    gpu.device->combine(c.plan, gpu.decision, gpu.rows, device.rows[4].data());
    device.rows[4].download(in_place);
    CAPTURE(rule);
    CHECK(apart.same_bits(in_place));
  }
}

#endif

TEST_CASE("Results become NaN if either word is set, and no byte beside them changes") {
  const auto [aborted, faulted] = GENERATE(table<unsigned, unsigned>({{0, 0}, {1, 0}, {0, 7}}));
  const cuda::Stream stream;
  const auto words = test::upload(std::vector<unsigned>{aborted, faulted}, stream.get());
  std::vector<std::byte> want(4096);
  const auto memory = test::upload(want, stream.get());
  std::vector<std::span<std::byte>> results;
  const auto add = [&, fails = aborted + faulted > 0](std::size_t first, std::size_t bytes) {
    results.emplace_back(static_cast<std::byte*>(memory.get()) + first, bytes);
    if (fails) std::fill_n(&want[first], bytes, std::byte{0xff});
  };
  for (std::size_t i = 0; i < 130; ++i) add(14 * i, 2 * (i % 7));  // more than fit in one launch
  add(2048, 2046);
  const auto* const word = static_cast<const unsigned*>(words.get());
  kernels::fill_nan_if({word, word + 1}, results, stream.get());
  CHECK(test::download<std::byte>(memory.get(), want.size(), stream.get()) == want);
}

TEST_CASE("Votes that the device counts give the bits of the host's decision among the voters") {
  const std::string text =
      GENERATE("mean", "multi_krum(f=2)", "cge(f=2)", "clipped_mean(f=2)",
               "clipped_mean(f=2,centered=1)", "arc+geometric_median", "mda(f=2)");
  const Rule rule = Rule::parse(text);
  const int n = text == "mean" ? kMaxVectors : 45;  // The voters span several warps.
  CAPTURE(text);
  test::SplitMix random(3);
  std::vector<double> weights;
  std::vector<double> points;  // The vectors have one column.
  std::vector<Vote> cast;
  std::vector<Plan> plans(n + 1);
  for (int i = 0; i < n; ++i) {
    weights.push_back(i % 7 == 0 ? 0 : i % 3 == 0 ? 5 : 1 + 40 * std::abs(random.uniform()));
    cast.push_back({.weight = weights.back()});
    points.push_back(random.uniform() * (i % 7 == 0 || i == 40 ? 100 : 1));
  }
  const Votes votes = count_votes(cast, kWeightCap);
  const Plan all = byzccl::plan(rule, n);
  const Plan some = plans[votes.voters.size()] = byzccl::plan(rule, votes);
  // Returns the distances, and the norms as their last line.
  const auto squares_of = [&](const std::vector<int>& rows) {
    std::vector<double> squares;
    for (std::size_t line = 0; line <= rows.size(); ++line) {
      const double from = line < rows.size() ? points[rows[line]] : 0;
      for (const int row : rows) squares.push_back(std::pow(points[row] - from, 2));
    }
    return squares;
  };

  test::Side cpu(make_cpu_device(), some, {});
  std::vector<double> D = squares_of(votes.voters);
  if (some.needs_norms) cpu.device->scale(some, &D[D.size() - some.n], cpu.decision);
  cpu.device->select(some, {D.data()}, cpu.decision);
  cpu.device->weigh(votes.weights, cpu.decision);

  const cuda::Stream stream;
  test::Side gpu(cuda::make_device(stream.get()), all, {});
  const auto doubles = [](const std::shared_ptr<void>& memory) {
    return static_cast<double*>(memory.get());
  };
  const auto given = test::upload(weights, stream.get());
  const auto counted = gpu.device->allocate(n * sizeof(double));
  const auto by_count = test::upload(plans, stream.get());
  const auto all_D = test::upload(squares_of(plain_votes(n).voters), stream.get());
  const auto scratch =
      gpu.device->allocate(kernels::voter_scratch_bytes(all) + rules::select_scratch_bytes(some));
  const kernels::CountedVotes on_device{doubles(counted), static_cast<Plan*>(by_count.get())};
  kernels::count_votes(doubles(given), plain_votes(n).voters, 1, kWeightCap, doubles(counted),
                       stream.get());
  if (all.needs_norms) {
    kernels::scale_voters(on_device, all, doubles(all_D) + std::ptrdiff_t{n} * n, gpu.decision,
                          stream.get());
  }
  kernels::select_voters(on_device, all, {doubles(all_D)}, gpu.decision, scratch.get(),
                         stream.get());

  std::vector<std::byte> bytes = gpu.decided(all);
  const rules::Decision got = rules::decision_at(all, bytes.data());
  for (int i = 0; i < n; ++i) {
    CAPTURE(i);
    const int place = votes.place_of(i);
    CHECK(got.weights[i] == (place < 0 ? 0 : cpu.decision.weights[place]));
    CHECK(got.scores[i] == (place < 0 ? 0 : cpu.decision.scores[place]));
    CHECK(got.flagged[i] == (place < 0 ? 0 : cpu.decision.flagged[place]));
  }
}

TEST_CASE("The centre of the voters is the CPU's median of the vectors that participate") {
  const DType dtype = GENERATE(DType::kFloat16, DType::kBFloat16, DType::kFloat32, DType::kFloat64);
  // Every `stride`th vector participates. One is too few, and the centre is then that of all.
  const auto [n, stride] = GENERATE(table<int, int>({{5, 1}, {5, 5}, {7, 2}, {kMaxVectors, 3}}));
  constexpr std::int64_t kColumns = 37;
  CAPTURE(to_text(dtype), n, stride);
  test::SplitMix random(4);
  const std::vector<Row> rows = test::make_stack(n, kColumns, dtype, [&](int i, std::int64_t) {
    return i < 4 ? test::awkward_value(random) : random.uniform();
  });
  std::vector<double> weights;
  std::vector<const void*> counted;
  std::vector<Plan> plans(n + 1);
  for (int i = 0; i < n; ++i) {
    weights.push_back(i % stride == 0 ? 1 + i : 0);
    if (weights.back() > 0 || stride == n) counted.push_back(rows[i].data());
  }
  const int count = static_cast<int>(counted.size());
  plans[1].ranks = 0;
  plans[count] = byzccl::plan(Rule::parse("aksel"), count);

  const Plan median = byzccl::plan(Rule::parse("median"), count);
  const test::Side cpu(make_cpu_device(), median, {counted, kColumns, dtype});
  Row wanted(kColumns, dtype);
  cpu.device->combine(median, cpu.decision, cpu.rows, wanted.data());

  const cuda::Stream stream;
  const test::DeviceRows x(rows, stream.get());
  const auto given = test::upload(weights, stream.get());
  const auto by_count = test::upload(plans, stream.get());
  const auto scratch = cuda::allocate(kernels::centre_scratch_bytes(n), stream.get());
  Row got(kColumns, dtype);
  const test::DeviceRow centre(got, stream.get());
  kernels::centre_of_voters({static_cast<double*>(given.get()), static_cast<Plan*>(by_count.get())},
                            {x.x(), kColumns, dtype}, scratch.get(), centre.data(), stream.get());
  centre.download(got);
  CHECK(same_values(got, wanted, kColumns));
}

TEST_CASE("A replay's record is the concatenation of its pieces, and a failed one is not counted") {
  const cuda::Stream stream;
  std::vector<std::int64_t> values(400);
  std::iota(values.begin(), values.end(), 1);
  const auto memory = test::upload(values, stream.get());
  const std::span whole(static_cast<const std::byte*>(memory.get()), 8 * values.size());
  std::vector<std::span<const std::byte>> pieces(130);  // more than fit in one launch
  for (std::size_t i = 0; i < pieces.size(); ++i) pieces[i] = whole.subspan(8 * i, 8);
  pieces.push_back(whole.subspan(8 * pieces.size()));
  const auto records = cuda::allocate(3 * whole.size(), stream.get());
  const auto words = test::upload(std::vector<unsigned>{4, 0, 1}, stream.get());
  auto* const count = static_cast<unsigned*>(words.get());
  const kernels::ReplayRing ring{static_cast<std::byte*>(records.get()), whole.size(), 3, count};
  kernels::log_replay(ring, pieces, count + 1, nullptr, stream.get());
  kernels::log_replay(ring, pieces, count + 2, nullptr, stream.get());
  kernels::log_replay(ring, pieces, count + 1, count + 2, stream.get());
  CHECK(test::download<unsigned>(count, 1, stream.get())[0] == 5);
  CHECK(test::download<std::int64_t>(ring.records + whole.size(), 400, stream.get()) == values);
}

TEST_CASE("The kernels that nvcc has compiled can all be loaded ahead of their launch") {
  const bool emulated = cuda::build().architectures == "cuda_on_cpu";
  CHECK((cuda::load_kernels() > 50) == !emulated);
}

}  // namespace
}  // namespace byzccl::cuda_device_test
