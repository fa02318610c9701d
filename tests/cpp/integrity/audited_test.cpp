// SPDX-License-Identifier: MIT
// Tests integrity="audited": an owner that sends all ranks the same wrong result is detected.

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <memory>
#include <set>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_lies.hpp"
#include "support/passing_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::audited_test {
namespace {

using test::Bytes;
using test::checked::Fate;
using test::checked::kRanks;
using test::checked::only_rank;
using test::checked::Outcome;
using test::checked::reduce_over;
using test::checked::Wrap;

constexpr int kOwner = 2;

using Alter = std::function<void(std::span<std::byte> message)>;

void flip_bit(std::span<std::byte> message) { message[2] ^= std::byte{1}; }

/// Alters outgoing data in the rank's own memory, so all ranks get the same bytes and the checksums
/// match.
class WrongWork final : public test::PassingTransport {
 public:
  WrongWork(std::shared_ptr<Transport> inner, Bytes&, Content content, Alter alter = flip_bit)
      : PassingTransport(std::move(inner)), content_(content), alter_(std::move(alter)) {}

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    // Alter the data once, before it goes to the first peer.
    if (tag.content == content_ && peer == (rank() + 1) % size()) {
      alter_({static_cast<std::byte*>(const_cast<void*>(data)), bytes});
    }
    return PassingTransport::send(peer, data, bytes, Channel::kPayload);
  }

 private:
  const Content content_;
  const Alter alter_;
};

/// Simulates faulty memory: corrupts rank 0's columns after their checksum has been verified.
class BadMemory final : public test::PassingTransport {
 public:
  /// @param digests  the number of checksums that the rank sends before it verifies those of others
  BadMemory(std::shared_ptr<Transport> inner, Bytes&, int digests)
      : PassingTransport(std::move(inner)), digests_(digests) {}

  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    if (peer == 0 && channel == Channel::kPayload && columns_ == nullptr) {
      columns_ = static_cast<std::byte*>(data);
    }
    return PassingTransport::recv(peer, data, bytes, channel);
  }
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    if (channel == Channel::kDigests && digests_-- == 0) columns_[2] ^= std::byte{1};
    return PassingTransport::send(peer, data, bytes, channel);
  }

 private:
  std::byte* columns_ = nullptr;
  int digests_;
};

/// Changes the audit messages that a rank sends, with matching checksums.
Wrap false_words(int liar, std::function<void(int peer, Bytes& message)> change) {
  return only_rank<test::FittingLies>(liar, [=](int peer, Content content, Bytes& message) {
    if (content == Content::kHeld) change(peer, message);
  });
}

/// Replaces a rank's audit finding with an accusation of rank `with`.
Alter accuse(std::int32_t with) {
  // The first message of this size only confirms that the rank has the columns.
  return [=, words = 0](std::span<std::byte> message) mutable {
    if (message.size() == sizeof with && words++ == 1) {
      std::memcpy(message.data(), &with, sizeof with);
    }
  };
}

void check_all(const Wrap& wrap, const std::string& rule, const std::vector<int>& suspects,
               const std::string& says) {
  Outcome outcome;
  std::uint64_t seed = 1;
  do {  // until some rank audits the bad one
    outcome = reduce_over(wrap, Algorithm::kSharded, rule, Integrity::kAudited, seed);
  } while (outcome.fates[0].message.empty() && ++seed < 20);
  for (const Fate& fate : outcome.fates) {
    CAPTURE(rule, fate.message);
    CHECK(fate.message.starts_with(says));
    CHECK(fate.suspects == suspects);
  }
}

}  // namespace

TEST_CASE("an owner that gives all the same wrong result is named alone") {
  for (const char* rule : {"mean", "median", "krum(f=0)", "nnm(f=1)+median"}) {
    check_all(only_rank<WrongWork>(kOwner, Content::kCombined), rule, {kOwner},
              "rank 2 broke the protocol: shard 2 of its result is not what the rule makes of the "
              "vectors");
  }
}

TEST_CASE("an owner that gives all the same wrong sums is named alone") {
  for (const char* rule : {"krum(f=0)", "clip(tau=1)+mean", "arc+mda(f=1)", "geometric_median"}) {
    check_all(only_rank<WrongWork>(kOwner, Content::kSums), rule, {kOwner},
              "rank 2 broke the protocol: its sums over shard 2 are not those of the vectors");
  }
}

