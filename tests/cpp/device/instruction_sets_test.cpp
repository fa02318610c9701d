// SPDX-License-Identifier: MIT
// Runs the CPU kernels on every instruction set that the machine supports, not only the best one.
// Each must keep the guarantees in csrc/device/cpu/pairwise_distances.cpp.

#include <algorithm>
#include <bit>
#include <byzccl/aggregate.hpp>
#include <cmath>
#include <cstdint>
#include <map>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include "csrc/device/cpu/combine_columns.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/device/cpu/targets.hpp"
#include "csrc/device/cpu/weighted_sum.hpp"
// These must follow targets.hpp, which selects the targets that the kernels are built for.
#include <hwy/targets.h>

#include "support/catch.hpp"
#include "support/stack.hpp"

namespace byzccl::instruction_sets_test {
namespace {

using test::Row;

/// Makes the kernels run on one Highway target for the lifetime of the object.
class OnTarget {
 public:
  explicit OnTarget(std::int64_t target) { choose(target); }
  ~OnTarget() { choose(0); }
  OnTarget(const OnTarget&) = delete;
  OnTarget& operator=(const OnTarget&) = delete;

 private:
  static void choose([[maybe_unused]] std::int64_t target) {  // 0: all that the machine supports
#if !defined(BYZCCL_WITHOUT_HIGHWAY)
    hwy::SetSupportedTargetsForTest(target);
    hwy::GetChosenTarget().Update(hwy::SupportedTargets());
#endif
  }
};

/// Calls run(name) on each supported target.
template <class Run>
void on_every_target(const Run& run) {
#if defined(BYZCCL_WITHOUT_HIGHWAY)
  const std::vector<std::int64_t> targets{HWY_SCALAR};
#elif defined(BYZCCL_ONLY_AVX2)
  const std::vector<std::int64_t> targets{HWY_AVX2};
#else
  const std::vector<std::int64_t> targets = hwy::SupportedAndGeneratedTargets();
#endif
  REQUIRE(!targets.empty());
  for (const std::int64_t target : targets) {
    const OnTarget chosen(target);
    const std::string_view name = cpu::target_name();
    CAPTURE(name);
    REQUIRE(name == hwy::TargetName(target));
    run(name);
  }
}

/// The properties of a target that determine the order and rounding of the sums in a tile.
struct Sums {
  int floats;   ///< per SIMD vector
  int doubles;  ///< per SIMD vector
  bool fused;   ///< a square is added without being rounded first
};
const std::map<std::string_view, Sums> kSums = {
    {"AVX3", {16, 8, true}},     {"AVX3_ZEN4", {16, 8, true}},
    {"AVX3_SPR", {16, 8, true}}, {"AVX2", {8, 4, true}},
    {"SSE4", {4, 2, false}},     {"SSE2", {4, 2, false}},
    {"EMU128", {4, 2, false}},   {"SCALAR", {1, 1, false}},
    {"NEON", {4, 2, true}},      {"NEON_WITHOUT_AES", {4, 2, true}},
    {"NEON_BF16", {4, 2, true}},
};

/// The squared distance between two vectors of d elements, computed column by column.
template <class T>
double distance(const Row& a, const Row& b, std::int64_t d, std::int64_t tile, const Sums& kind) {
  using C = Compute<T>;
  const std::int64_t lanes = sizeof(C) == 4 ? kind.floats : kind.doubles;
  double total = 0;
  for (std::int64_t first = 0; first < d; first += tile) {
    const std::int64_t tile_end = std::min(first + tile, d);
    double of_tile = 0;
    for (std::int64_t run = first; run < tile_end; run += 256 * lanes) {
      std::vector<C> sums(static_cast<std::size_t>(lanes), C(0));
      const std::int64_t end = std::min(run + 256 * lanes, tile_end);
      for (std::int64_t column = run; column < end; ++column) {
        const std::int64_t at = column - run;
        // Adjacent bfloat16 elements share a 32-bit word, and therefore a lane.
        const std::int64_t lane = std::is_same_v<T, BFloat16> ? at / 2 % lanes : at % lanes;
        const C difference = static_cast<C>(a.at(column)) - static_cast<C>(b.at(column));
        C& sum = sums[static_cast<std::size_t>(lane)];
        sum = kind.fused ? std::fma(difference, difference, sum) : difference * difference + sum;
      }
      double of_run = 0;
      for (const C sum : sums) of_run += static_cast<double>(sum);
      of_tile += of_run;
    }
    total += of_tile;
  }
  return total;
}

TEST_CASE("D has the bits of its kind, and hardly differs between kinds") {
  const std::int64_t tile = 9 * 1024;  // several runs on every target
  const std::int64_t d = 2 * tile + 77;
  for (const DType dtype : test::kEveryDType) {
    for (const int n : {2, 7, 18}) {
      const auto rows = test::random_stack(n, d, dtype, 5, 1);
      const std::vector<std::int64_t> ends{3};
      std::vector<double> before;
      on_every_target([&](std::string_view name) {
        CAPTURE(to_text(dtype), n);
        std::vector<double> sums(static_cast<std::size_t>(n * (n - 1) / 2));
        cpu::pairwise_distances({test::pointers(rows), d, dtype}, tile, ends, sums.data());
        const Sums& kind = kSums.at(name);
        with_dtype(dtype, [&]<class T>(Type<T>) {  // the first pair and the last
          CHECK(sums.front() == distance<T>(rows[0], rows[1], d, tile, kind));
          const std::size_t last = rows.size() - 1;
          CHECK(sums.back() == distance<T>(rows[last - 1], rows[last], d, tile, kind));
        });
        if (before.empty()) before = sums;
        for (std::size_t pair = 0; pair < sums.size(); ++pair) {
          CHECK(std::fabs(sums[pair] / before[pair] - 1) < 2e-6);
        }
      });
    }
  }
}

TEST_CASE("D has the bits of its kind in every pair, for each way to group and prefetch rows") {
  const std::int64_t d = 512 + 37;  // more than one block, and a tail
  const std::vector<std::int64_t> ends{1};
  for (const DType dtype : test::kEveryDType) {
    for (const int n : {3, 4, 5, 14, 31, 37}) {
      const auto rows = test::random_stack(n, d, dtype, 8, 1);
      on_every_target([&](std::string_view name) {
        CAPTURE(to_text(dtype), n);
        std::vector<double> sums(static_cast<std::size_t>(n * (n - 1) / 2)), want;
        cpu::pairwise_distances({test::pointers(rows), d, dtype}, 1024, ends, sums.data());
        with_dtype(dtype, [&]<class T>(Type<T>) {
          for (std::size_t i = 0; i < rows.size(); ++i) {
            for (std::size_t j = i + 1; j < rows.size(); ++j) {
              want.push_back(distance<T>(rows[i], rows[j], d, 1024, kSums.at(name)));
            }
          }
        });
        CHECK(sums == want);
      });
    }
  }
}

TEST_CASE("sums and columns have the same bits on every instruction set") {
  const std::int64_t d = 1024 + 77;
  for (const DType dtype : test::kEveryDType) {
    for (const int n : {3, 7, 16, 17, 32, 33, 64}) {
      const auto rows = test::random_stack(n, d, dtype, 6, 1);
      const std::vector<const void*> x = test::pointers(rows);
      std::vector<double> weights;
      for (int i = 0; i < n; ++i) weights.push_back(0.1 + 0.3 * i);
      const std::vector<double> ones(rows.size(), 1.0);
      std::vector<Row> before;
      on_every_target([&](std::string_view) {
        CAPTURE(to_text(dtype), n);
        std::vector<Row> outputs;
        const auto next = [&]() { return outputs.emplace_back(d, dtype).data(); };
        cpu::weighted_sum(cpu::make_mix(x, weights.data(), false), d, dtype, next());
        cpu::weighted_sum(cpu::make_mix(x, ones.data(), true), d, dtype, next());
        for (const char* rule :
             {"median(f=1)", "trimmed_mean(f=1)", "meamed(f=1)", "phocas(f=1)"}) {
          CHECK(cpu::combine_columns({x, d, dtype}, {}, plan(Rule::parse(rule), n).window,
                                     next()) == 0);
        }
        if (before.empty()) before = std::move(outputs);
        for (std::size_t i = 0; i < outputs.size(); ++i) {
          CAPTURE(i);
          CHECK(outputs[i].same_bits(before[i]));
        }
      });
    }
  }
}

/// The 64-bit FNV-1a hash of the values, ignoring the sign of zero.
std::uint64_t hash(const std::vector<float>& values) {
  std::uint64_t h = 0xcbf29ce484222325u;
  for (const float value : values) {
    const auto bits = std::bit_cast<std::uint32_t>(value + 0.0f);
    for (int shift = 0; shift < 32; shift += 8) h = (h ^ (bits >> shift & 0xff)) * 0x100000001b3u;
  }
  return h;
}

// D is exact for small integers, so machines cannot differ: x86-64 and Arm must both give these
// hashes.
TEST_CASE("where D is the same, every machine gives the same output") {
  const int n = 11;
  const std::int64_t d = 200;
  test::SplitMix random(7);
  const auto rows = test::make_stack(n, d, DType::kFloat32,
                                     [&](int, std::int64_t) { return random.below(9) - 4; });
  const std::vector<std::pair<std::string_view, std::uint64_t>> rules = {
      {"multi_krum(f=2)", 0x74b10c614ab50f35u},
      {"multi_bulyan(f=2)", 0x42107279ffeec216u},
      {"mda(f=2)", 0x2790f9abf2f0d141u},
      {"geometric_median(f=2)", 0xceeb868da95d820du},
      {"cge(f=4)", 0x134a0b27330526bbu},
      {"centered_clipping(tau=10)", 0xe28e6956f629dcfdu},
      {"nnm(f=2)+trimmed_mean(f=2)", 0x2e1ad47199f2d6d2u},
      {"clip(tau=30)+phocas(f=2)", 0xbe5997f55bd9b71eu},
  };
  on_every_target([&](std::string_view) {
    for (const auto& [rule, want] : rules) {
      CAPTURE(rule);
      std::vector<float> out(static_cast<std::size_t>(d));
      aggregate(test::pointers(rows), d, DType::kFloat32, Rule::parse(std::string(rule)),
                out.data());
      CHECK(hash(out) == want);
    }
  });
}

}  // namespace
}  // namespace byzccl::instruction_sets_test
