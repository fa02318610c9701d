// SPDX-License-Identifier: MIT
// Ballot::checks_result among emulated devices, in calls and in the replays of a graph.

#include <algorithm>
#include <atomic>
#include <byzccl/attack_transport.hpp>
#include <cmath>
#include <functional>
#include <optional>
#include <string>
#include <utility>

#include "benchmarks/gpu/graph.hpp"
#include "support/catch.hpp"
#include "support/checked_steps.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_result_check_test {
namespace {

using enum ResultFinding;
using test::Bytes;
using test::CheckedJob;
using test::expect;

struct Trainer {
  const CheckedJob& job;
  Communicator& communicator;
  cudaStream_t stream;
  std::atomic<int>& countdown;  ///< the sums of rank 1 that pass before one goes wrong
  Ballot ballot = job.make_ballot();
  Bytes x = job.gradient(communicator.rank(), 0);

  void refill() { std::ranges::copy(job.gradient(communicator.rank(), 0), x.begin()); }
  Pending start() {
    Pending pending = job.start(communicator, x, ballot);
    pending.wait();
    return pending;
  }
  void expect_outcome(Pending pending, ResultFinding finding, bool discarded) {
    const CheckedResult check = pending.report().check;
    expect(check.finding == finding, concat(to_text(check.finding), ", not ", to_text(finding)));
    expect(check.discarded == discarded, "the report is wrong about discarding");
    expect(test::is_all_zero(job.result_in(x, communicator.rank())) == discarded, "wrong zeros");
  }
};

/// Damages one value of the table of summaries inside its sum, so that all ranks get the same.
class DamagedSummaries final : public test::ScriptedTransport {
 public:
  explicit DamagedSummaries(const test::NcclRank& rank)
      : ScriptedTransport(rank.transport, {}), device_(rank.device) {}

  void sum(const PlainSum& sum) override {
    ScriptedTransport::sum(sum);
    if (sum.overlap != PlainSum::Overlap::kEarlierSums || value < 0) return;
    device_->fill(static_cast<float*>(sum.out) + std::exchange(value, -1), byte, sizeof(float));
  }

  int value = -1;
  std::uint8_t byte = 0;

 private:
  const std::shared_ptr<Device> device_;
};

void train(const CheckedJob& job, bool alters_results, const std::function<void(Trainer&)>& body) {
  const test::Devices devices(job.ranks);
  const test::FewLanes lanes;
  const auto on_rank = [&](test::NcclRank& rank) {
    std::atomic<int> countdown = -1;
    const LinkDefect defect{
        [&](std::int64_t) { return rank.transport->rank() == 1 && countdown-- == 0; },
        [](std::span<std::byte> x, DType) { std::ranges::fill(x.first(64), std::byte{0xff}); },
        alters_results, 0xff};
    const cuda::Stream stream;
    Communicator communicator(defective_transport(rank.transport, defect), job.options);
    communicator.use_stream(stream.get());
    Trainer trainer{job, communicator, stream.get(), countdown};
    body(trainer);
  };
  test::run_nccl(job.ranks, on_rank, test::Way::kControl, std::chrono::seconds(120), job.options);
}

}  // namespace

TEST_CASE("devices discard a harmful sum, also in a replay, and keep the next one") {
  const std::string path =
      GENERATE("sketched", "sketched, planned", "sketched, planned, scatters",
               "sketched, planned, voters", "sketched, planned, parts", "sketched, history");
  const bool alters_results = test::kTsan || GENERATE(false, true);
  CAPTURE(path, alters_results);
  const bool is_flat = CheckedJob(path).ranks == 3;
  const CheckedJob job(path, is_flat ? 3 : 2);
  const ResultFinding wrong = alters_results && !job.scatters ? kResultsDiffer : kHarmful;
  const int across = job.options.ranks_per_voter - 1;  // The first sum stays in the voter.
  train(job, alters_results, [&](Trainer& trainer) {
    for (const bool strikes : {false, true}) {
      trainer.refill();
      trainer.countdown = strikes ? across : -1;
      trainer.expect_outcome(trainer.start(), strikes ? wrong : kCorrect, strikes);
    }
    for (const bool strikes : {true, false}) {
      if (!job.options.planned) break;
      std::optional<Pending> captured;
      trainer.countdown = strikes ? across : -1;
      const bench::Graph graph(trainer.stream, [&] { captured = trainer.start(); });
      trainer.refill();
      graph.launch(trainer.stream);
      cuda::synchronize(trainer.stream);
      trainer.expect_outcome(*captured, strikes ? wrong : kCorrect, strikes);
      expect(captured->take_replay_reports().at(0).check.discarded == strikes, "a wrong log");
    }
  });
}

