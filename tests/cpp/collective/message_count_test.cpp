// SPDX-License-Identifier: MIT
// Counts the messages of a reduction. For short vectors, their number matters more than their size.

#include <atomic>
#include <byzccl/byzccl.hpp>
#include <fstream>
#include <functional>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/checkout.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::message_count_test {
namespace {

using test::Bytes;
using test::expect;

constexpr int kRanks = 4;
constexpr std::int64_t kColumns = 8;  // one tile: rank 0 owns all of it

struct Messages {
  std::atomic<int> sent{0};  ///< payload messages only
  std::atomic<int> asked{0};
  std::atomic<int> all{0};  ///< sent on every channel
  std::atomic<std::int64_t> bytes{0};
};

/// Returns the transports of n ranks that count in `messages`.
test::Transports counting_group(int n, Messages& messages) {
  const auto send = [&](test::Message& m) {
    if (m.channel == Channel::kPayload) ++messages.sent;
    if (m.size() > 0) ++messages.all;  // An empty message never leaves the transport.
    messages.bytes += std::ssize(m.source);
  };
  const auto recv = [&](int, void*, Channel channel) {
    if (channel == Channel::kPayload) ++messages.asked;
  };
  return test::scripted_group(n, [&](int) { return test::Script{send, recv}; });
}

/// Runs `reduce` on every rank, and returns the total number of payload messages.
int count_payload(const CommunicatorOptions& options,
                  const std::function<void(Communicator&)>& reduce) {
  Messages messages;
  test::run(counting_group(kRanks, messages), options, reduce);
  CHECK(messages.sent == messages.asked);
  return messages.sent;
}

/// The total number of payload messages of all ranks in an exchange of `adds` buckets.
int payload_messages(const std::string& rule, int adds, std::int64_t d = kColumns,
                     const CommunicatorOptions& options = {}) {
  return count_payload(options, [&](Communicator& communicator) {
    std::vector<Bytes> x;
    for (int i = 0; i < adds; ++i) {
      x.push_back(test::random_vector(communicator.rank(), d, DType::kFloat32, i));
    }
    Exchange exchange = communicator.begin(Rule::parse(rule));
    for (Bytes& one : x) exchange.add(one.data(), d, DType::kFloat32);
    const Report report = exchange.finish().report();
    expect(report.nan_columns == 0, "NaN columns where there are none");
  });
}

}  // namespace

TEST_CASE("a rank that owns no column sends neither sums nor counts") {
  constexpr int kPeers = kRanks - 1;
  CHECK(payload_messages("mean", 1) == 2 * kPeers);                   // vectors, results
  CHECK(payload_messages("median", 1) == 3 * kPeers);                 // and the owner's count
  CHECK(payload_messages("krum(f=0)", 1) == 3 * kPeers);              // and the owner's sums
  CHECK(payload_messages("clip(tau=9)+mean", 1) == 3 * kPeers);       // and the owner's norms
  CHECK(payload_messages("median", 1, 4096) == 3 * kRanks * kPeers);  // every rank owns a tile
}

TEST_CASE("a vector that fills its messages travels in no more of them") {
  constexpr int kPeers = kRanks - 1;
  for (const std::size_t chunk : {std::size_t{32}, std::size_t{16}, std::size_t{12}}) {
    const int cuts = static_cast<int>((4 * kColumns + chunk - 1) / chunk);
    const CommunicatorOptions sharded{.chunk_bytes = chunk};
    const CommunicatorOptions ring{.algorithm = Algorithm::kRing, .chunk_bytes = chunk};
    CAPTURE(chunk);
    CHECK(payload_messages("mean", 1, kColumns, sharded) == 2 * kPeers * cuts);
    CHECK(payload_messages("mean", 1, kColumns, ring) == kRanks * kPeers * cuts);
  }
}

TEST_CASE("in a ring only the root of a reduce tells its count of NaN columns") {
  constexpr int kPeers = kRanks - 1;
  const int sent = count_payload({.algorithm = Algorithm::kRing}, [](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), kColumns, DType::kFloat32);
    communicator.reduce(x.data(), kColumns, DType::kFloat32, Rule::parse("median"), 1).wait();
  });
  CHECK(sent == kRanks * kPeers + kPeers);
}

TEST_CASE("a ring passes on 4 MiB at once, and no shard more") {
  constexpr std::int64_t kFilled = std::int64_t{1} << 20;  // columns of float32
  const CommunicatorOptions ring{.algorithm = Algorithm::kRing,
                                 .chunk_bytes = std::size_t{1} << 30};
  const int round = kRanks * (kRanks - 1);
  CHECK(payload_messages("mean", 1, kRanks * kFilled, ring) == kRanks * round);
  CHECK(payload_messages("mean", 1, kRanks * kFilled / 2, ring) == kRanks / 2 * round);
}

TEST_CASE("the sums of many adds are one message to each peer") {
  constexpr int kAdds = 50;
  CHECK(payload_messages("krum(f=0)", kAdds) == (2 * kAdds + 1) * (kRanks - 1));
}

TEST_CASE("the model of large clusters counts as the collectives do") {
  std::ifstream file(test::checkout() / "tests" / "counted_traffic.json");
  for (const auto& one : nlohmann::json::parse(file)) {
    CAPTURE(one.dump());
    const int n = one["n"];
    const std::int64_t d = one["d"];
    const CommunicatorOptions options{
        .algorithm = parse_algorithm(one["algorithm"].get<std::string>()),
        .ranks_per_voter = one.value("ranks_per_voter", 1),
        .tests_results = false};  // The model adds the test by itself.
    const Rule rule = Rule::parse(one["rule"].get<std::string>());
    Messages messages;
    test::run(counting_group(n, messages), options, [&](Communicator& communicator) {
      Bytes x = test::random_vector(communicator.rank(), d, DType::kFloat32);
      communicator.all_reduce(x.data(), d, DType::kFloat32, rule).wait();
    });
    CHECK(messages.all == n * one["messages"].get<int>());
    CHECK(messages.bytes == n * one["bytes"].get<std::int64_t>());
  }
}

}  // namespace byzccl::message_count_test
