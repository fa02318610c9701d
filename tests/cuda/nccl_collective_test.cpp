// SPDX-License-Identifier: MIT
// Collectives over the CUDA device and the NCCL transport, on the emulators: their order with the
// streams of the caller, and ballots.

#include <cuda_runtime_api.h>

#include <algorithm>
#include <atomic>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cstring>
#include <string>
#include <thread>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_collective_test {
namespace {

using test::Bytes;
using test::expect;
using test::NcclRank;
using test::run_nccl;

TEST_CASE("calls go on while the device works, in the order of the caller's streams") {
  const Algorithm algorithm =
      test::kTsan ? Algorithm::kRing : GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const int n = 3;
  const std::int64_t d = test::kTsan ? 7 : 3000;
  const Rule krum = Rule::parse("krum(f=0)");
  const std::vector<Bytes> given = test::random_vectors(n, d, DType::kFloat16);
  const test::Expected expected = test::expected_on_device(given, d, DType::kFloat16, krum);
  run_nccl(n, [&](NcclRank& rank) {
    cuda::Stream stream;
    std::vector<Pending> all;
    std::vector<Bytes> x(test::kTsan ? 2 : 6, Bytes(given[0].size()));
    std::vector<Bytes> got = x;
    {
      Communicator communicator(rank.transport, {.algorithm = algorithm});
      communicator.use_stream(stream.get());
      const Bytes& own = given[static_cast<std::size_t>(communicator.rank())];
      rank.slow.resize(std::size_t{8} << 20);
      for (std::size_t i = 0; i < x.size(); ++i) {
        // The input is produced late on its stream, and the result is copied out on the same
        // stream.
        cudaMemsetAsync(rank.slow.data(), 1, rank.slow.size(), stream.get());
        cudaMemcpyAsync(x[i].data(), own.data(), own.size(), cudaMemcpyDeviceToDevice,
                        stream.get());
        all.push_back(communicator.all_reduce(x[i].data(), d, DType::kFloat16, krum));
        all.back().wait();
        cudaMemcpyAsync(got[i].data(), x[i].data(), x[i].size(), cudaMemcpyDeviceToHost,
                        stream.get());
        cudaMemsetAsync(x[i].data(), 0, x[i].size(), stream.get());
      }
      all[1].report();
      cudaStreamSynchronize(stream.get());
    }
    for (std::size_t i = 0; i < x.size(); ++i) {
      expect(got[i] == expected.out, "another result");
      expect(all[i].done(), "not done");
      // Read the reports late, after further calls and after the communicator is destroyed.
      test::expect_same_report(all[i].report(), expected.report, "a report that is read late");
    }
  });
}

TEST_CASE("16-bit vectors get the bits of float32, among few ranks and among many") {
  const int n = GENERATE(3, 17);
  const Algorithm algorithm = n == 3 ? Algorithm::kRing : Algorithm::kSharded;
  const std::int64_t d = std::int64_t{n} * 131;
  const std::vector<Bytes> given = test::random_vectors(n, d, DType::kBFloat16);
  run_nccl(n, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.algorithm = algorithm, .fused = Fused::kNever});
    const auto* const x = reinterpret_cast<const BFloat16*>(given[communicator.rank()].data());
    std::vector<float> wide(d);
    std::transform(x, x + d, wide.begin(), [](BFloat16 value) { return widen(value); });
    for (const char* text : {"krum(f=0)", "clip(tau=5)+multi_krum(f=0)"}) {
      const Rule rule = Rule::parse(text);
      std::vector<float> got(d / n);
      std::vector<float> want(d / n);
      const Report ours =
          communicator.reduce_scatter_to_float(x, got.data(), d, DType::kBFloat16, rule).report();
      const Report theirs = communicator.reduce_scatter(wide.data(), want.data(), d, rule).report();
      expect(ours.distances == theirs.distances, "other distances");
      expect(got == want && want[0] != 0, "another result");
    }
  });
}

TEST_CASE("ranks count as much as their ballots say over NCCL, too") {
  const int n = 5;
  const std::int64_t d = 700;
  std::vector<Vote> votes;
  std::vector<Bytes> x;
  for (int rank = 0; rank < n; ++rank) {
    votes.push_back({.participates = rank != 1, .weight = 10 + 3 * rank});
    x.push_back(test::random_vector(rank, d, DType::kFloat32));
  }
  const Rule rule = Rule::parse("guarded_mean(f=1)");
  const test::Expected want =
      test::expected_on_device(x, d, DType::kFloat32, rule, {.votes = votes});
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    run_nccl(n, [&](NcclRank& rank) {
      Communicator communicator(rank.transport, {.algorithm = algorithm});
      const auto self = static_cast<std::size_t>(communicator.rank());
      Bytes own = x[self];
      const Ballot ballot{.vote = votes[self]};
      Pending pending =
          communicator.all_reduce(own.data(), d, DType::kFloat32, rule, nullptr, ballot);
      test::expect_same_report(pending.report(), want.report, std::string(to_text(algorithm)));
      expect(own == want.out, "another result");
    });
  }
}

