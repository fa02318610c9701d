// SPDX-License-Identifier: MIT
// Rank loss over the NCCL emulator. The survivors abort their communicator, create a new one and
// repeat the step. They get the same bits as a group of only the survivors.

#include <atomic>
#include <barrier>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <functional>
#include <memory>
#include <set>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"
#include "tests/cuda/support/stopping.hpp"
#include "tests/cuda/support/surviving_ranks.hpp"

namespace byzccl::nccl_survival_test {
namespace {

using cuda_on_cpu::nccl_communicators;
using cuda_on_cpu::WorldScope;
using std::chrono::milliseconds;
using test::Bytes;
using test::expect;
using test::kStopRule;
using test::kStopTimeout;
using test::MeetingPlace;
using test::SurvivingRank;

constexpr int kSteps = 2;
constexpr std::int64_t kColumns = 1000;

Bytes vector_of(int rank, int step) {
  return test::random_vector(rank, kColumns, DType::kFloat32, step);
}

/// Returns the aggregate of only these ranks, computed on one device.
Bytes alone(const std::set<int>& ranks, int step) {
  std::vector<Bytes> x;
  for (const int rank : ranks) x.push_back(vector_of(rank, step));
  return test::expected_on_device(x, kColumns, DType::kFloat32, Rule::parse(kStopRule)).out;
}

using Results = std::vector<std::vector<Bytes>>;  // [rank][step]

/// The steps of one rank.
void train(SurvivingRank& rank, int number, Results& results) {
  for (int step = 0; step < kSteps; ++step) {
    Bytes x = vector_of(number, step);
    rank.all_reduce(x, Rule::parse(kStopRule));
    results[static_cast<std::size_t>(number)].push_back(std::move(x));
  }
}

/// Checks that the first steps aggregate all ranks, and all later steps only the ranks in `left`.
void check_results(const Results& results, const std::set<int>& left) {
  std::set<int> all;
  for (int rank = 0; rank < std::ssize(results); ++rank) all.insert(rank);
  bool lost = false;
  for (int step = 0; step < kSteps; ++step) {
    const Bytes& first = results[static_cast<std::size_t>(*left.begin())].at(step);
    lost = lost || first != alone(all, step);
    CAPTURE(step, lost);
    CHECK(first == alone(lost ? left : all, step));
    for (const int rank : left) CHECK(results[static_cast<std::size_t>(rank)].at(step) == first);
  }
  CHECK(test::communicators_end());
}

TEST_CASE(
    "at whichever message a rank fails, the others go on with the bits that they have alone") {
  constexpr int kSize = 4;
  constexpr int kLost = 1;
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const WorldScope scope;
  const int batches_per_step = algorithm == Algorithm::kRing ? 1 : 2;  // There may be more.
  const int stride = algorithm == Algorithm::kRing ? 1 : test::stride(5);
  bool has_failed = true;
  int batch = 0;
  for (; has_failed; batch += stride) {
    CAPTURE(to_text(algorithm), batch);
    cuda_on_cpu::nccl_world().seed = static_cast<std::uint64_t>(batch + 1);
    cuda_on_cpu::nccl_world().tells_peers = batch % 2 == 1;
    has_failed = false;
    MeetingPlace place;
    Results results(kSize);
    test::run(kSize, [&](int number) {
      const CommunicatorOptions options{.algorithm = algorithm, .timeout = 10 * kStopTimeout};
      if (number != kLost) {
        SurvivingRank rank(place, number, kSize, options);
        return train(rank, number, results);
      }
      SurvivingRank rank(place, number, kSize, options, test::fail_before_batch(batch));
      try {
        train(rank, number, results);
      } catch (const std::runtime_error& error) {
        has_failed = true;
        expect(std::string(error.what()).find("out of memory") != std::string::npos, error.what());
      }
    });
    check_results(results, has_failed ? std::set<int>{0, 2, 3} : std::set<int>{0, 1, 2, 3});
  }
  CHECK(batch > batches_per_step * kSteps);
}

TEST_CASE("ranks that fuse continue without a lost one, and fuse again") {
  constexpr int kSize = 4;
  const WorldScope scope;
  const test::Devices devices(kSize);
  MeetingPlace place;
  Results results(kSize);
  test::run(kSize, [&](int number) {
    test::become_rank(number);
    SurvivingRank rank(place, number, kSize, {.timeout = 10 * kStopTimeout});
    for (int step = 0; step < (number == 1 ? 1 : kSteps); ++step) {
      Bytes& x = results[static_cast<std::size_t>(number)].emplace_back(vector_of(number, step));
      rank.all_reduce(x, Rule::parse(kStopRule));
      expect(rank.was_fused(), "the step must be fused");
    }
  });
  check_results(results, {0, 2, 3});
}

TEST_CASE("a rank falls silent, and another one ends while the others connect anew") {
  constexpr int kSize = 5;
  MeetingPlace place;
  place.before_end = [](const std::string& prefix, int rank) {
    if (prefix == "left/0, 2, 3, 4" && rank == 3) throw std::runtime_error("killed");
  };
  Results results(kSize);
  std::atomic<int> done{0};
  const auto body = [&](int number) {
    const CommunicatorOptions options{.timeout = 10 * kStopTimeout};
    if (number == 1) {
      test::Stop stopping;
      SurvivingRank rank(place, number, kSize, options, stopping.before_batch(7));
      const std::jthread release([&] {
        while (done < kSize - 1) std::this_thread::sleep_for(milliseconds(5));
        stopping.released = true;
      });
      const std::string said =
          test::message_of<TransportError>([&] { train(rank, number, results); });
      return expect(said.find("rank 1") != std::string::npos, "it went on: " + said);
    }
    try {
      SurvivingRank rank(place, number, kSize, options);
      train(rank, number, results);
    } catch (const std::runtime_error& error) {
      expect(number == 4 && std::string(error.what()) == "killed", error.what());
    }
    ++done;
  };
  test::run(kSize, body, std::chrono::minutes(5));  // under TSan its two timeouts alone take 100 s
  check_results(results, {0, 2, 3});
}

TEST_CASE("a rank goes on only with more than half of all, and if it agrees who is lost") {
  const auto [says, lost] =
      GENERATE(table<std::string, std::vector<int>>({{"half of the ranks are lost", {2, 3}},
                                                     {"the store says rank 2", {1}},
                                                     {"nobody knows who is lost", {}},
                                                     {"this rank is lost", {0}}}));
  const TransportError loss(says, lost, /*contested=*/lost == std::vector{1});
  MeetingPlace place;
  place.before_end = [](const std::string&, int) { throw std::logic_error("it goes on"); };
  recovery::Survival survival(
      std::make_unique<test::NcclSurvivors>(place, CommunicatorOptions{}, test::Script{}),
      recovery::Members::all(4), 0, 4, {});
  const std::string said =
      test::message_of<TransportError>([&] { survival.settle([&](bool) { throw loss; }); });
  CAPTURE(said);
  CHECK(said.ends_with(says));
}

/// A rank's progress at the time when another rank is lost.
struct Progress {
  int settled;      ///< the number of committed exchanges
  bool has_result;  ///< whether the next exchange has its result
};

/// The survivors when ranks 0 to 2 lose rank 1. `together` is the barrier for the surviving ranks.
class TwoOfThree final : public recovery::Survivors {
 public:
  TwoOfThree(MeetingPlace& place, std::barrier<>& together, int settled)
      : place_(place), together_(together), left_(settled) {}

