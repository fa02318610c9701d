// SPDX-License-Identifier: MIT
// Tests ranks that stop, die, straggle or abort: the others must finish in time and blame the same
// rank.

#include <atomic>
#include <byzccl/pause.hpp>
#include <chrono>
#include <functional>
#include <latch>
#include <memory>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"
#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/trial.hpp"

namespace byzccl::fault_test {
namespace {

using std::chrono::milliseconds;
using test::Bytes;
using test::Fate;
using test::FaultPlan;
using test::kCulprit;
using test::kRanks;
using test::kTimeout;
using test::only_culprit;
using test::try_out;

constexpr DType kF32 = DType::kFloat32;
/// Allows one timeout plus the time to read the fault reports, so a second timeout is detected.
bool in_time(const Fate& fate) { return fate.took <= kTimeout + kTimeout / 3; }

enum class Saw { kSilence, kClosing };

/// Checks that all other ranks blame only the culprit, with the expected message and in time.
void check_named(const std::vector<Fate>& fates, Saw saw, const char* rule = "krum(f=1)") {
  for (int rank = 0; rank < kRanks; ++rank) {
    if (rank == kCulprit) continue;
    const Fate& fate = fates[static_cast<std::size_t>(rank)];
    const std::string what = saw == Saw::kClosing
                                 ? "closed the connection"
                                 : "did not answer within " + collective::in_words(kTimeout);
    CAPTURE(rank, fate.finished);
    CHECK(fate.message == concat("rank 3 ", what, " (step 0, all_reduce ", rule, ")"));
    CHECK(fate.suspects == std::vector<int>{kCulprit});
    CHECK(in_time(fate));
  }
}

// One rank's sends, for n = 5, 5 tiles and chunks of a quarter tile:
// - sharded: 4 headers, 4 echoes, 16 payload, 4 sums, 16 result.
// - ring: 4 headers, 4 echoes, 20 own, 60 forwarded, 4 headers, 4 echoes. A rank that receives one
//   of the last echoes has all that it needs, and finishes.
TEST_CASE("a rank that stops or dies anywhere is named by all") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const auto kind = GENERATE(FaultPlan::Kind::kFreeze, FaultPlan::Kind::kDie);
  const std::vector<int> points = algorithm == Algorithm::kSharded
                                      ? std::vector<int>{0, 2, 4, 6, 8, 15, 24, 26, 28, 30, 34}
                                      : std::vector<int>{0, 2, 4, 6, 8, 14, 28, 51, 88, 92};
  for (const int point : points) {
    CAPTURE(to_text(algorithm), static_cast<int>(kind), point);
    const auto fates = try_out(
        {.algorithm = algorithm, .plan_of = only_culprit({.kind = kind, .sends_before = point})});
    check_named(fates, kind == FaultPlan::Kind::kFreeze ? Saw::kSilence : Saw::kClosing);
    CHECK_FALSE(fates[kCulprit].finished);
  }
}

TEST_CASE("a column rule's exchange fails alike") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const FaultPlan plan{.kind = FaultPlan::Kind::kFreeze, .sends_before = 22};
  check_named(try_out({.algorithm = algorithm, .rule = "median", .plan_of = only_culprit(plan)}),
              Saw::kSilence, "median");
}

TEST_CASE("a straggler is not blamed for one that stopped") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  // In a ring, the slow rank waits for the stopped one, and the others wait for the slow rank.
  const test::Plans plans = [](int rank) {
    if (rank == kCulprit) return FaultPlan{.kind = FaultPlan::Kind::kFreeze, .sends_before = 10};
    return FaultPlan{.delay = milliseconds(rank == (kCulprit + 1) % kRanks ? 3 : 0)};
  };
  check_named(try_out({.algorithm = algorithm, .plan_of = plans}), Saw::kSilence);
}

TEST_CASE("an echo that nobody owes yet accuses nobody") {
  // Rank 4 stops when only rank 3 lacks its header. It would send its echoes only after receiving
  // rank 3's header.
  const test::Plans plans = [](int rank) {
    if (rank < kCulprit) return FaultPlan{};
    return FaultPlan{.kind = FaultPlan::Kind::kFreeze, .sends_before = rank == kCulprit ? 0 : 3};
  };
  const auto fates = try_out({.plan_of = plans});
  for (int rank = 0; rank < kCulprit; ++rank) {
    CAPTURE(rank);
    CHECK(fates[static_cast<std::size_t>(rank)].suspects == std::vector<int>{kCulprit});
  }
}

