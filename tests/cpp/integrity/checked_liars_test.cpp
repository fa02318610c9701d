// SPDX-License-Identifier: MIT
// Tests integrity="checked": a rank that sends different bytes to different peers is blamed, even
// if its checksums match.

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/checks/checks.hpp"
#include "csrc/integrity/digest.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_digests.hpp"

namespace byzccl::checked_liars_test {
namespace {

using test::Bytes;
using test::fitting_lies;
using test::Message;
using test::Script;
using namespace test::checked;

/// In a ring, sends rank 3 the checksum of a different first segment, and that segment when asked
/// to resend.
Script two_faced() {
  return {.before_send = [nonce = std::uint64_t{0}, has_lied = false,
                          segment = Bytes()](Message& m) mutable {
    if (m.channel == Channel::kHeaders) nonce = test::nonce_of(m.source.data());
    if (m.holds(Content::kOwn) && m.goes_to_next_rank() && !has_lied) {
      segment.insert(segment.end(), m.source.begin(), m.source.end());
    }
    if (m.peer != 3) return;
    // Rank 3 is not a neighbour, so this rank's vector goes there directly only when it is resent.
    if (m.holds(Content::kOwn) && !std::exchange(has_lied, true)) m.flip(2);
    if (m.channel != Channel::kDigests || m.size() != sizeof(collective::SeededDigest)) return;
    auto told = m.read<collective::SeededDigest>();
    const integrity::Digester digest(told.seed);
    const std::uint64_t number = nonce + static_cast<std::uint64_t>(m.from);
    if (told.digest != digest(number, segment.data(), segment.size())) return;
    Bytes other = segment;
    other[2] ^= std::byte{1};
    told.digest = digest(number, other.data(), other.size());
    m.write(told);
  }};
}

}  // namespace

TEST_CASE("in a ring a rank that gives one rank another vector is named with that rank") {
  check_failure(reduce_over(only_rank(1, two_faced()), Algorithm::kRing, "mda(f=1)"), {1, 3},
                "what rank 1 tells all others is not the same on all ranks");
}

TEST_CASE("a rank that tells one rank another nonce is named with that rank") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  CAPTURE(to_text(algorithm));
  const auto tell = [](Message& m) {
    if (m.channel == Channel::kHeaders && m.peer == 3) m.flip(offsetof(collective::Header, nonce));
  };
  check_failure(reduce_over(only_rank(1, {.before_send = tell}), algorithm, "mean"), {1, 3});
}

TEST_CASE("a rank that tells each rank another header is named alone") {
  const auto tell = [](Message& m) {
    if (m.channel != Channel::kHeaders) return;
    auto header = m.read<collective::Header>();
    header.count += m.peer;
    m.write(header);
  };
  const Outcome outcome =
      reduce_over(only_rank(1, {.before_send = tell}), Algorithm::kSharded, "mda(f=1)");
  for (const std::size_t rank : {0, 2, 3}) CHECK(outcome.fates[rank].suspects == std::vector{1});
}

TEST_CASE("a rank that tells one rank another sum is named with that rank") {
  const auto tell = [](Message& m) {
    if (m.holds(Content::kSums) && m.peer == 0) m.flip(0);
  };
  check_failure(reduce_over(only_rank(2, fitting_lies(tell)), Algorithm::kSharded, "mda(f=1)"),
                {0, 2}, "what rank 2 tells all others is not the same on all ranks");
}

TEST_CASE("ranks that received different digests repair nothing, and wait for nobody") {
  constexpr int kLiar = 2;
  const auto lie = [](Message& m) {
    if (m.holds(Content::kCombined) && m.peer == 0) m.flip(2);
    // Tell rank 1 that the malicious rank needs shard 1 again, which rank 1 would have to send.
    constexpr std::size_t kDigest = sizeof(integrity::Digest);
    if (m.holds(Content::kHeld) && m.peer == 1 && m.size() == kRowBytes) {
      m.flip((kRanks + 1) * kDigest);
    }
  };
  const Outcome outcome =
      reduce_over(only_rank(kLiar, fitting_lies(lie)), Algorithm::kSharded, "mean");
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.find(" is not the same on all ranks") != std::string::npos);
    CHECK(fate.message.find("did not answer") == std::string::npos);
    CHECK(std::count(fate.suspects.begin(), fate.suspects.end(), kLiar) == 1);
  }
}

}  // namespace byzccl::checked_liars_test