TEST_CASE("an owner that combines other columns than it was sent is named with their rank") {
  // For a weighted sum, the owner also sends columns to its witness.
  for (const auto& [rule, digests] : {std::pair("median", 3), std::pair("mda(f=1)", 4)}) {
    check_all(only_rank<BadMemory>(kOwner, digests), rule, {0, kOwner},
              "rank 2 combined other columns of rank 0 than rank 0 says that it sent");
  }
}

TEST_CASE("a rank that accuses an honest owner is named with it") {
  // The seed decides which owner rank 1 audits.
  std::set<std::vector<int>> named;
  for (std::uint64_t seed = 1; seed < 10; ++seed) {
    const Outcome outcome = reduce_over(only_rank<WrongWork>(1, Content::kHeld, accuse(3)),
                                        Algorithm::kSharded, "median", Integrity::kAudited, seed);
    for (const Fate& fate : outcome.fates) {
      CAPTURE(fate.message);
      CHECK(fate.message.starts_with("rank 1 finds a fault in what rank "));
      CHECK(fate.message.find(" combined, and others cannot confirm it") != std::string::npos);
      named.insert(fate.suspects);
    }
  }
  CHECK(named == std::set<std::vector<int>>{{0, 1, 3}, {1, 2, 3}, {1, 3}});
}

TEST_CASE("a rank that accuses nobody there is named") {
  for (const std::int32_t nobody : {-2, kRanks}) {
    check_all(only_rank<WrongWork>(1, Content::kHeld, accuse(nobody)), "median", {1},
              concat("rank 1 broke the protocol: it accuses rank ", nobody));
  }
}

TEST_CASE("a rank that accuses another one to some alone is named, and no honest one alone") {
  for (const int few : {1, 3}) {
    const auto accuse_to_few = [few, words = 0](int peer, Bytes& message) mutable {
      constexpr std::int32_t kWith = 3;
      if (message.size() != sizeof kWith || words++ / (kRanks - 1) != 1 || peer >= few) return;
      std::memcpy(message.data(), &kWith, sizeof kWith);
    };
    const Outcome outcome = reduce_over(false_words(1, accuse_to_few), Algorithm::kSharded,
                                        "median", Integrity::kAudited);
    for (const Fate& fate : outcome.fates) {
      CAPTURE(few, fate.message);
      CHECK(fate.message.find("what rank 1 tells all others is not the same on all ranks") !=
            std::string::npos);
      CHECK(std::count(fate.suspects.begin(), fate.suspects.end(), 1) == 1);
    }
  }
}

TEST_CASE("a rank whose seal is false is named, whether it repeats that or not") {
  for (const int times : {1, 100}) {
    const auto seal = [times, lies = 0](int, Bytes& message) mutable {
      if (message.size() != 3 * sizeof(std::uint64_t) || lies == times) return;
      ++lies;
      message.back() ^= std::byte{1};
    };
    const Outcome outcome =
        reduce_over(false_words(1, seal), Algorithm::kSharded, "mean", Integrity::kAudited);
    for (const Fate& fate : outcome.fates) {
      CAPTURE(times, fate.message, fate.suspects);
      CHECK(std::count(fate.suspects.begin(), fate.suspects.end(), 1) == 1);
    }
  }
}

TEST_CASE("a rank that reveals another number than it had committed itself to is named") {
  const auto reveal = [](int, Bytes& message) {
    if (message.size() == 4 * sizeof(std::uint64_t)) message.back() ^= std::byte{1};
  };
  check_all(false_words(1, reveal), "mean", {1},
            "rank 1 broke the protocol: it reveals other numbers than it had committed itself to");
}

// The last rank owns all columns of such a short vector. Rank 1 accuses whichever rank it audits,
// and the error names that rank.
TEST_CASE("ranks that own no columns are audited as well") {
  const std::int64_t d = GENERATE(1, 2);
  std::set<std::string> audited;
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    const test::Simulation simulation(seed);
    auto ends = local_transports(kRanks);
    Bytes none;
    ends[1] = std::make_shared<WrongWork>(ends[1], none, Content::kHeld, accuse(3));
    test::run(kRanks, [&](int rank) {
      Communicator communicator(ends[static_cast<std::size_t>(rank)],
                                {.integrity = Integrity::kAudited, .audit_rate = 1});
      Bytes x = test::constant_vector(rank, 4, DType::kFloat32);
      try {
        communicator.all_reduce(x.data(), d, DType::kFloat32, Rule::parse("median")).wait();
      } catch (const TransportError& error) {
        const std::string said = error.what();
        if (rank == 0) audited.insert(said.substr(0, said.find(" combined")));
      }
    });
  }
  const std::string finds = "rank 1 finds a fault in what rank ";
  CHECK(audited == std::set<std::string>{finds + "0", finds + "2", finds + "3"});
}

