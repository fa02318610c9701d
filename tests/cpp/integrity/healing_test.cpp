// SPDX-License-Identifier: MIT
// Tests integrity="checked": a rank whose result differs from the majority's is repaired.

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/integrity/sha256.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/faulty_transport.hpp"
#include "support/fitting_lies.hpp"

namespace byzccl::healing_test {
namespace {

using test::Bytes;
using test::FittingLies;
using test::checked::Fate;
using test::checked::kRanks;
using test::checked::only_rank;
using test::checked::Outcome;
using test::checked::reduce_over;
using test::checked::Wrap;

constexpr int kLiar = 2;

Bytes expected(const std::string& rule) {
  std::vector<Bytes> x;
  for (int rank = 0; rank < kRanks; ++rank) x.push_back(test::checked::vector_of(rank));
  return test::expected_of(x, test::checked::kColumns, DType::kFloat32, Rule::parse(rule)).out;
}

void check_healed(const Outcome& outcome, const std::string& rule, const Healed& healed) {
  const Bytes right = expected(rule);
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.x == right);
    CHECK(fate.healed == std::vector<Healed>{healed});
  }
}

/// Sends a wrong result to the first `victims` ranks `times` times, and then the right one.
Wrap lying_owner(int victims, int times) {
  return only_rank<FittingLies>(
      kLiar, [=, began = false, lies = 0](int peer, Content content, Bytes& message) mutable {
        const bool sends = content == Content::kCombined;
        if (sends && !began) ++lies;
        began = sends;
        if (sends && peer < victims && lies <= times) message[2] ^= std::byte{1};
      });
}

/// Flips a bit of the rank's result just before it is compared.
class BadMemory final : public test::PassingTransport {
 public:
  BadMemory(std::shared_ptr<Transport> inner, Bytes& x, int times)
      : PassingTransport(std::move(inner)), x_(x), times_(times) {}

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    const bool commits = channel == Channel::kDigests && bytes == sizeof(integrity::Sha256);
    if (commits && peer == (rank() + 1) % size() && times_-- > 0) x_[3] ^= std::byte{1};
    return PassingTransport::send(peer, data, bytes, channel);
  }

 private:
  Bytes& x_;
  int times_;
};

/// Claims in every receipt that it sees no difference between the results.
class Denier final : public test::PassingTransport {
 public:
  explicit Denier(std::shared_ptr<Transport> inner)
      : PassingTransport(std::move(inner)), headers_(static_cast<std::size_t>(size())) {}

  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    if (channel == Channel::kHeaders) headers_[static_cast<std::size_t>(peer)] = data;
    return PassingTransport::recv(peer, data, bytes, channel);
  }

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    integrity::Digest receipt;
    if (channel != Channel::kDigests || bytes != sizeof receipt) {
      return PassingTransport::send(peer, data, bytes, channel);
    }
    std::memcpy(receipt.lanes, data, sizeof receipt);
    const integrity::Digester digest(0);
    const std::uint64_t nonce = test::nonce_of(headers_[static_cast<std::size_t>(peer)]);
    const auto says = [&](std::uint64_t delivery, std::uint64_t word) {
      const std::uint64_t words[] = {1, word};  // 1: the first attempt
      const std::uint64_t number = nonce + delivery * static_cast<std::uint64_t>(size());
      return digest(number + static_cast<std::uint64_t>(peer), words, sizeof words);
    };
    for (std::uint64_t delivery = 0; delivery < 20; ++delivery) {
      if (receipt == says(delivery, 2)) receipt = says(delivery, 1);
    }
    return PassingTransport::send(peer, &receipt, sizeof receipt, channel);
  }

 private:
  std::vector<const void*> headers_;  // the header of each peer
};

}  // namespace

