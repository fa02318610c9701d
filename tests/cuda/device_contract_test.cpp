// SPDX-License-Identifier: MIT
// The contracts of support/contracts.hpp on every path of the emulated devices and NCCL.

#include <chrono>
#include <functional>
#include <vector>

#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/device_contracts.hpp"
#include "tests/cuda/support/machine.hpp"

namespace byzccl::device_contract_test {
namespace {

using namespace test::contracts;
using test::Signal;
using test::Way;

/// A device for each rank, and short delays of NCCL.
struct Machine {
  Machine() { cuda_on_cpu::nccl_world().longest_delay = std::chrono::microseconds(20); }

  const cuda_on_cpu::WorldScope world;
  const test::Devices devices{8};
};

/// Returns all paths, or a sample: every `every`-th, and those planned ones that have one rank per
/// vector. Instrumented code takes every fifth, without the six ranks for which TSan has no memory.
std::vector<CommunicatorOptions> sample_of_paths(int every) {
  static const std::vector<CommunicatorOptions> all = paths(on_devices());
  std::vector<CommunicatorOptions> some;
  for (int i = 0; i < std::ssize(all); ++i) {
    const bool is_small = ranks_of(all[i], 1) == 1;
    const bool is_taken = test::kInstrumented
                              ? i % 5 == 0 && (is_small || !test::kTsan)
                              : i % test::stride(every) == 0 || (all[i].planned && is_small);
    if (is_taken) some.push_back(all[i]);
  }
  return some;
}

/// Checks a sample of the paths, each of which waits for a while.
void check_overlapping(
    const std::function<void(const CommunicatorOptions&, const Signal&)>& check) {
  const std::vector<CommunicatorOptions> some = sample_of_paths(4);
  CHECK_NOTHROW(test::run_overlapping(
      some.size(), [&](std::size_t i, const Signal& is_waiting) { check(some[i], is_waiting); }));
}

TEST_CASE_METHOD(Machine, "paths: devices accept those of the host and six fused ones") {
  CHECK(paths(on_devices()).size() == paths({}).size() + 6);
}

TEST_CASE_METHOD(Machine, "results: every path of devices gives that of aggregate on every rank") {
  int first = 0;
  for (const CommunicatorOptions& path : sample_of_paths(1)) {
    const int sample = is_basic(path) && !test::kTsan ? 71 : 593;
    const int whole = is_basic(path) ? 37 : 131;
    CHECK_NOTHROW(check_results(on_devices(), path, test::kTsan ? 2 : 3,
                                test::kSampled ? sample : whole, first += 17));
    for (const int n : {1, 2, 5}) {
      if (test::kSampled ? !is_basic(path) || n == 5 : !is_basic(path) && n == 5) continue;
      CHECK_NOTHROW(
          check_results(on_devices(), path, n, test::kSampled ? 397 : sample, first += 17));
    }
  }
}

TEST_CASE_METHOD(Machine, "mismatch: every rank raises it on every path of devices") {
  for (const CommunicatorOptions& path : sample_of_paths(4)) {
    CHECK_NOTHROW(check_mismatch(on_devices(), path));
  }
}

TEST_CASE_METHOD(Machine, "missing rank: every rank names it on every path of devices") {
  const std::chrono::seconds timeout(test::kInstrumented ? 15 : 8);
  check_overlapping([&](const auto& path, const Signal& is_waiting) {
    check_missing_rank(on_devices(), path, timeout, is_waiting);
  });
}

TEST_CASE_METHOD(Machine, "abort: it leaves NaN and is named on every path of devices") {
  check_overlapping([](const auto& path, const Signal& is_waiting) {
    check_abort(path, Way::kControl, is_waiting);
  });
}

TEST_CASE("groups from an id or from a parent communicator keep the contracts") {
  const Testbed from_id = on_devices(Way::kId);
  const int n = test::kTsan ? 3 : 8;
  CHECK_NOTHROW(check_results(from_id, {.fused = Fused::kNever}, n, 397, 0));
  CHECK_NOTHROW(check_results(on_devices(Way::kSplit), {.fused = Fused::kNever}, n, 397, 150));
  const CommunicatorOptions audited{
      .fused = Fused::kNever, .integrity = Integrity::kAudited, .audit_rate = 1};
  CHECK_NOTHROW(check_results(from_id, audited, 3, 173, 0));
  CHECK_NOTHROW(check_mismatch(from_id, {}));
}

}  // namespace
}  // namespace byzccl::device_contract_test
