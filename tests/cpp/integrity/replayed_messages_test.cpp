// SPDX-License-Identifier: MIT
// Tests integrity="checked": a replayed message is detected like a corrupted one, even if its
// original checksum is replayed too.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::replayed_messages_test {
namespace {

using test::Bytes;

constexpr int kRanks = 3;
constexpr std::int64_t kColumns = kRanks * 1024;
constexpr DType kF32 = DType::kFloat32;

/// The messages from rank 0 to rank 1 on one channel.
class Line {
 public:
  /// Replaces message number `later` with message number `earlier`.
  void pass(std::span<std::byte> message, int earlier, int later) {
    if (sent_ == earlier) kept_.assign(message.begin(), message.end());
    if (sent_++ != later) return;
    test::expect(message.size() == kept_.size(), "another kind of message");
    std::copy(kept_.begin(), kept_.end(), message.begin());
  }

 private:
  int sent_ = 0;
  Bytes kept_;
};

/// The numbers {earlier, later} of the messages that carry a vector's columns, and their checksums.
struct Replay {
  int payload[2];
  int digests[2];
};

/// Reduces two vectors, in two calls or as two buckets of one call, and returns all ranks' results.
std::vector<Bytes> reduce_twice(bool in_one_step, const Replay& replay,
                                std::vector<std::string>& warnings) {
  const test::Simulation simulation(1);
  auto ends = local_transports(kRanks);
  Line payload;
  Line digests;
  const auto alter = [&](test::Message& m) {
    if (m.peer != 1) return;
    if (m.channel == Channel::kPayload)
      payload.pass(m.alter(), replay.payload[0], replay.payload[1]);
    if (m.channel == Channel::kDigests)
      digests.pass(m.alter(), replay.digests[0], replay.digests[1]);
  };
  ends[0] = test::scripted(ends[0], {.before_send = alter});
  std::vector<Bytes> results(2 * kRanks);
  test::run(kRanks, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    Communicator communicator(ends[index],
                              {.integrity = Integrity::kChecked,
                               .warn = [&](const std::string& text) { warnings.push_back(text); }});
    Bytes& first = results[index] = test::random_vector(rank, kColumns, kF32, 1);
    Bytes& second = results[kRanks + index] = test::random_vector(rank, kColumns, kF32, 2);
    const Rule rule = Rule::parse("mean");
    if (in_one_step) {
      Exchange exchange = communicator.begin(rule);
      exchange.add(first.data(), kColumns, kF32);
      exchange.add(second.data(), kColumns, kF32);
      exchange.finish().wait();
    } else {
      communicator.all_reduce(first.data(), kColumns, kF32, rule).wait();
      communicator.all_reduce(second.data(), kColumns, kF32, rule).wait();
    }
  });
  return results;
}

}  // namespace

TEST_CASE("a message that comes in place of a later one comes again as it should be") {
  const bool in_one_step = GENERATE(false, true);
  CAPTURE(in_one_step);
  std::vector<std::string> warnings;
  const std::vector<Bytes> right = reduce_twice(in_one_step, {{-1, -1}, {-1, -1}}, warnings);
  CHECK(warnings.empty());
  // Each bucket sends its columns and its result as payload, and a checksum and a receipt. A
  // separate call adds a commitment, the table of result checksums, and a receipt.
  const Replay replay{{0, in_one_step ? 2 : 3}, {0, in_one_step ? 2 : 4}};
  CHECK(reduce_twice(in_one_step, replay, warnings) == right);
  CHECK(warnings == std::vector<std::string>{"[message-resent] the link from rank 0 to rank 1 has "
                                             "altered a message; rank 0 sends it again"});
}

}  // namespace byzccl::replayed_messages_test
