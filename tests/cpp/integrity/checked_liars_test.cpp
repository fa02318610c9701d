// SPDX-License-Identifier: MIT
// Tests integrity="checked": a rank that sends different bytes to different peers is blamed, even
// if its checksums match.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/checks.hpp"
#include "csrc/collective/header.hpp"
#include "csrc/integrity/digest.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/faulty_transport.hpp"
#include "support/fitting_lies.hpp"
#include "support/passing_transport.hpp"

namespace byzccl::checked_liars_test {
namespace {

using test::Bytes;
using test::checked::Fate;
using test::checked::kRanks;
using test::checked::only_rank;
using test::checked::Outcome;
using test::checked::reduce_over;

/// In a ring, sends rank 3 the checksum of a different vector, and that vector when asked to
/// resend.
class TwoFaced final : public test::PassingTransport {
 public:
  TwoFaced(std::shared_ptr<Transport> inner, Bytes&) : PassingTransport(std::move(inner)) {}

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    const auto* const begin = static_cast<const std::byte*>(data);
    Bytes message(begin, begin + bytes);
    // Rank 3 is not a neighbour, so this rank's vector goes there directly only when it is resent.
    if (peer == 3 && tag.content == Content::kOwn && !lied_) {
      message[2] ^= std::byte{1};
      lied_ = true;
    }
    return PassingTransport::send(peer, message.data(), bytes, Channel::kPayload);
  }

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    if (channel == Channel::kHeaders) nonce_ = test::nonce_of(data);
    collective::SeededDigest told;
    if (peer != 3 || channel != Channel::kDigests || bytes != sizeof told) {
      return PassingTransport::send(peer, data, bytes, channel);
    }
    std::memcpy(static_cast<void*>(&told), data, bytes);
    Bytes x = test::checked::vector_of(rank());
    x[2] ^= std::byte{1};
    const std::uint64_t number = nonce_ + static_cast<std::uint64_t>(rank());
    told.digest = integrity::Digester(told.seed)(number, x.data(), x.size());
    return PassingTransport::send(peer, &told, bytes, channel);
  }

 private:
  std::uint64_t nonce_ = 0;
  bool lied_ = false;
};

}  // namespace

TEST_CASE("in a ring a rank that gives one rank another vector is named with that rank") {
  const Outcome outcome = reduce_over(only_rank<TwoFaced>(1), Algorithm::kRing, "mda(f=1)");
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.starts_with("what rank 1 tells all others is not the same on all ranks"));
    CHECK(fate.suspects == std::vector<int>{1, 3});
  }
}

TEST_CASE("a rank that tells one rank another nonce is named with that rank") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const auto tell = [](int peer, Channel channel, std::span<std::byte> message) {
    if (channel != Channel::kHeaders || peer != 3) return;
    message[offsetof(collective::Header, nonce)] ^= std::byte{1};
  };
  const auto liar = [=](int rank, std::shared_ptr<Transport> end,
                        Bytes&) -> std::shared_ptr<Transport> {
    if (rank != 1) return end;
    return std::make_shared<test::FaultyTransport>(std::move(end),
                                                   test::FaultPlan{.rewrite = tell});
  };
  for (const Fate& fate : reduce_over(liar, algorithm, "mean").fates) {
    CAPTURE(to_text(algorithm), fate.message);
    CHECK(fate.suspects == std::vector<int>{1, 3});
  }
}

TEST_CASE("a rank that tells one rank another sum is named with that rank") {
  const auto tell = [](int peer, Content content, Bytes& message) {
    if (content == Content::kSums && peer == 0) message.front() ^= std::byte{1};
  };
  const Outcome outcome =
      reduce_over(only_rank<test::FittingLies>(2, tell), Algorithm::kSharded, "mda(f=1)");
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.starts_with("what rank 2 tells all others is not the same on all ranks"));
    CHECK(fate.suspects == std::vector<int>{0, 2});
  }
}

TEST_CASE("ranks that received different digests repair nothing, and wait for nobody") {
  constexpr int kLiar = 2;
  const auto lie = [](int peer, Content content, Bytes& message) {
    if (content == Content::kCombined && peer == 0) message[2] ^= std::byte{1};
    // Tell rank 1 that the malicious rank needs shard 1 again, which rank 1 would have to send.
    constexpr std::size_t kDigest = sizeof(integrity::Digest);
    if (content == Content::kHeld && peer == 1 && message.size() == 2 * kRanks * kDigest) {
      message[(kRanks + 1) * kDigest] ^= std::byte{1};
    }
  };
  const Outcome outcome =
      reduce_over(only_rank<test::FittingLies>(kLiar, lie), Algorithm::kSharded, "mean");
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.find(" is not the same on all ranks") != std::string::npos);
    CHECK(fate.message.find("did not answer") == std::string::npos);
    CHECK(std::count(fate.suspects.begin(), fate.suspects.end(), kLiar) == 1);
  }
}

}  // namespace byzccl::checked_liars_test
