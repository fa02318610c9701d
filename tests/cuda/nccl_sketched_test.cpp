// SPDX-License-Identifier: MIT
// Algorithm::kSketched and ranks_per_voter over the CUDA device and NCCL, on the emulators.

#include <cuda_runtime_api.h>

#include <atomic>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cmath>
#include <cstddef>
#include <cstring>
#include <memory>
#include <string>
#include <thread>
#include <tuple>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "support/catch.hpp"
#include "support/reduced.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "support/stack.hpp"
#include "tests/cuda/support/gate.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_sketched_test {
namespace {

using test::Bytes;
using test::expect;
using test::Expected;
using test::largest_difference;
using test::NcclRank;
using test::run_nccl;

constexpr DType kFloat = DType::kFloat32;
/// Without the test of the result, NCCL sums only the vectors.
const CommunicatorOptions kSketched{
    .algorithm = Algorithm::kSketched, .sketch_seed = 5, .tests_results = false};

/// Counts NCCL's sums of vectors.
test::Script count_sums(std::atomic<int>& sums) {
  return {.before_sum = [&](const PlainSum& sum) { sums += sum.count > 1 ? 1 : 0; }};
}

/// Gives `rank` only the connections that voters of two ranks need.
test::Script sparse(int rank) {
  const auto reaches = [=](int peer) { return peer / 2 == rank / 2 || peer % 2 == rank % 2; };
  const auto send = [=](test::Message& m) { expect(reaches(m.peer), "there is no connection"); };
  return {.before_send = send, .reaches = reaches};
}

/// Rank 1 sends NaN, and rank 2 values that are 64 times too large.
std::vector<Bytes> faulty_vectors(int n, std::int64_t d, DType dtype) {
  std::vector<Bytes> x = test::random_vectors(n, d, dtype);
  x[1] = test::constant_vector(std::nan(""), d, dtype);
  x[2] = test::constant_vector(64, d, dtype);
  return x;
}

}  // namespace

TEST_CASE("sketched over NCCL decides as on the host, and uses NCCL's own sums") {
  constexpr int kRanks = 5;
  constexpr std::int64_t kColumns = 4500;
  const cuda_on_cpu::WorldScope scope;
  cuda_on_cpu::nccl_world().longest_delay = std::chrono::microseconds(20);
  const std::vector<std::string> rules{"clipped_mean(f=2)", "mda(f=2)", "guarded_mean(f=2)",
                                       "clip(tau=60)+mean"};
  for (std::size_t turn = 0; turn < (test::kSampled ? 1 : rules.size()); ++turn) {
    const Rule rule = Rule::parse(rules[turn]);
    const DType dtype = test::kEveryDType[turn];
    CAPTURE(rules[turn], to_text(dtype));
    CommunicatorOptions options = kSketched;
    if (turn % 2 == 1) options.integrity = Integrity::kChecked;
    const std::vector<Bytes> x = faulty_vectors(kRanks, kColumns, dtype);
    const Expected host = test::reduce_together(x, dtype, rule, options);
    const double rounding = 64 * test::rounding_of(dtype);
    std::vector<Bytes> results = x;
    run_nccl(kRanks, [&](NcclRank& end) {
      std::atomic<int> sums = 0;
      Communicator communicator(test::scripted(end.transport, count_sums(sums)), options);
      const int rank = communicator.rank();
      const Report report =
          communicator.all_reduce(results[rank].data(), kColumns, dtype, rule).report();
      expect(largest_difference(results[rank], host.out, dtype) <= rounding, "all_reduce");
      expect(report.flagged == host.report.flagged && report.weights[1] == 0, "the report");

      Bytes part(x[rank].size() / kRanks);
      communicator.reduce_scatter(x[rank].data(), part.data(), kColumns, dtype, rule).report();
      const auto own = host.out.begin() + rank * std::ssize(part);
      expect(largest_difference(part, {own, own + std::ssize(part)}, dtype) <= rounding,
             "reduce_scatter");

      Bytes kept = x[rank];
      communicator.reduce(kept.data(), kColumns, dtype, rule, 3).report();
      expect(rank == 3 ? largest_difference(kept, host.out, dtype) <= rounding : kept == x[rank],
             "reduce");
      expect(sums == 3, "NCCL's sums");
    });
    for (const Bytes& result : results) CHECK(result == results[0]);
  }
}

TEST_CASE("the host does not wait for the device in a sketched exchange") {
  const std::vector<Bytes> x = faulty_vectors(5, 600, kFloat);
  const Rule rule =
      Rule::parse(test::kInstrumented ? "mda(f=2)" : GENERATE("clipped_mean(f=2)", "mda(f=2)"));
  const Expected host = test::reduce_together(x, kFloat, rule, kSketched, 2);
  run_nccl(5, [&](NcclRank& end) {
    CommunicatorOptions options = kSketched;
    options.chunk_bytes = 128;  // Each bucket is then long enough to be summed in two calls.
    std::atomic<int> sums = 0;
    Communicator communicator(test::scripted(end.transport, count_sums(sums)), options);
    const cuda::Stream stream;
    communicator.use_stream(stream.get());
    Bytes own = x[communicator.rank()];
    test::Gate gate(stream.get());
    Exchange exchange = communicator.begin(rule);
    exchange.add(own.data(), 300, kFloat);
    exchange.add(own.data() + 1200, 300, kFloat);
    exchange.finish().wait();
    const bool untouched = own == x[communicator.rank()];
    const bool held = gate.open();
    cudaStreamSynchronize(stream.get());
    expect(held && untouched, "the device was held until the call had returned");
    expect(sums == 4, "NCCL's sums");
    expect(largest_difference(own, host.out, kFloat) < 1e-5, "the result");
  });
}