TEST_CASE("a straggler alone is waited for") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const test::Plans plans = only_culprit({.delay = milliseconds(3)});
  for (const Fate& fate : try_out({.algorithm = algorithm, .plan_of = plans})) {
    CAPTURE(fate.message);
    CHECK(fate.finished);
  }
}

TEST_CASE("calls after a failure fail with the same message") {
  const FaultPlan plan{.kind = FaultPlan::Kind::kDie, .sends_before = 6};
  check_named(try_out({.plan_of = only_culprit(plan), .reductions = 3}), Saw::kClosing);
}

TEST_CASE("without a store a rank names its host, and else nobody: whom it lost may be a victim") {
  const int host = GENERATE(-1, kCulprit);
  const auto kind = GENERATE(FaultPlan::Kind::kFreeze, FaultPlan::Kind::kDie);
  const test::Plans plans = [&](int rank) {
    FaultPlan plan{.store_fails = true, .store_host = host};
    if (rank == kCulprit) plan.kind = kind;
    return plan;
  };
  const auto fates = try_out({.plan_of = plans});
  const std::string begin =
      host < 0 ? "the store is out of reach: " : "rank 3, which hosts the store, is out of reach: ";
  for (int rank = 0; rank < kRanks; ++rank) {
    if (rank == kCulprit) continue;
    const Fate& fate = fates[static_cast<std::size_t>(rank)];
    CAPTURE(rank, fate.message);
    CHECK(fate.message.starts_with(begin));
    CHECK(fate.suspects == (host < 0 ? std::vector<int>{} : std::vector<int>{host}));
    CHECK(in_time(fate));
  }
}

/// Calls `stop` on rank 1 while the other ranks wait for it, and returns their error messages.
/// Unless `stop` destroys it, rank 1's communicator lives until the others have failed.
std::vector<std::string> stop_one(const std::function<void(std::unique_ptr<Communicator>&)>& stop) {
  auto ends = local_transports(3);
  std::vector<std::string> messages(3);
  std::latch heard(2);
  test::run(3, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    auto communicator = std::make_unique<Communicator>(std::move(ends[index]));
    Bytes x = test::random_vector(rank, 99, kF32);
    Exchange exchange = communicator->begin(Rule::parse("krum(f=0)"));
    exchange.add(x.data(), 99, kF32);
    if (rank == 1) {
      stop(communicator);
      return heard.wait();
    }
    Pending pending = exchange.finish();
    messages[index] = test::message_of<TransportError>([&] { pending.wait(); });
    heard.count_down();
  });
  return messages;
}

TEST_CASE("a rank that gives up tells the others why") {
  const auto messages = stop_one([](std::unique_ptr<Communicator>& communicator) {
    communicator->abort("the loss is NaN");
    communicator->abort("again");
  });
  CHECK(messages[0] == "rank 1 gave up: the loss is NaN (step 0, all_reduce krum(f=0))");
  CHECK(messages[2] == messages[0]);
}

TEST_CASE("a reason too long for the store still reaches the others") {
  const auto messages = stop_one([](std::unique_ptr<Communicator>& communicator) {
    communicator->abort("disk full " + std::string(5000, 'x'));
  });
  CHECK(messages[0].starts_with("rank 1 gave up: disk full xxx"));
  CHECK(messages[2] == messages[0]);
}

TEST_CASE("a rank that destroys its communicator in mid-exchange is named") {
  const auto messages =
      stop_one([](std::unique_ptr<Communicator>& communicator) { communicator.reset(); });
  CHECK(messages[0] ==
        "rank 1 gave up: its communicator was destroyed while an exchange was under way (step 0, "
        "all_reduce krum(f=0))");
  CHECK(messages[2] == messages[0]);
}

