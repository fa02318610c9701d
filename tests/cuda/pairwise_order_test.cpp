// SPDX-License-Identifier: MIT
// The distance kernels with other lane schedules and dropped barriers, on the device emulator only.

#include <algorithm>
#include <set>
#include <vector>

#include "cuda_on_cpu/device.hpp"
#include "tests/cuda/support/pair_sums.hpp"

namespace byzccl::pairwise_order_test {
namespace {

using cuda_on_cpu::device;
using test::PairSums;

TEST_CASE("the bits do not depend on the order of lanes") {
  for (const DType dtype : {DType::kFloat32, DType::kFloat16, DType::kFloat64}) {
    for (const int n : {4, 19}) {
      const std::int64_t d = 5 * 2048 + 77;
      const PairSums sums(test::random_stack(n, d, dtype, 5), d, dtype);
      const std::vector<double> want = sums.of(sums.x(), d, 2048);
      CAPTURE(to_text(dtype), n);
      device().seed = 77;
      CHECK(sums.of(sums.x(), d, 2048) == want);
      device() = {};
    }
  }
}

#if !defined(__SANITIZE_THREAD__)  // barriers are not collected when lanes are OS threads

TEST_CASE("without any one of its barriers a distance pass gives other sums") {
  struct Pass {
    int n;
    std::int64_t tile;
    std::int64_t d;
    std::size_t barriers;
  };
  // With 5 rows, more tiles than a block sums at a time. With 65 rows, one tile and many stages.
  for (const Pass& pass : {Pass{5, 1024, 40 * 1024, 3}, Pass{65, 4096, 4096, 1}}) {
    const PairSums sums(test::random_stack(pass.n, pass.d, DType::kFloat32, 9), pass.d,
                        DType::kFloat32);
    const auto all = [&] { return sums.of(sums.x(), pass.d, pass.tile); };
    std::set<cuda_on_cpu::Place> barriers;
    device().barriers = &barriers;
    const std::vector<double> want = all();
    device().barriers = nullptr;
    if (pass.n > 16) {
      std::erase_if(barriers, [](const auto& at) { return at.first.ends_with("sums.cu"); });
    }
    CHECK(barriers.size() == pass.barriers);
    for (const cuda_on_cpu::Place& place : barriers) {
      bool differs = false;
      for (std::uint64_t seed = 1; seed <= 8 && !differs; ++seed) {
        device().seed = seed;
        device().dropped = place;
        differs = all() != want;
      }
      device() = {};
      CAPTURE(pass.n, place.first, place.second);
      CHECK(differs);
    }
  }
}

#endif

}  // namespace
}  // namespace byzccl::pairwise_order_test