TEST_CASE("sketched connects no pair of ranks unless its messages are checked") {
  CommunicatorOptions options = kSketched;
  using Case = std::tuple<int, int, Integrity>;
  std::tie(options.parts, options.ranks_per_voter, options.integrity) =
      GENERATE(Case{1, 1, Integrity::kNone}, Case{2, 1, Integrity::kNone},
               Case{1, 2, Integrity::kNone}, Case{1, 1, Integrity::kChecked});
  const int before = cuda_on_cpu::nccl_connections();
  const auto body = [&](NcclRank& end) {
    Communicator communicator(end.transport, options);
    Bytes x = test::constant_vector(4 * communicator.rank(), 101, kFloat);
    communicator.all_reduce(x.data(), 101, kFloat, Rule::parse("guarded_mean(f=0)")).report();
    const double mean = options.parts == 1 ? 6 : 4 + 4 * (communicator.rank() % 2);
    expect(x == test::constant_vector(mean, 101, kFloat), "the result");
  };
  run_nccl(4, body, test::Way::kControl, kNcclTimeout, options);
  CHECK(cuda_on_cpu::nccl_connections() - before ==
        (options.integrity == Integrity::kNone ? 0 : 12));
}

TEST_CASE("a rank that fails between its sketch and NCCL's sum is named") {
  CommunicatorOptions options = kSketched;
  options.timeout = std::chrono::seconds(20);
  run_nccl(3, [&](NcclRank& end) {
    const auto fail = [&](const PlainSum&) {
      if (end.transport->rank() == 1) throw Error("its device has failed");
    };
    Communicator communicator(test::scripted(end.transport, {.before_sum = fail}), options);
    Bytes own = test::random_vector(communicator.rank(), 100, kFloat);
    Pending pending = communicator.all_reduce(own.data(), 100, kFloat, Rule::parse("mda(f=1)"));
    try {
      pending.report();
      expect(false, "the call has succeeded");
    } catch (const TransportError& error) {
      expect(error.suspects() == std::vector{1}, error.what());
    } catch (const Error& error) {
      expect(communicator.rank() == 1, error.what());
    }
    // Under TSan the emulated kernels take longer than an abort waits for them.
    while (pending.in_use()) std::this_thread::sleep_for(std::chrono::milliseconds(2));
  });
}

TEST_CASE("voters on devices get the host's result, over the connections that they need") {
  if (test::kTsan) {
    WARN("skipped: TSan cannot map memory for the threads of six emulated ranks");
    return;
  }
  constexpr int kRanks = 6;
  constexpr std::int64_t kColumns = 2500;
  std::vector<Bytes> x = test::random_vectors(kRanks, kColumns, kFloat);
  x[3] = test::constant_vector(64, kColumns, kFloat);
  const std::vector<std::pair<Algorithm, std::string>> cases{
      {Algorithm::kSketched, "clipped_mean(f=1)"},
      {Algorithm::kSharded, "median"},
      {Algorithm::kRing, "mda(f=1)"}};
  for (const auto& [algorithm, text] : cases) {
    const CommunicatorOptions options{
        .algorithm = algorithm, .chunk_bytes = 2048, .ranks_per_voter = 2};
    const Rule rule = Rule::parse(text);
    const Expected host = test::reduce_together(x, kFloat, rule, options);
    auto ends = test::scripted_group(kRanks, sparse);
    std::vector<Bytes> results = x;
    test::run(kRanks, [&](int rank) {
      test::become_rank(rank);
      Communicator communicator(nccl_transport(std::move(ends[rank])), options);
      const Report report =
          communicator.all_reduce(results[rank].data(), kColumns, kFloat, rule).report();
      expect(report.n == 3 && report.norms[3] == 64 * 50 && report.nan_columns == 0, "the report");
    });
    CAPTURE(text);
    CHECK(largest_difference(results[0], host.out, kFloat) < 1e-5);
    for (const Bytes& result : results) CHECK(result == results[0]);
    if (test::kInstrumented) break;
  }
}

// The answer to such a header would send device memory through the host's transport.
TEST_CASE("sketched over NCCL: a header that announces a summary blames its sender") {
  const cuda_on_cpu::WorldScope scope;
  run_nccl(3, [](NcclRank& end) {
    const auto announce = [](test::Message& m) {
      if (m.from != 2 || m.channel != Channel::kHeaders || m.size() != sizeof(collective::Header))
        return;
      m.flip(offsetof(collective::Header, has_summary));
    };
    const std::shared_ptr<Transport> control(end.transport, &end.transport->control());
    Communicator communicator(
        test::scripted(end.transport, {.control = test::scripted(control, {announce})}), kSketched);
    float x = 1;
    const std::string error = test::message_of<TransportError>(
        [&] { communicator.all_reduce(&x, 1, kFloat, Rule()).report(); });
    const bool names_it =
        error.starts_with("rank 2") && error.find("a summary") != std::string::npos;
    expect(communicator.rank() == 2 || names_it, error);
  });
}

}  // namespace byzccl::nccl_sketched_test
