// SPDX-License-Identifier: MIT
// Processes rejoin a job on virtual time while some of them are killed: whoever enters a group has
// the latest committed step.

#include "torch_ext/csrc/elastic/membership.hpp"

#include <algorithm>
#include <byzccl/pause.hpp>
#include <byzccl/recovery_errors.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "c10d_on_threads/c10d.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "support/simulation.hpp"
#include "tests/tools/simulator/draw.hpp"
#include "tests/tools/simulator/losses/job_store.hpp"

namespace byzccl::test::membership_test {
namespace {

using std::chrono::milliseconds;
using torch::Membership;

constexpr milliseconds kTimeout{10000};
constexpr std::int64_t kCommitted = 10;

struct Killed {};

/// One run of a process. From the time `death` on, its writes do not reach the store.
class Process {
 public:
  Process(JobStore& job, int rank, int size)
      : membership_(store_over(std::make_shared<Keys>(job, death), &job.words), rank, size, 0,
                    kTimeout) {}

  /// Returns the step that the process holds afterwards, or nothing if it entered no group.
  std::optional<std::int64_t> join(std::int64_t step) {
    const auto enter = [&](const Membership::Group& group) {
      if (const auto connect = std::exchange(connect_once, nullptr)) connect();
      return vote(group, step);
    };
    try {
      return membership_.join({}, {}, step, {[] {}, enter, nullptr, [this] { check_alive(); }});
    } catch (const Killed&) {
      return std::nullopt;
    } catch (const TransportError&) {
      return std::nullopt;
    } catch (const DriftError&) {
      return std::nullopt;
    }
  }

  Deadline death = Deadline::max();
  std::function<void()> connect_once;  ///< runs when the process next enters a group

 private:
  class Keys final : public recovery::KeyStore {
   public:
    Keys(JobStore& job, const Deadline& death)
        : store_(job, "", [&job](const auto& key, const auto& value) { job.words[key] = value; }),
          death_(death) {}

    void put(const std::string& key, const std::string& value) override {
      if (lives()) store_.put(key, value);
    }
    std::string put_first(const std::string& key, const std::string& value) override {
      return lives() ? store_.put_first(key, value) : value;
    }
    void remove(const std::vector<std::string>& keys) override {
      if (lives()) store_.remove(keys);
    }
    std::optional<std::string> get(const std::string& key) override { return store_.get(key); }
    bool has(const std::vector<std::string>& keys) override { return store_.has(keys); }

   private:
    bool lives() const { return Clock::now() < death_; }

    RankStore store_;
    const Deadline& death_;
  };

  void check_alive() const {
    if (Clock::now() >= death) throw Killed{};
  }

  /// Returns the median of the voters' steps, as the reductions of a real group do.
  std::int64_t vote(const Membership::Group& group, std::int64_t step) const {
    torch::TimedStore store(group.store, kTimeout);
    store.put(std::to_string(group.rank), group.votes ? std::to_string(step) : "");
    const Deadline end = Clock::now() + kTimeout;
    std::vector<std::int64_t> steps;
    for (int rank = 0; rank < group.size; ++rank) {
      std::optional<std::string> text;
      while (!(text = store.get(std::to_string(rank)))) {
        check_alive();
        if (Clock::now() >= end) throw TransportError("a rank did not vote");
        pause_for(milliseconds(50));
      }
      if (!text->empty()) steps.push_back(std::stoll(*text));
    }
    check_alive();
    std::ranges::sort(steps);
    return steps.at(steps.size() / 2);
  }

  Membership membership_;
};

template <class Body>
void on_all(int size, const Body& body) {
  std::vector<Thread> threads;
  threads.reserve(size);
  for (int rank = 0; rank < size; ++rank) threads.emplace_back([&body, rank] { body(rank); });
  for (Thread& thread : threads) thread.join();
}

/// Starts a job, restarts most of its processes, and lets all join again. One process always keeps
/// the committed step. Returns the step of each process that entered a group.
std::vector<std::optional<std::int64_t>> rejoin(std::uint64_t seed, bool kills) {
  const Simulation simulation(seed);
  Draw draw(seed);
  JobStore job(seed);
  const int size = 3 + draw.below(4);
  std::vector<std::unique_ptr<Process>> processes(size);
  for (int rank = 0; rank < size; ++rank) {
    processes[rank] = std::make_unique<Process>(job, rank, size);
  }
  std::vector<std::optional<std::int64_t>> steps(size);
  on_all(size, [&](int rank) { steps[rank] = processes[rank]->join(0); });
  REQUIRE(std::ranges::count(steps, 0) == size);

  const int keeper = draw.below(size);
  on_all(size, [&](int rank) {
    std::unique_ptr<Process>& process = processes[rank];
    const auto restart = [&] {
      process = std::make_unique<Process>(job, rank, size);
      return draw.of<std::int64_t>({0, 0, kCommitted - 2});  // some load an older checkpoint
    };
    const std::int64_t step = rank == keeper || draw.one_in(4) ? kCommitted : restart();
    pause_for(milliseconds(draw.below(900)));
    const bool dies = kills && rank != keeper && draw.one_in(3);
    if (dies) process->death = Clock::now() + milliseconds(draw.below(1500));
    steps[rank] = process->join(step);
    if (!dies || steps[rank]) return;
    const std::int64_t loaded = restart();
    pause_for(milliseconds(draw.below(3000)));
    steps[rank] = process->join(loaded);
  });
  return steps;
}

constexpr std::uint64_t kSeeds = kInstrumented ? 10 : 300;

TEST_CASE("Every process rejoins at the committed step, although most were restarted") {
  for (std::uint64_t seed = 0; seed < kSeeds; ++seed) {
    CAPTURE(seed);
    for (const auto& step : rejoin(seed, false)) REQUIRE(step == kCommitted);
  }
}

TEST_CASE("Processes that are killed while they join take nobody back to an earlier step") {
  std::uint64_t recovered = 0;
  for (std::uint64_t seed = 0; seed < kSeeds; ++seed) {
    CAPTURE(seed);
    const auto steps = rejoin(seed, true);
    for (const auto& step : steps) REQUIRE(step.value_or(kCommitted) == kCommitted);
    recovered += 2 * std::ranges::count(steps, kCommitted) > std::ssize(steps) ? 1 : 0;
  }
  CHECK(recovered == kSeeds);
}

TEST_CASE("A restarted process waits for survivors that Gloo holds up for five timeouts") {
  constexpr int kSize = 4;
  const Simulation simulation(1);
  JobStore job(1);
  std::vector<std::optional<std::int64_t>> steps(kSize);
  on_all(kSize, [&](int rank) {
    auto process = std::make_unique<Process>(job, rank, kSize);
    process->join(0);
    process->connect_once = [rank] {
      if (rank == 0) throw Killed{};
      pause_for(5 * kTimeout);
      throw TransportError("Gloo could not connect to rank 0");
    };
    steps[rank] = process->join(kCommitted);
    if (rank == 0) steps[rank] = Process(job, rank, kSize).join(0);
  });
  CHECK(std::ranges::count(steps, kCommitted) == kSize);
}

}  // namespace
}  // namespace byzccl::test::membership_test
