// SPDX-License-Identifier: MIT
// The transport over NCCL, on the emulator: order, batches, streams.

#include <cuda_runtime_api.h>

#include <algorithm>
#include <atomic>
#include <byzccl/communicator.hpp>
#include <byzccl/nccl.hpp>
#include <cstdlib>
#include <latch>
#include <memory>
#include <numeric>
#include <string>
#include <vector>

#include <byzccl/in_call_order.hpp>
#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_transport_test {
namespace {

using test::Bytes;
using test::expect;
using test::in;
using test::NcclRank;
using test::run_nccl;
using test::Way;

/// The bytes, once all work so far is done.
Bytes read(NcclRank& rank, const Bytes& device) {
  Bytes host(device.size());
  rank.device->read(host.data(), device.data(), device.size());
  return host;
}

TEST_CASE("messages of a pair arrive in the order of the sends, in batches") {
  const int n = GENERATE(1, 2, 3, 4, 8);
  const Way way = GENERATE(Way::kControl, Way::kSplit, Way::kId);
  CAPTURE(n, static_cast<int>(way));
  run_nccl(
      n,
      [&](NcclRank& rank) {
        Transport& transport = *rank.transport;
        const int self = transport.rank();
        expect(transport.size() == n, "the size");
        constexpr int kEach = 6;
        std::vector<int> out(kEach);
        std::iota(out.begin(), out.end(), self * 1000);
        std::vector<std::vector<int>> got(n, std::vector<int>(kEach, -1));
        std::vector<std::unique_ptr<Work>> works;
        for (int i = 0; i < kEach; ++i) {
          if (i % 3 == 0) transport.start_batch();  // batches of three messages per pair
          for (int offset = 1; offset < n; ++offset) {
            const int peer = (self + offset) % n;
            works.push_back(transport.recv(peer, &got[peer][i], sizeof(int)));
            works.push_back(transport.send(peer, &out[i], sizeof(int)));
          }
          if (i % 3 == 2) transport.end_batch();
        }
        for (const auto& work : works) work->wait(in(10'000));
        rank.device->record_event()->wait();
        for (int peer = 0; peer < n; ++peer) {
          for (int i = 0; i < kEach && peer != self; ++i) {
            expect(got[peer][i] == peer * 1000 + i, "a message is out of order");
          }
        }
      },
      way);
}

TEST_CASE("messages of every size arrive") {
  for (const std::size_t bytes : {1u, 7u, 4096u, 1'000'003u}) {
    CAPTURE(bytes);
    run_nccl(2, [&](NcclRank& rank) {
      const int peer = 1 - rank.transport->rank();
      const Bytes out(bytes, std::byte(rank.transport->rank() + 1));
      Bytes got(bytes);
      rank.exchange(out.data(), got.data(), bytes);
      expect(read(rank, got) == Bytes(bytes, std::byte(peer + 1)), "another message");
    });
  }
}

/// Aborts at the first payload message and records its length.
test::Script stop_at_first_message(std::size_t& bytes) {
  return {.before_send = [&](test::Message& m) {
    bytes = m.size();
    throw Error("one is enough");
  }};
}

TEST_CASE("a communicator sends 32 MiB at once between devices") {
  constexpr std::int64_t kColumns = 17 << 20;  // two shards of 34 MiB
  std::size_t first[2] = {};
  run_nccl(2, [&](NcclRank& rank) {
    std::vector<float> x(kColumns);
    const auto transport =
        test::scripted(rank.transport, stop_at_first_message(first[rank.transport->rank()]));
    Communicator communicator(transport, {.fused = Fused::kNever});
    test::message_of<Error>([&] {
      communicator.all_reduce(x.data(), kColumns, DType::kFloat32, Rule::parse("mean")).report();
    });
  });
  // One rank may abort the other before it sends.
  CHECK(std::max(first[0], first[1]) == std::size_t{32} << 20);
}

TEST_CASE("a bucket that would take too much shared memory is sent as messages") {
  constexpr std::int64_t kColumns = 64 << 20;  // 256 MiB, whose pages are never touched
  const test::Devices devices(2);
  std::size_t first[2] = {};
  run_nccl(2, [&](NcclRank& rank) {
    const std::unique_ptr<void, decltype(&std::free)> x(std::malloc(kColumns * 4), &std::free);
    const auto transport =
        test::scripted(rank.transport, stop_at_first_message(first[rank.transport->rank()]));
    Communicator communicator(transport);
    Exchange exchange = communicator.begin(Rule::parse("mda(f=0)"));
    exchange.add(x.get(), kColumns, DType::kFloat32);
    test::message_of<Error>([&] { exchange.finish().report(); });
  });
  CHECK(std::max(first[0], first[1]) > 0);
}

TEST_CASE("the transport makes the connections that the algorithm needs, and the first call none") {
  constexpr int kRanks = 6;
  const auto [options, peers] = GENERATE(table<CommunicatorOptions, int>({
      {CommunicatorOptions{}, 5},
      {CommunicatorOptions{.algorithm = Algorithm::kRing}, 0},
      {CommunicatorOptions{.parts = 2}, 2},
      {CommunicatorOptions{.ranks_per_voter = 3}, 1},
  }));
  const CommunicatorOptions& used = options;
  const int want = cuda_on_cpu::nccl_connections() + kRanks * peers;
  std::latch made(kRanks);
  std::latch counted(kRanks);
  const auto run = [&](NcclRank& rank) {
    made.arrive_and_wait();
    const int connections = cuda_on_cpu::nccl_connections();
    counted.arrive_and_wait();
    expect(connections == want, concat(connections, " connections instead of ", want));
    std::vector<float> x(12);
    Communicator communicator(rank.transport, used);
    communicator.all_reduce(x.data(), 12, DType::kFloat32, Rule::parse("median")).report();
  };
  run_nccl(kRanks, run, Way::kControl, std::chrono::seconds(60), used);
  CHECK(cuda_on_cpu::nccl_connections() == want);
}

TEST_CASE("rank 0 warns that NCCL_COMM_BLOCKING=1 disables timeouts") {
  const std::string value = GENERATE("0", "1");
  const test::Variable variable("NCCL_COMM_BLOCKING", value.c_str());
  std::atomic<int> warnings{0};
  const auto warn = [&](const std::string& text) {
    warnings += text.starts_with("[blocking-nccl] NCCL_COMM_BLOCKING");
  };
  run_nccl(2, [](NcclRank&) {}, Way::kControl, std::chrono::seconds(60), {.warn = warn});
  CHECK(warnings == (value == "1" ? 1 : 0));
}

TEST_CASE("in call order, each call returns with its groups launched, and the results share one") {
  constexpr int kBuckets = 4;
  run_nccl(2, [&](NcclRank& rank) {
    std::atomic<int> launched{0};
    Communicator communicator(test::scripted(rank.transport, {.after_batch = [&] { ++launched; }}));
    const cuda::Stream stream;
    communicator.use_stream(stream.get());
    std::vector<float> x(kBuckets * 10, static_cast<float>(2 * communicator.rank()));
    test::Gate gate(stream.get());
    const InCallOrder order;
    Exchange exchange = communicator.begin(Rule::parse("mda(f=0)"));
    std::vector<int> groups;
    for (int i = 0; i < kBuckets; ++i) {
      exchange.add(x.data() + 10 * i, 10, DType::kFloat32);
      groups.push_back(launched);
    }
    Pending pending = exchange.finish();
    groups.push_back(launched);
    const bool was_held = gate.open();
    pending.report();
    expect(was_held, "a call has waited for the device");
    expect(groups == std::vector<int>{1, 2, 3, 4, 6}, "other groups than shards, sums and results");
    expect(x == std::vector<float>(x.size(), 1), "not the mean");
  });
}

TEST_CASE("outside a batch a message travels by itself, and one of no bytes not at all") {
  run_nccl(2, [&](NcclRank& rank) {
    Bytes data{std::byte{5}, std::byte{6}};
    if (rank.transport->rank() == 0) {
      rank.transport->send(1, nullptr, 0)->wait(in(0));
      rank.transport->send(1, data.data(), 1)->wait(in(0));
      rank.transport->send(1, data.data() + 1, 1)->wait(in(0));
      rank.device->record_event()->wait();
      return;
    }
    Bytes got(2);
    rank.transport->recv(0, nullptr, 0)->wait(in(0));
    rank.transport->recv(0, got.data(), 1)->wait(in(0));
    rank.transport->recv(0, got.data() + 1, 1)->wait(in(0));
    expect(read(rank, got) == data, "another message");
  });
}

TEST_CASE("what is sent after await_device() was written by the work before it") {
  run_nccl(2, [&](NcclRank& rank) {
    Device& device = *rank.device;
    const Bytes value(1000, std::byte{7});
    const auto out = device.allocate(value.size());
    const auto landing = device.allocate_receive_buffer(value.size());
    rank.keep_busy();
    device.copy(out.get(), value.data(), value.size());
    rank.transport->await_device();
    rank.exchange(out.get(), landing.get(), value.size());
    device.clear(out.get(), value.size());
    Bytes got(value.size());
    device.read(got.data(), landing.get(), got.size());
    expect(got == value, "sent before it was written, or overwritten before it was sent");
  });
}

TEST_CASE("messages do not wait for work that was not declared") {
  run_nccl(2, [&](NcclRank& rank) {
    const int peer = 1 - rank.transport->rank();
    std::byte out{1};
    rank.connect();
    for (int i = 0; i < 20; ++i) rank.keep_busy();
    const auto busy = rank.device->record_event();
    NcclRank messenger(rank.transport);  // a device on the same streams
    const auto landing = messenger.device->allocate_receive_buffer(1);
    rank.transport->start_batch();
    const auto received = rank.transport->recv(peer, landing.get(), 1);
    const auto sent = rank.transport->send(peer, &out, 1);
    rank.transport->end_batch();
    expect(!busy->reached(), "the machine is too fast for this test");
    received->wait(in(0));
    sent->wait(in(0));
    rank.device->record_event()->wait();
    expect(busy->reached() && *static_cast<std::byte*>(landing.get()) == out, "no message");
  });
}

TEST_CASE("an event holds work, messages and the caller's stream") {
  run_nccl(2, [&](NcclRank& rank) {
    const cuda::Stream stream;
    const cudaStream_t caller = stream.get();
    Bytes x(1000);
    rank.slow.resize(std::size_t{16} << 20);
    for (int i = 0; i < 4; ++i) cudaMemsetAsync(rank.slow.data(), i, rank.slow.size(), caller);
    cudaMemsetAsync(x.data(), 9, x.size(), caller);
    const auto ready = rank.device->record_caller_event(caller);
    rank.device->wait_event(*ready);
    Bytes got(x.size());
    rank.exchange(x.data(), got.data(), x.size());
    rank.device->clear(x.data(), x.size());
    rank.keep_busy();
    rank.device->copy(x.data(), got.data(), x.size());
    rank.device->caller_wait_event(*rank.device->record_event(), caller);
    Bytes seen(x.size());
    cudaMemcpyAsync(seen.data(), x.data(), x.size(), cudaMemcpyDeviceToHost, caller);
    cudaStreamSynchronize(caller);
    expect(seen == Bytes(x.size(), std::byte{9}), "an event did not hold");
  });
}

TEST_CASE("batches are neither nested nor waited for from inside") {
  run_nccl(2, [&](NcclRank& rank) {
    Transport& transport = *rank.transport;
    std::byte value{1};
    const auto refused = [](const std::function<void()>& fn) {
      return !test::message_of<InvalidArgument>(fn).empty();
    };
    expect(refused([&] { transport.end_batch(); }), "ended what had not begun");
    transport.start_batch();
    expect(refused([&] { transport.start_batch(); }), "nested");
    const auto work = transport.recv(1 - transport.rank(), &value, 1);
    expect(refused([&] { work->wait(in(0)); }), "waited for itself");
    expect(refused([&] { transport.send(transport.rank(), &value, 1); }), "sent to itself");
    expect(refused([&] { transport.recv(2, &value, 1); }), "received from nobody");
    transport.abort();
  });
}

}  // namespace
}  // namespace byzccl::nccl_transport_test
