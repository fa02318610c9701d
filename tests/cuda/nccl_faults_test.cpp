// SPDX-License-Identifier: MIT
// The NCCL transport on the emulator, with ranks that never join, go silent, or abort.

#include <nccl.h>

#include <atomic>
#include <byzccl/nccl.hpp>
#include <cstring>
#include <memory>
#include <thread>
#include <vector>

#include "csrc/transport/nccl/channels.hpp"
#include "csrc/transport/nccl/staged_control.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_faults_test {
namespace {

using cuda_on_cpu::nccl_communicators;
using cuda_on_cpu::nccl_world;
using cuda_on_cpu::WorldScope;
using std::chrono::milliseconds;
using test::Bytes;
using test::expect;
using test::in;
using test::NcclRank;
using test::run_nccl;
using test::thrown_by;
using test::Way;

constexpr milliseconds kShort{400};

/// The suspects of the TransportError that fn throws, or {-2}.
std::vector<int> suspects_of(const std::function<void()>& fn) {
  const auto error = thrown_by<TransportError>(fn);
  return error ? error->suspects() : std::vector{-2};
}

TEST_CASE("a rank that never comes is named by all others") {
  auto ends = local_transports(3);
  test::run(2, [&](int rank) {
    const auto start = Clock::now();
    const auto suspects = suspects_of([&] { nccl_transport(ends[rank], kShort); });
    expect(suspects == std::vector<int>{2}, "another rank was named");
    expect(Clock::now() - start < kShort + milliseconds(5000), "too late");
  });
  CHECK(nccl_communicators() == 0);
}

TEST_CASE("a rank that is lost while NCCL connects is named by all others") {
  auto ends = local_transports(4);
  test::run(4, [&](int rank) {
    if (rank != 3) {
      const auto suspects = suspects_of([&] { nccl_transport(ends[rank], std::chrono::hours(1)); });
      return expect(suspects == std::vector<int>{3}, "another rank was named");
    }
    Bytes id(sizeof(UniqueId) + sizeof(nccl::ChannelLimits));  // It greets, and then disappears.
    for (int peer = 0; peer < 3; ++peer) {
      ends[3]->send(peer, id.data(), id.size());
      ends[3]->recv(peer, id.data(), id.size())->wait(in(20'000));
    }
    ends[3]->abort();
  });
  CHECK(nccl_communicators() == 0);
}

/// Takes part until the ranks share a store, and then disappears without a word.
void vanish_after_headers_connect(const UniqueId& id, int rank, int size) {
  const auto link = std::make_shared<nccl::Link>();
  link->timeout = std::chrono::minutes(1);
  link->streams = std::make_shared<cuda::StreamPair>();
  link->ending = std::make_shared<nccl::Ending>(link->streams, link->timeout);
  link->graph_staging = std::make_unique<nccl::GraphStaging>(link->streams);
  ncclUniqueId of_nccl;
  std::memcpy(&of_nccl, id.data(), id.size());
  link->comm = std::make_unique<nccl::Comm>(of_nccl, rank, size, 1, link->ending,
                                            nccl::Comm::Patience{in(60'000)});
  const auto control = nccl::staged_control(link, rank, size);
  control->store().put_first("the last write", "");
  control->abort();
}

TEST_CASE("ranks that know only the id name one that is lost once they share a store") {
  const UniqueId id = unique_id();
  const int lost = GENERATE(0, 2);
  test::run(4, [&](int rank) {
    if (rank == lost) return vanish_after_headers_connect(id, rank, 4);
    const auto suspects = suspects_of([&] { nccl_transport(id, rank, 4, std::chrono::hours(1)); });
    expect(suspects == std::vector{lost}, "another rank was named");
  });
  CHECK(test::communicators_end());
}

TEST_CASE("ranks that know only the id give up on one that never comes") {
  const UniqueId id = unique_id();
  test::run(2, [&](int rank) {
    const auto suspects = suspects_of([&] { nccl_transport(id, rank, 3, kShort); });
    expect(suspects.empty(), "nobody can know who it is");
  });
  CHECK(nccl_communicators() == 0);
}

TEST_CASE("a rank that cannot join tells the others at once") {
  auto ends = local_transports(2);
  const auto start = Clock::now();
  test::run(2, [&](int rank) {
    if (rank == 0) {  // uses a single-rank parent communicator
      ncclUniqueId id;
      ncclGetUniqueId(&id);
      ncclComm_t alone = nullptr;
      ncclCommInitRankConfig(&alone, 1, id, 0, nullptr);
      const auto call = [&] { nccl_transport(alone, ends[0], milliseconds(60'000)); };
      expect(test::message_of<InvalidArgument>(call) ==
                 "rank 0 of 2 is rank 0 of 1 in the communicator",
             "another message");
      ncclCommDestroy(alone);
    } else {
      const auto suspects = suspects_of([&] { nccl_transport(ends[1], milliseconds(60'000)); });
      expect(suspects == std::vector<int>{0}, "another rank was named");
    }
  });
  CHECK(Clock::now() - start < milliseconds(20'000));
  CHECK(nccl_communicators() == 0);
}

TEST_CASE("ranks that know only the id also learn at once of one that cannot join") {
  const UniqueId id = unique_id();
  const int bad = GENERATE(0, 2);
  test::run(3, [&](int rank) {
    const auto join = [&] {
      nccl_transport(id, rank, 3, std::chrono::hours(1), {.max_channels = rank == bad ? 65 : 0});
    };
    const std::string said = test::message_of<Error>(join);
    expect(said.find("max_channels must be from 1 to 64, got 65") != std::string::npos, said);
    expect(rank == bad || said.starts_with(concat("rank ", bad, " gave up")), said);
  });
  CHECK(test::communicators_end());
}

TEST_CASE("wrong arguments") {
  CHECK_THROWS_AS(nccl_transport(nullptr), InvalidArgument);
  CHECK_THROWS_AS(nccl_transport(static_cast<ncclComm*>(nullptr), local_transports(1)[0]),
                  InvalidArgument);
  CHECK_THROWS_AS(nccl_transport(unique_id(), 2, 2), InvalidArgument);
  CHECK_THROWS_AS(nccl_transport(UniqueId{}, 0, 1), NcclError);
}

/// A ring makes no point-to-point connections in advance.
const CommunicatorOptions kRing{.algorithm = Algorithm::kRing};

TEST_CASE("the first message to a silent rank ends at the timeout and names it") {
  // The timeout must be long enough for the ranks to join.
  constexpr milliseconds kTimeout{test::kInstrumented ? 4000 : 1000};
  std::atomic<bool> done{false};
  run_nccl(
      4,
      [&](NcclRank& rank) {
        std::byte value{1};
        if (rank.transport->rank() != 0) {
          while (!done) std::this_thread::sleep_for(milliseconds(5));
          return rank.transport->abort();
        }
        const auto start = Clock::now();
        const auto error = thrown_by<PeerError>([&] { rank.transport->send(2, &value, 1); });
        expect(error && error->peer() == 2 && error->timed_out(), "another error");
        expect(Clock::now() - start >= kTimeout, "too early");
        rank.transport->abort();
        done = true;
      },
      Way::kControl, kTimeout, kRing);
}

TEST_CASE("abort from another thread releases the streams and who waits for them") {
  const Way way = GENERATE(Way::kControl, Way::kId);
  run_nccl(
      2,
      [&](NcclRank& rank) {
        rank.connect();
        const int peer = 1 - rank.transport->rank();
        Bytes got(100);
        const auto work = rank.transport->recv(peer, got.data(), got.size());
        work->wait(in(0));
        const auto behind = rank.device->record_event();
        expect(!behind->reached(), "a message that nobody sent");
        std::thread other([&] {
          std::this_thread::sleep_for(milliseconds(30));  // by then another rank is usually waiting
          rank.transport->abort();
          rank.transport->abort();
        });
        behind->wait();
        other.join();
        for (const auto& call : std::vector<std::function<void()>>{
                 [&] { work->wait(in(0)); },
                 [&] { rank.transport->poll(); },
                 [&] { rank.transport->send(peer, got.data(), 1); },
             }) {
          const auto error = thrown_by<PeerError>(call);
          expect(error && error->peer() == PeerError::kAny && !error->timed_out(), "another error");
        }
      },
      way);
}

TEST_CASE("abort ends a group that waits for its peer to connect") {
  std::atomic<bool> done{false};
  const auto run = [&](NcclRank& rank) {
    if (rank.transport->rank() != 0) {
      while (!done) std::this_thread::sleep_for(milliseconds(5));
      return rank.transport->abort();
    }
    std::thread other([&] {
      std::this_thread::sleep_for(milliseconds(30));
      rank.transport->abort();
    });
    std::byte value{1};
    const auto error = thrown_by<PeerError>([&] { rank.transport->send(2, &value, 1); });
    other.join();
    done = true;
    expect(error && !error->timed_out(), "another error");
  };
  run_nccl(4, run, Way::kControl, milliseconds(60'000), kRing);
}

TEST_CASE("what NCCL says of a peer that gave up is a PeerError") {
  const WorldScope scope;
  nccl_world().tells_peers = true;
  std::atomic<bool> waits{false};
  std::atomic<bool> gone{false};
  run_nccl(2, [&](NcclRank& rank) {
    rank.connect();
    if (rank.transport->rank() == 0) {
      while (!waits) std::this_thread::sleep_for(milliseconds(5));
      rank.transport->abort();
      gone = true;
      return;
    }
    std::byte value{1};
    const auto work = rank.transport->recv(0, &value, 1);
    waits = true;
    while (!gone) std::this_thread::sleep_for(milliseconds(5));
    const auto error = thrown_by<PeerError>([&] { rank.transport->poll(); });
    expect(error && error->peer() == PeerError::kAny && !error->timed_out(), "another error");
    expect(std::strstr(error->what(), "remote process exited") != nullptr, error->what());
    expect(thrown_by<PeerError>([&] { work->wait(in(0)); }).has_value(), "waited for the dead");
    expect(thrown_by<PeerError>([&] { rank.transport->send(0, &value, 1); }).has_value(),
           "sent to the dead");
    rank.transport->abort();
  });
}

TEST_CASE("a group that fails to launch is an error, not a hang") {
  const WorldScope scope;
  nccl_world().fails_at_launch = 7;  // Each rank launches two groups as it joins.
  std::atomic<int> errors{0};
  run_nccl(2, [&](NcclRank& rank) {
    rank.connect();  // two groups
    std::byte value{1};
    const int peer = 1 - rank.transport->rank();
    const auto error = thrown_by<PeerError>([&] {
      if (rank.transport->rank() == 0) rank.transport->send(peer, &value, 1);
      if (rank.transport->rank() == 1) rank.transport->recv(peer, &value, 1);
    });
    if (error) ++errors;
    rank.transport->abort();
  });
  CHECK(errors == 1);
}

TEST_CASE("headers over NCCL itself: host memory, deadlines and a store") {
  run_nccl(
      3,
      [&](NcclRank& rank) {
        Transport& control = rank.transport->control();
        const int self = control.rank();
        for (int round = 0; round < 5; ++round) {
          std::vector<Bytes> got(3, Bytes(2000));
          Bytes out(2000, std::byte(10 * round + self));
          std::vector<std::unique_ptr<Work>> works;
          control.start_batch();
          for (int peer = 0; peer < 3; ++peer) {
            if (peer == self) continue;
            works.push_back(control.recv(peer, got[peer].data(), got[peer].size()));
            works.push_back(control.send(peer, out.data(), out.size()));
          }
          control.end_batch();
          out.assign(out.size(), std::byte{0});  // the transport sends a copy
          for (const auto& work : works) work->wait(in(10'000));
          for (int peer = 0; peer < 3; ++peer) {
            expect(peer == self || got[peer] == Bytes(2000, std::byte(10 * round + peer)),
                   "another header");
          }
        }
        expect(rank.transport->store().host() == 0, "there is no store");
        control.recv((self + 1) % 3, nullptr, 0)->wait(in(0));
        if (self == 2) return;
        std::byte value{0};
        const auto work = control.recv(1 - self, &value, 1);  // connected, and silent
        const auto error = thrown_by<PeerError>([&] { work->wait(in(50)); });
        expect(error && error->timed_out() && error->peer() == 1 - self, "another error");
        rank.transport->abort();
        expect(thrown_by<PeerError>([&] { work->wait(in(50)); }).has_value(), "aborted");
      },
      Way::kId);
}

}  // namespace
}  // namespace byzccl::nccl_faults_test