TEST_CASE("a summary that all devices get damaged costs one step, and blames no rank") {
  const CheckedJob job("sketched, planned", GENERATE(2, 3));
  const test::Devices devices(job.ranks);
  const test::FewLanes lanes;
  const auto on_rank = [&](test::NcclRank& rank) {
    const auto link = std::make_shared<DamagedSummaries>(rank);
    const cuda::Stream stream;
    Communicator communicator(link, job.options);
    communicator.use_stream(stream.get());
    std::atomic<int> unused = -1;
    Trainer trainer{job, communicator, stream.get(), unused};
    for (const auto& [value, byte] :
         {std::pair{-1, 0}, {5, 0xff}, {5, 0x3f}, {rules::kNormAt, 0xff}, {-1, 0}}) {
      link->value = value;
      link->byte = static_cast<std::uint8_t>(byte);
      trainer.refill();
      Pending pending = trainer.start();
      trainer.expect_outcome(pending, value < 0 ? kCorrect : kDecisionsDiffer, value >= 0);
      expect(pending.report().flagged.empty(), "a healthy rank is flagged");
    }
  };
  test::run_nccl(job.ranks, on_rank, test::Way::kControl, std::chrono::seconds(120), job.options);
}

TEST_CASE("devices compare the results of other algorithms, and discard NaN on request") {
  const std::string path = GENERATE("ring", "ring, fused", "sharded, fused, planned",
                                    "sharded, planned", "sharded, fused, planned, scatters");
  CAPTURE(path);
  CheckedJob job(path);
  if (job.options.planned) job.rule = Rule::parse("clipped_mean(f=1)");
  train(job, false, [&](Trainer& trainer) {
    trainer.expect_outcome(trainer.start(), job.scatters ? kNotChecked : kIdentical, false);
    trainer.x = test::constant_vector(std::nan(""), job.d, job.dtype);
    trainer.ballot.discards_non_finite = true;
    trainer.expect_outcome(trainer.start(), kNotFinite, true);
  });
}

TEST_CASE("a result of the fused ring that differs on one device is discarded on all") {
  train(CheckedJob("ring, fused, planned"), false, [](Trainer& trainer) {
    // The median's result is written when its bucket is added, and is compared at the end.
    Exchange exchange = trainer.communicator.begin(Rule::parse("median"), trainer.ballot);
    const Bytes input = trainer.x;
    exchange.add(trainer.x.data(), trainer.job.d, trainer.job.dtype);
    cuda::check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
    expect(trainer.x != input, "the result is not there yet");
    if (trainer.communicator.rank() == 1) trainer.x[400] ^= std::byte{1};
    trainer.expect_outcome(exchange.finish(), kResultsDiffer, true);
  });
}

TEST_CASE("of two devices, one that is not finite is excluded") {
  const std::string path = GENERATE("sketched, planned", "sketched, planned, scatters");
  const CheckedJob job(path, 2);
  train(job, false, [&](Trainer& trainer) {
    const int rank = trainer.communicator.rank();
    trainer.expect_outcome(trainer.start(), kCorrect, false);
    Bytes finite = job.gradient(1, 0);
    trainer.x = rank == 0 ? test::constant_vector(std::nan(""), job.d, job.dtype) : finite;
    Pending pending = trainer.start();
    trainer.expect_outcome(pending, kCorrect, false);
    expect(pending.report().broken == std::vector{0}, "rank 0 is not identified");
    expect(std::ranges::equal(job.result_in(trainer.x, rank), job.result_in(finite, rank)),
           "the result is not the finite vector");
  });
}

}  // namespace byzccl::nccl_result_check_test