TEST_CASE("abort fails what is under way and what comes after, with its reason") {
  auto ends = local_transports(2);
  std::atomic<bool> sends{false};
  const auto signal = [&](test::Message&) {
    sends = true;
    sends.notify_all();
  };
  Communicator communicator(test::scripted(ends[0], {.before_send = signal}));
  std::vector<float> x(4);
  Pending pending = communicator.all_reduce(x.data(), 4, kF32, Rule::parse("mean"));
  sends.wait(false);
  communicator.abort("enough");
  communicator.abort("more than that");
  const std::string expected = "gave up: enough";
  CHECK(test::message_of<TransportError>([&] { pending.wait(); }) == expected);
  CHECK(test::message_of<TransportError>([&] { pending.wait(); }) == expected);
  CHECK(test::message_of<TransportError>([&] {
          communicator.all_reduce(x.data(), 4, kF32, Rule::parse("mean")).wait();
        }) == expected);
}

TEST_CASE("a rank that gave up stays for the others once; one that did not never does") {
  for (const bool gives_up : {false, true}) {
    int stays = 0;
    {
      Communicator communicator(
          test::scripted(local_transports(1)[0], {.after_stay_for_others = [&] { ++stays; }}));
      std::vector<float> x(4, 1.0f);
      communicator.all_reduce(x.data(), 4, kF32, Rule::parse("mean")).wait();
      if (gives_up) communicator.abort("enough");
    }
    CHECK(stays == (gives_up ? 1 : 0));
  }
}

TEST_CASE("a destructor finishes the calls that a late rank still needs") {
  auto ends = local_transports(3);
  std::latch have_called(2);
  std::vector<float> x{0, 1, 2};
  test::run(3, [&](int rank) {
    Communicator communicator(std::move(ends[rank]));
    if (rank == 0) {
      have_called.wait();
      pause_for(milliseconds(50));
    }
    communicator.all_reduce(&x[rank], 1, Rule::parse("mean"));
    if (rank != 0) have_called.count_down();
  });
  CHECK(x == std::vector<float>{1, 1, 1});
}

TEST_CASE("a destructor waits for nobody during an exception, or for a refusal") {
  const bool throws = GENERATE(true, false);
  auto ends = local_transports(2);
  Communicator late(ends[1]);
  float x = 1;
  const auto fail = [&] {
    Communicator communicator(ends[0]);
    if (!throws) return communicator.begin(Rule::parse("mean")).refuse("a mistake");
    communicator.all_reduce(&x, 1, Rule::parse("mean"));
    throw Error("the loss is NaN");
  };
  if (throws) {
    CHECK(test::message_of<Error>(fail) == "the loss is NaN");
  } else {
    fail();
  }
  const std::string message =
      test::message_of<TransportError>([&] { late.all_reduce(&x, 1, Rule::parse("mean")).wait(); });
  const std::string when =
      throws ? "while an exchange was under way" : "after it had refused a call: a mistake";
  CHECK(message.starts_with("rank 0 gave up: its communicator was destroyed " + when));
}

TEST_CASE("messages have the ranks of the job, and suspects those of the group") {
  auto ends = local_transports(2);
  const CommunicatorOptions options{.job_ranks = {7, 5}};
  Communicator first(ends[0], options);
  Communicator second(ends[1], options);
  std::vector<float> x(2);
  Pending mean = first.all_reduce(x.data(), 1, Rule::parse("mean"));
  Pending median = second.all_reduce(&x[1], 1, Rule::parse("median"));
  for (Pending* pending : {&mean, &median}) {
    CHECK(test::message_of<MismatchError>([&] { pending->wait(); }) ==
          "ranks disagree on rule: mean from rank 7; median from rank 5");
  }
  second.abort("enough");
  try {
    first.all_reduce(x.data(), 1, Rule::parse("mean")).wait();
    FAIL("the call has succeeded");
  } catch (const TransportError& error) {
    CHECK(std::string(error.what()).starts_with("rank 5 gave up: enough"));
    CHECK(error.suspects() == std::vector{1});
  }
  CHECK(test::message_of<InvalidArgument>([&] {
          const Communicator alone(local_transports(1)[0], options);
        }) == "job_ranks must have 1 entries, got 2");
}

TEST_CASE("an exchange may outlive its communicator") {
  auto ends = local_transports(1);
  std::vector<float> x(4, 1.0f);
  auto communicator = std::make_unique<Communicator>(ends[0]);
  Exchange exchange = communicator->begin(Rule::parse("mean"));
  communicator.reset();
  exchange.add(x.data(), 4, kF32);
  Pending pending = exchange.finish();
  CHECK(test::message_of<TransportError>([&] { pending.wait(); }) ==
        "the communicator was destroyed");
}

}  // namespace
}  // namespace byzccl::fault_test
