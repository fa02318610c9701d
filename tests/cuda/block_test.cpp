// SPDX-License-Identifier: MIT
// A block's search and sort give the results of a single thread, in whatever order its threads run.

#include "kernels/device/block.cuh"

#include <algorithm>
#include <byzccl/rules/order.hpp>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "cuda_on_cpu/run_kernel.hpp"
#include "kernels/device/warp_rows.cuh"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "support/stack.hpp"

namespace byzccl::kernels::block_test {
namespace {

constexpr int kThreads = 96;
using Shared = SortShared<kThreads>;

__global__ void find_lowest(const double* values, const std::uint8_t* left_out, int n,
                            int* lowest_of) {
  lowest_of[threadIdx.x] = lowest(SortingTeam<kThreads>{}, values, left_out, n);
}

__global__ void sort_lines(int n, const double* D, std::uint8_t* neighbors, std::uint8_t* seen) {
  sort_neighbors(SortingTeam<kThreads>{}, n, D, neighbors);
  // Read the nearest neighbour from a row of D that another warp sorted.
  const int line = static_cast<int>(threadIdx.x + 32) % kThreads;
  seen[threadIdx.x] = neighbors[line * n];
}

__global__ void find_nth(const double* values, int n, int place, double* found) {
  found[threadIdx.x] = nth_value(warp_rows(n, [=](int i) { return values[i]; }), n, place);
}

TEST_CASE("every lane gets the n-th value of a warp's rows, also among ties and infinities") {
  test::SplitMix random(3);
  for (const int n : {1, 32, 33, 64}) {
    std::vector<double> values(n);
    for (double& value : values) value = random.below(8) == 0 ? rules::kInfinity : random.below(n);
    std::vector<double> sorted = values;
    std::ranges::sort(sorted);
    for (const int place : {0, n / 2, n - 1}) {
      test::each_way([&] {
        std::vector<double> found(kWarp, -1);
        test::run_kernel({1, kWarp, 0}, find_nth, values.data(), n, place, found.data());
        CHECK(found == std::vector<double>(kWarp, sorted[place]));
      });
    }
  }
}

TEST_CASE("block argmin: lowest index on ties, -1 if empty") {
  test::SplitMix random(1);
  for (const int n : {5, 16, 17, 40, 256}) {
    std::vector<double> values(static_cast<std::size_t>(n));
    std::vector<std::uint8_t> left_out(values.size());
    for (double& value : values) value = random.below(n / 2);
    for (auto& left : left_out) left = n == 40 || random.below(3) == 0;
    const int right = rules::lowest(rules::Solo{}, values.data(), left_out.data(), n);
    test::each_way([&] {
      std::vector<int> found(kThreads, -2);
      test::run_kernel({1, kThreads, sizeof(Shared)}, find_lowest, values.data(), left_out.data(),
                       n, found.data());
      CHECK(found == std::vector<int>(kThreads, right));
    });
  }
}

TEST_CASE("every thread sees all lines sorted, and rows at the same distance in their order") {
  test::SplitMix random(2);
  for (const int n : {kThreads, 97, 129, 256}) {
    const auto size = static_cast<std::size_t>(n);
    std::vector<double> D(size * size);
    for (int i = 0; i < n; ++i) {
      for (int j = 0; j < i; ++j) D[i * size + j] = D[j * size + i] = random.below(n);
    }
    std::vector<std::uint8_t> right(size * size);
    rules::sort_neighbors(rules::Solo{}, n, D.data(), right.data());
    const auto check = [&] {
      std::vector<std::uint8_t> neighbors(size * size);
      std::vector<std::uint8_t> seen(kThreads);
      test::run_kernel({1, kThreads, sizeof(Shared)}, sort_lines, n, D.data(), neighbors.data(),
                       seen.data());
      for (int i = 0; i < n; ++i) neighbors[i * size + size - 1] = right[i * size + size - 1];
      CHECK(neighbors == right);
      for (int i = 0; i < kThreads; ++i) CHECK(seen[i] == right[(i + 32) % kThreads * size]);
    };
    // Longer rows of D use the same barriers, and take a minute when lanes are OS threads.
    if (n == kThreads || (n == 97 && !test::kSampled)) {
      test::each_way(check);
    } else {
      check();
    }
  }
}

}  // namespace
}  // namespace byzccl::kernels::block_test
