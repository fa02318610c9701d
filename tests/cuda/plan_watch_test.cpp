// SPDX-License-Identifier: MIT
// The timeout holds while threads are blocked in CUDA.

#include <atomic>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <latch>
#include <memory>
#include <string>
#include <string_view>
#include <thread>

#include "cuda_on_cpu/device.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/contracts.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::plan_watch_test {
namespace {

using std::chrono::milliseconds;
using test::expect;

constexpr milliseconds kTimeout{test::kInstrumented ? 15'000 : 2000};

std::atomic<bool> blocks_queries;
std::atomic<bool> was_aborted;
std::atomic<bool> gave_up;
thread_local int records = 0;
thread_local int blocked_record = 0;

/// Blocks a call until NCCL is aborted, as CUDA may while the device is stalled.
void block(const char* call, const void* /*kernel*/) {
  const std::string_view name = call;
  const bool blocks = name == "cudaEventRecord" ? ++records == blocked_record
                                                : name == "cudaEventQuery" && blocks_queries;
  const Deadline end = Clock::now() + 15 * kTimeout;
  while (blocks && !was_aborted && !gave_up) {
    if (Clock::now() > end) gave_up = true;
    std::this_thread::sleep_for(milliseconds(2));
  }
}

/// TSan can need more than kTimeout to create the lanes of the first kernels. As fibers they
/// outlive their streams, so a call with the default timeout creates them. The result resets the
/// emulator.
std::shared_ptr<void> prepare_lanes(CommunicatorOptions options) {
  cuda_on_cpu::Device& device = cuda_on_cpu::device();
  std::shared_ptr<void> reset(nullptr, [&device, saved = device](void*) { device = saved; });
  device.os_threads = false;
  device.resident = 1;
  options.timeout = CommunicatorOptions().timeout;
  const auto body = [&](test::NcclRank& end) {
    test::Bytes x(40);
    Communicator(end.transport, options).all_reduce(x.data(), 10, DType::kFloat32, Rule()).report();
  };
  test::run_nccl(3, body, test::Way::kControl, kNcclTimeout, options);
  return reset;
}

}  // namespace

TEST_CASE("a lost peer ends a planned call although CUDA blocks a call for an event") {
  const bool is_query = GENERATE(false, true);
  CAPTURE(is_query);
  blocks_queries = was_aborted = gave_up = false;
  cuda_on_cpu::set_observer(&block);
  const std::shared_ptr<void> reset(nullptr, [](void*) { cuda_on_cpu::set_observer(nullptr); });
  const CommunicatorOptions options{
      .algorithm = Algorithm::kSketched, .timeout = kTimeout, .planned = true};
  const auto lanes = prepare_lanes(options);
  std::latch warmed_up(3);
  std::latch failed(2);
  std::latch launched(2);
  const auto body = [&](test::NcclRank& end) {
    Communicator communicator(
        test::scripted(end.transport, {.after_abort = [] { was_aborted = true; }}), options);
    test::Bytes x(80);
    int records_of_bucket = 0;
    const auto reduce = [&] {
      Exchange exchange = communicator.begin(Rule());
      records = 0;
      exchange.add(x.data(), 10, DType::kFloat32);
      records_of_bucket = records;
      exchange.add(x.data() + 40, 10, DType::kFloat32);
      return exchange.finish();
    };
    for (int i = 0; i < 2; ++i) reduce().report();
    warmed_up.arrive_and_wait();
    if (communicator.rank() == 1) return failed.wait();
    if (!is_query) blocked_record = records_of_bucket;  // This event marks the end of the bucket.
    Pending pending = reduce();
    launched.arrive_and_wait();
    blocks_queries = is_query;
    const std::string said = test::message_of<TransportError>([&] { pending.report(); });
    failed.count_down();
    expect(!gave_up, "nothing has aborted NCCL");
    expect(said.starts_with("rank 1 did not answer") && test::contracts::is_nan(x), said);
  };
  CHECK_NOTHROW(test::run_nccl(3, body, test::Way::kControl, kNcclTimeout, options));
}

TEST_CASE("a stalled device ends a call without a plan although CUDA blocks each query") {
  blocks_queries = was_aborted = gave_up = false;
  cuda_on_cpu::set_observer(&block);
  const std::shared_ptr<void> reset(nullptr, [](void*) { cuda_on_cpu::set_observer(nullptr); });
  const auto body = [&](test::NcclRank& end) {
    Communicator communicator(
        test::scripted(end.transport, {.after_abort = [] { was_aborted = true; }}),
        {.timeout = milliseconds(2000)});
    test::Bytes x(40);
    blocks_queries = true;
    test::message_of<TransportError>(
        [&] { communicator.all_reduce(x.data(), 10, DType::kFloat32, Rule()).report(); });
    expect(was_aborted && !gave_up, "nothing has aborted NCCL");
  };
  CHECK_NOTHROW(test::run_nccl(1, body, test::Way::kControl));
}

}  // namespace byzccl::plan_watch_test