TEST_CASE("the ring gathers each segment with NCCL, and repairs one that a link has altered") {
  constexpr int kRanks = 3;
  constexpr std::int64_t kColumns = 2103;  // Each shard is a segment, and the last one is padded.
  const bool is_damaged = GENERATE(false, true);
  const bool scatters = GENERATE(false, true);
  const Rule rule = Rule::parse(is_damaged == scatters ? "arc+krum(f=0)" : "median");
  const std::vector<Bytes> given = test::random_vectors(kRanks, kColumns, DType::kBFloat16);
  const Bytes want = test::expected_on_device(given, kColumns, DType::kBFloat16, rule).out;
  std::vector<std::string> warnings(kRanks);
  run_nccl(kRanks, [&](NcclRank& rank) {
    const int self = rank.transport->rank();
    int gathers = 0;
    const auto damage = [&](void* table, std::size_t) {
      if (++gathers == 2 && is_damaged && self == 2) rank.device->fill(table, 0x7f, 64);
    };
    CommunicatorOptions options{.algorithm = Algorithm::kRing};
    options.integrity = is_damaged ? Integrity::kChecked : Integrity::kNone;
    options.chunk_bytes = 2048;
    options.fused = Fused::kNever;
    options.warn = [&](const std::string& text) { warnings[self] += text; };
    Communicator communicator(test::scripted(rank.transport, {.after_all_gather = damage}),
                              options);
    Bytes x = given[self];
    const std::size_t bytes = scatters ? x.size() / kRanks : x.size();
    const std::size_t first = scatters ? bytes * self : 0;
    Pending pending =
        scatters
            ? communicator.reduce_scatter(x.data(), &x[first], kColumns, DType::kBFloat16, rule)
            : communicator.all_reduce(x.data(), kColumns, DType::kBFloat16, rule);
    pending.report();
    expect(std::memcmp(&x[first], &want[first], bytes) == 0, "another result");
    const int of_nan_counts = scatters && !is_damaged ? 1 : 0;
    expect(gathers == kRanks + of_nan_counts, concat(gathers, " all-gathers"));
  });
  CHECK((warnings[0].find("path from rank 0 to rank 2") != std::string::npos) == is_damaged);
}

TEST_CASE("wait() returns while the vectors are still to come") {
  // One rule that decides by distances, and one that counts the NaN columns of all ranks.
  const Rule rule = Rule::parse(GENERATE("krum(f=0)", "median"));
  run_nccl(3, [&](NcclRank& rank) {
    const cuda::Stream stream;
    Communicator communicator(rank.transport);
    communicator.use_stream(stream.get());
    Bytes x(40);
    test::Gate gate(stream.get());
    Pending pending = communicator.all_reduce(x.data(), 10, DType::kFloat32, rule);
    pending.wait();
    expect(gate.open(), "the device was waited for");
    pending.report();
  });
}

/// Enqueues caller work on `stream` that takes `time` and then sets the flag.
void be_late(cudaStream_t stream, std::chrono::milliseconds time, std::atomic<bool>& over) {
  cuda_on_cpu::enqueue(stream, [time, &over] {
    std::this_thread::sleep_for(time);
    over = true;
  });
}

TEST_CASE("a vector that comes after the timeout, on every rank, is waited for") {
  const std::chrono::milliseconds timeout(test::kTsan ? 2500 : 400);
  const Integrity integrity =
      test::kTsan ? Integrity::kNone : GENERATE(Integrity::kNone, Integrity::kChecked);
  run_nccl(2, [&](NcclRank& rank) {
    cuda::Stream stream;
    std::atomic<bool> over{false};
    Communicator communicator(rank.transport, {.integrity = integrity, .timeout = timeout});
    communicator.use_stream(stream.get());
    Bytes x(400);
    be_late(stream.get(), timeout + timeout / 2, over);
    Pending pending =
        communicator.all_reduce(x.data(), 100, DType::kFloat32, Rule::parse("median"));
    pending.report();
    expect(over, "it did not wait for the vector");
  });
}

TEST_CASE("an exchange that is refused lets go of its vectors before it says so") {
  run_nccl(2, [&](NcclRank& rank) {
    cuda::Stream stream;
    std::atomic<bool> over{false};
    Communicator communicator(rank.transport);
    communicator.use_stream(stream.get());
    Bytes x(400);
    be_late(stream.get(), std::chrono::milliseconds(150), over);
    Exchange exchange = communicator.begin(Rule::parse("geometric_median"));
    exchange.add(x.data(), 100, DType::kFloat32);
    const std::string said = test::message_of<Error>([&] {
      exchange.add(x.data(), 50 + communicator.rank(), DType::kFloat32);
      exchange.finish().wait();
    });
    expect(said.find("50 from rank 0; 51 from rank 1") != std::string::npos, said);
    expect(over, "its first vector was still to be read");
  });
}

}  // namespace
}  // namespace byzccl::nccl_collective_test
