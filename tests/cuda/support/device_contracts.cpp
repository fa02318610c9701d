// SPDX-License-Identifier: MIT
#include "tests/cuda/support/device_contracts.hpp"

#include <byzccl/cuda.hpp>
#include <latch>
#include <optional>
#include <thread>

#include "kernels/fused/fused_memory.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/gate.hpp"

namespace byzccl::test::contracts {
namespace {

void run_on_streams(int ranks, const CommunicatorOptions& options, Way way,
                    const std::function<void(Communicator&, cudaStream_t)>& body) {
  const auto run_rank = [&](NcclRank& rank) {
    const cuda::Stream stream;
    Communicator communicator(rank.transport, options);
    communicator.use_stream(stream.get());
    body(communicator, stream.get());
  };
  run_nccl(ranks, run_rank, way, kNcclTimeout, options);
}

}  // namespace

Testbed on_devices(Way way) {
  const auto run = [way](int ranks, const CommunicatorOptions& options, const Testbed::Body& body) {
    run_on_streams(ranks, options, way,
                   [&](Communicator& communicator, cudaStream_t) { body(communicator); });
  };
  const auto has_kernel = [](const Rule& rule, int n, DType dtype) {
    return kernels::fuses(plan(rule, n), dtype);
  };
  return {.is_device = true,
          .longest = kTsan ? 7 : 4099,
          .run = run,
          .aggregate = expected_on_device,
          .has_kernel = has_kernel};
}

void check_abort(const CommunicatorOptions& path, Way way,
                 const std::function<void()>& is_waiting) {
  const std::string name = name_of(path);
  // The store is polled once a second, so the devices end long before any host reads of the abort.
  CommunicatorOptions options = path;
  options.timeout = std::chrono::seconds(30);
  const int ranks = ranks_of(path, ranks_of(path, 1) == 1 ? 3 : 2);
  const bool is_fused = path.fused != Fused::kNever;
  const bool host_waits = path.integrity != Integrity::kNone;
  std::latch enqueued(ranks);
  std::latch aborted(1);
  std::latch ended(ranks - 1);
  run_on_streams(ranks, options, way, [&](Communicator& communicator, cudaStream_t stream) {
    const bool aborts = communicator.rank() == ranks - 1;
    Bytes x = constant_vector(1, 100, DType::kFloat32);
    const auto call = [&] {
      return communicator.all_reduce(x.data(), 100, DType::kFloat32, Rule());
    };
    call().report();
    call().report();
    // A fused kernel that has started may already have given the others all that they need.
    std::optional<Gate> gate;
    if (aborts == is_fused) gate.emplace(stream);
    Pending pending = call();
    if (!host_waits) pending.wait();
    const auto await_release = [&] {
      while (pending.in_use()) std::this_thread::sleep_for(std::chrono::milliseconds(2));
    };
    enqueued.arrive_and_wait();
    if (aborts) {
      const std::jthread abort([&] {  // It waits for the device.
        communicator.abort("it was preempted");
        aborted.count_down();
      });
      is_waiting();
      ended.wait();
      if (gate) gate->open();
      cuda::synchronize(stream);
      return await_release();
    }
    if (gate) {
      aborted.wait();
      gate->open();
    }
    cuda::synchronize(stream);
    const bool sees_nan = !host_waits && is_nan(x);
    const std::string said = message_of<TransportError>([&] {
      if (host_waits) return pending.wait();
      pending.report();
    });
    ended.count_down();
    await_release();
    expect(said.starts_with(concat("rank ", ranks - 1, " gave up: it was preempted")),
           name + ": " + said);
    if (!host_waits) expect(sees_nan, name + ": the output is not NaN");
    expect(message_of<TransportError>([&] { call().wait(); }) == said, name + ": a later call");
  });
}

}  // namespace byzccl::test::contracts