TEST_CASE("an audit accuses no honest rank that owns no columns") {
  const test::Simulation simulation(1);
  auto ends = local_transports(kRanks);
  test::run(kRanks, [&](int rank) {
    Communicator communicator(ends[static_cast<std::size_t>(rank)],
                              {.integrity = Integrity::kAudited, .audit_rate = 1});
    for (const std::int64_t d : {0, 1, 2}) {
      for (const char* rule : {"median", "krum(f=0)", "clip(tau=1)+mean"}) {
        Bytes x = test::constant_vector(rank, 4, DType::kFloat32);
        const Report report =
            communicator.all_reduce(x.data(), d, DType::kFloat32, Rule::parse(rule)).report();
        test::expect(!report.failed && report.healed.empty(), rule);
      }
    }
  });
}

// The last rank owns all of such a short vector. It alters the columns that rank 0 gets.
TEST_CASE("a wrong result that one rank gets is found when that rank audits its owner") {
  constexpr int kLast = kRanks - 1;
  const bool scatters = GENERATE(false, true);
  const Rule rule = Rule::parse("mean");
  int found = 0;
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    const test::Simulation simulation(seed);
    auto ends = local_transports(kRanks);
    Bytes none;
    ends[kLast] = std::make_shared<WrongWork>(ends[kLast], none, Content::kCombined);
    test::run(kRanks, [&](int rank) {
      Communicator ranks(ends[static_cast<std::size_t>(rank)],
                         {.integrity = Integrity::kAudited, .audit_rate = 1});
      Bytes x = test::constant_vector(rank, kRanks, DType::kFloat32);
      float out = 0;
      try {
        (scatters ? ranks.reduce_scatter(x.data(), &out, kRanks, DType::kFloat32, rule)
                  : ranks.reduce(x.data(), kRanks, DType::kFloat32, rule, 0))
            .wait();
      } catch (const TransportError& error) {
        test::expect(error.suspects() == std::vector<int>{0, kLast}, error.what());
        if (rank == 0) ++found;
      }
    });
  }
  CAPTURE(found);
  CHECK((found >= 4 && found <= 16));  // the probability is 1 / (n - 1)
}

TEST_CASE("a lying owner is caught after as many calls as the guide says") {
  constexpr double kRate = 0.2;
  constexpr int kGroups = 200;   // The standard error of the mean is then about 6 %.
  const int f = GENERATE(1, 2);  // the second malicious rank is an accomplice that never accuses
  const Alter keep_quiet = [](std::span<std::byte> message) {
    if (message.size() == sizeof(std::int32_t)) std::ranges::fill(message, std::byte{0xff});
  };
  int calls = 0;
  for (int group = 0; group < kGroups; ++group) {
    const test::Simulation simulation(static_cast<std::uint64_t>(group));
    auto ends = local_transports(kRanks);
    Bytes none;
    ends[kOwner] = std::make_shared<WrongWork>(ends[kOwner], none, Content::kCombined);
    if (f == 2) ends[0] = std::make_shared<WrongWork>(ends[0], none, Content::kHeld, keep_quiet);
    std::vector<int> lived(kRanks);
    test::run(kRanks, [&](int rank) {
      const auto index = static_cast<std::size_t>(rank);
      Communicator communicator(ends[index],
                                {.integrity = Integrity::kAudited, .audit_rate = kRate});
      Bytes x = test::constant_vector(rank, 4096, DType::kFloat32);
      try {
        for (;; ++lived[index]) {
          communicator.all_reduce(x.data(), 4096, DType::kFloat32, Rule::parse("median")).wait();
        }
      } catch (const TransportError& error) {
        test::expect(error.suspects() == std::vector<int>{kOwner}, error.what());
      }
    });
    CHECK(lived == std::vector<int>(kRanks, lived[0]));
    calls += lived[0] + 1;
  }
  const double mean = static_cast<double>(calls) / kGroups;
  const double promised = (kRanks - 1) / (kRate * (kRanks - f));
  CAPTURE(f, mean, promised);
  CHECK(std::fabs(mean / promised - 1) < 0.15);
}

}  // namespace byzccl::audited_test