  std::unique_ptr<recovery::KeyStore> store(milliseconds) override {
    return std::make_unique<MeetingPlace::Keys>(place_);
  }
  std::vector<int> confirm(const std::vector<int>&) override {
    if (left_-- == 0) throw TransportError("rank 1 fell silent", {1});
    return {};
  }
  std::shared_ptr<Transport> connect(const Place& place) override {
    place.interrupt();
    together_.arrive_and_wait();
    left_ = -1;
    return nullptr;
  }
  void go_on(recovery::Members, std::shared_ptr<Transport>, std::int64_t) override {}
  std::int64_t calls() override { return 0; }
  void refuse(const std::string&) override {}

 private:
  MeetingPlace& place_;
  std::barrier<>& together_;
  int left_;
};

/// Returns how often the rank runs the exchange in which rank 1 is lost, or 0 if it aborts.
int exchanges_of(int rank, Progress at, MeetingPlace& place, std::barrier<>& together) {
  recovery::Survival survival(std::make_unique<TwoOfThree>(place, together, at.settled),
                              recovery::Members::all(3), rank, 3, {});
  for (int step = 0; step < at.settled; ++step) survival.settle([](bool) {});
  int exchanges = 0;
  const std::string said = test::message_of<TransportError>([&] {
    survival.settle([&](bool again) {
      ++exchanges;
      if (!again && !at.has_result) throw TransportError("rank 1 fell silent", {1});
    });
  });
  return said.empty() ? exchanges : 0;
}

TEST_CASE("after a loss ranks repeat the step, unless all have its result") {
  const auto [first, second, exchanges] =
      GENERATE(table<Progress, Progress, std::vector<int>>({{{0, true}, {0, true}, {1, 1}},
                                                            {{0, true}, {0, false}, {2, 2}},
                                                            {{0, true}, {1, false}, {1, 2}},
                                                            {{0, false}, {1, false}, {0, 0}}}));
  const Progress at[] = {first, second};
  MeetingPlace place;
  std::barrier together(2);
  std::vector<int> made(2);
  test::run(2, [&](int i) { made[i] = exchanges_of(2 * i, at[i], place, together); });
  CHECK(made == exchanges);
}

TEST_CASE("a rank warns once if more are lost than the rule tolerates") {
  const int f = GENERATE(0, 1);
  MeetingPlace place;
  std::barrier together(2);
  std::atomic<int> warned{0};
  const auto warn = [&](const Warning& warning) {
    warned += warning.text().ends_with("checkpoint");
  };
  test::run(2, [&](int i) {
    recovery::Survival survival(std::make_unique<TwoOfThree>(place, together, 0),
                                recovery::Members::all(3), 2 * i, 3, {.warn = warn});
    const Rule rule = Rule::parse(concat("median(f=", f, ")"));
    for (int step = 0; step < 2; ++step) survival.settle(rule, 0, [](bool) {});
  });
  CHECK(warned == (f == 0 ? 2 : 0));
}

TEST_CASE("a rank that has the result waits for nobody who has ended with it") {
  for (const int settled : {0, 1}) {
    MeetingPlace place;
    std::barrier alone(1);
    {
      recovery::Survival other(std::make_unique<TwoOfThree>(place, alone, settled),
                               recovery::Members::all(3), 2, 3, {});
      for (int step = 0; step < settled; ++step) other.settle([](bool) {});
    }
    CHECK(exchanges_of(0, {0, true}, place, alone) == (settled == 1 ? 1 : 2));
  }
}

TEST_CASE("a rank whose device does not let go of the vectors does not go on") {
  const WorldScope scope;
  MeetingPlace place;
  std::atomic<int> done{0};
  test::run(3, [&](int number) {
    Bytes x = vector_of(number, 0);
    test::Stop stopping;
    SurvivingRank rank(place, number, 3, {.timeout = 2 * kStopTimeout},
                       stopping.before_batch(number == 2 ? 1 : -1));
    cuda_on_cpu::hang_aborts(true);
    const std::jthread release([&] {
      while (done < 2) std::this_thread::sleep_for(milliseconds(5));
      cuda_on_cpu::hang_aborts(false);
      stopping.released = true;
    });
    const std::string said =
        test::message_of<CudaError>([&] { rank.all_reduce(x, Rule::parse(kStopRule)); });
    ++done;
    while (rank.in_use()) std::this_thread::sleep_for(milliseconds(2));
    if (number == 2) return;  // the others have blamed this rank by then
    expect(said.starts_with("rank 2 "), said);
    expect(said.find("the device did not release") != std::string::npos, said);
  });
  while (nccl_communicators() > 0) std::this_thread::sleep_for(milliseconds(2));
}

}  // namespace
}  // namespace byzccl::nccl_survival_test