TEST_CASE("a rank that got another shard than most gets the right one") {
  const std::string rule = GENERATE("mean", "median", "mda(f=1)");
  // If the owner sends the wrong shard twice, another rank resends it.
  const int times = GENERATE(1, 2);
  CAPTURE(rule, times);
  const Outcome outcome = reduce_over(lying_owner(1, times), Algorithm::kSharded, rule);
  check_healed(outcome, rule, {kLiar, {0}});
  CHECK(outcome.warnings.contains(
      "shard 2, which rank 2 combines, was not the same on rank 0 as on others; rank 2 sends it "
      "again"));
  const std::string other = "on others; rank 1 sends it again";
  bool asked_another = false;
  for (const std::string& text : outcome.warnings) asked_another |= text.ends_with(other);
  CHECK(asked_another == (times > 1));
}

TEST_CASE("a rank asks up to three others for a shard") {
  const Wrap owner = lying_owner(1, 2);
  const Wrap helper = only_rank<FittingLies>(
      1, [compares = false](int peer, Content content, Bytes& message) mutable {
        compares = compares || content == Content::kHeld;
        if (content == Content::kCombined && compares && peer == 0) message[2] ^= std::byte{1};
      });
  const Wrap both = [=](int rank, std::shared_ptr<Transport> end, Bytes& x) {
    return rank == 1 ? helper(rank, std::move(end), x) : owner(rank, std::move(end), x);
  };
  const Outcome outcome = reduce_over(both, Algorithm::kSharded, "mean");
  check_healed(outcome, "mean", {kLiar, {0}});
  CHECK(outcome.warnings.size() == 3);
}

TEST_CASE("several shards are healed at once, each on the ranks that need it") {
  const Wrap both = [](int rank, std::shared_ptr<Transport> end,
                       Bytes& x) -> std::shared_ptr<Transport> {
    if (rank == 0 || rank == 3) return end;
    const int victim = rank - 1;
    const auto lie = [=, compares = false](int peer, Content content, Bytes& message) mutable {
      compares = compares || content == Content::kHeld;
      if (content == Content::kCombined && !compares && peer == victim) message[2] ^= std::byte{1};
    };
    return std::make_shared<FittingLies>(std::move(end), x, lie);
  };
  const auto seed = GENERATE(range<std::uint64_t>(1, 9));  // a rank may send before it is repaired
  const Outcome outcome =
      reduce_over(both, Algorithm::kSharded, "median", Integrity::kChecked, seed);
  for (const Fate& fate : outcome.fates) {
    CHECK(fate.x == expected("median"));
    CHECK(fate.healed == std::vector<Healed>{{1, {0}}, {2, {1}}});
  }
}

TEST_CASE("if half of the ranks got another shard, all fail and name its owner") {
  const Outcome outcome = reduce_over(lying_owner(2, 100), Algorithm::kSharded, "mean");
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.starts_with(
        "shard 2, which rank 2 combines, is not the same on all ranks: digest "));
    CHECK(fate.suspects == std::vector<int>{kLiar, 3});
  }
}

TEST_CASE("an owner that contradicts all others is named alone") {
  const Outcome outcome = reduce_over(only_rank<BadMemory>(0, 100), Algorithm::kSharded, "mean");
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.suspects == std::vector<int>{0});
  }
}

TEST_CASE("in a ring a rank with another result than most gets theirs") {
  const Outcome outcome = reduce_over(only_rank<BadMemory>(kLiar, 1), Algorithm::kRing, "mda(f=1)");
  check_healed(outcome, "mda(f=1)", {-1, {kLiar}});
}

TEST_CASE("in a ring a rank whose result changes again and again is named alone") {
  const Outcome outcome = reduce_over(only_rank<BadMemory>(kLiar, 100), Algorithm::kRing, "median");
  for (int rank = 0; rank < kRanks; ++rank) {
    const Fate& fate = outcome.fates[static_cast<std::size_t>(rank)];
    CAPTURE(fate.message);
    const std::string accusation = rank == kLiar ? "" : "rank 2 broke the protocol: ";
    CHECK(fate.message.starts_with(accusation + "the result is not the same on all ranks: digest"));
    CHECK(fate.message.find("rank 2 is alone with it") != std::string::npos);
    CHECK(fate.suspects == std::vector<int>{kLiar});
  }
}

TEST_CASE("in a ring three ranks at most repair another one, and are named with it if in vain") {
  const Wrap two = [](int rank, std::shared_ptr<Transport> end,
                      Bytes& x) -> std::shared_ptr<Transport> {
    if (rank != kLiar && rank != 6) return end;
    return std::make_shared<BadMemory>(std::move(end), x, rank == kLiar ? 100 : 1);
  };
  const Outcome outcome =
      reduce_over(two, Algorithm::kRing, "median", Integrity::kChecked, 1, {.vectors = 7});
  for (const Fate& fate : outcome.fates) CHECK(fate.suspects == std::vector<int>{2, 3, 4, 5});
}

TEST_CASE("in a ring a rank that denies that results differ is named with those who have others") {
  // The effect is as if rank 1 had forwarded a different vector with a matching checksum.
  const int last = GENERATE(2, 3);
  const Wrap wrap = [=](int rank, std::shared_ptr<Transport> end,
                        Bytes& x) -> std::shared_ptr<Transport> {
    if (rank == 1) return std::make_shared<Denier>(std::move(end));
    if (rank < 1 || rank > last) return end;
    return std::make_shared<BadMemory>(std::move(end), x, 1);
  };
  const Outcome outcome =
      reduce_over(wrap, Algorithm::kRing, "mean", Integrity::kChecked, 1, {.vectors = 7});
  std::vector<int> suspects{1, 2, 3};
  suspects.resize(static_cast<std::size_t>(last));
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.find("but rank 1 may have kept it from the right one") != std::string::npos);
    CHECK(fate.suspects == suspects);
  }
}

TEST_CASE("in a ring nobody is named alone if few others sent it wrong results again") {
  const auto lie = [](int, Content content, Bytes& message) {
    if (content == Content::kCombined) message[2] ^= std::byte{1};
  };
  const Wrap four = [&](int rank, std::shared_ptr<Transport> end,
                        Bytes& x) -> std::shared_ptr<Transport> {
    if (rank > 3) return end;
    if (rank > 0) return std::make_shared<FittingLies>(std::move(end), x, lie);
    return std::make_shared<BadMemory>(std::move(end), x, 1);
  };
  const Outcome outcome =
      reduce_over(four, Algorithm::kRing, "mean", Integrity::kChecked, 1, {.vectors = 7});
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.suspects == std::vector<int>{0, 1, 2, 3});
  }
}

TEST_CASE("a rank that tells one rank alone that it has another result makes nobody wait") {
  const auto tell = [](int peer, Content content, Bytes& message) {
    const std::size_t table = 2 * kRanks * sizeof(integrity::Digest);
    if (peer == 0 && content == Content::kHeld && message.size() == table) {
      message.back() ^= std::byte{1};
    }
  };
  const Outcome outcome = reduce_over(only_rank<FittingLies>(1, tell), Algorithm::kSharded, "mean");
  CHECK(outcome.fates[0].suspects == std::vector<int>{0, 1, 3});  // no rank confirms 0's report
  for (const int other : {2, 3}) {
    const Fate& fate = outcome.fates[static_cast<std::size_t>(other)];
    if (outcome.is_on_device) {  // No device completes an exchange that rank 0 aborts.
      CHECK(fate.suspects == outcome.fates[0].suspects);
    } else {
      CHECK(fate.x == expected("mean"));
    }
  }
}

TEST_CASE("a commitment that a link alters is followed by others") {
  const auto link = [](int rank, std::shared_ptr<Transport> end,
                       Bytes&) -> std::shared_ptr<Transport> {
    if (rank != 1) return end;
    const auto alter = [times = 0](int peer, Channel channel,
                                   std::span<std::byte> message) mutable {
      const bool commits =
          channel == Channel::kDigests && message.size() == sizeof(integrity::Sha256);
      if (commits && peer == 2 && times++ == 0) message[5] ^= std::byte{4};
    };
    return std::make_shared<test::FaultyTransport>(std::move(end),
                                                   test::FaultPlan{.rewrite = alter});
  };
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    for (const Fate& fate : reduce_over(link, algorithm, "median", Integrity::kAudited).fates) {
      CAPTURE(fate.message);
      CHECK(fate.x == expected("median"));
      CHECK(fate.healed.empty());
    }
  }
}

}  // namespace byzccl::healing_test
