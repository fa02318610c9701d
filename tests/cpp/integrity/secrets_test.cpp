// SPDX-License-Identifier: MIT
// Tests that the secrets which an attacker would need to hide a wrong result are random, and are
// revealed too late to be useful.

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <iterator>
#include <memory>
#include <set>
#include <utility>
#include <vector>

#include "csrc/scheduler/scheduler.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_lies.hpp"
#include "support/passing_transport.hpp"

namespace byzccl::secrets_test {
namespace {

using test::Bytes;
using test::FittingLies;
using test::checked::kRanks;
using test::checked::only_rank;
using test::checked::reduce_over;

/// The secrets that all ranks have sent in one call, in the order of the simulation.
struct Seen {
  std::vector<std::uint64_t> seeds;  ///< the witnesses' seeds
  std::vector<std::uint64_t> keys;   ///< the seals' keys
  int keys_before_columns = 0;       ///< keys that were sent before the last columns for an audit
};

class Spy final : public test::PassingTransport {
 public:
  /// @param late  whether the rank delays the columns that it owes its auditor
  Spy(std::shared_ptr<Transport> inner, Seen& seen, bool late)
      : PassingTransport(std::move(inner)), seen_(seen), late_(late) {}

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    if (channel == Channel::kDigests && bytes == sizeof(std::uint64_t)) {
      seen_.seeds.push_back(first_word(data));
    }
    return PassingTransport::send(peer, data, bytes, channel);
  }
  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    if (tag.content == Content::kRelayed) {
      if (std::exchange(late_, false)) pause_for(std::chrono::seconds(1));
      seen_.keys_before_columns = static_cast<int>(seen_.keys.size());
    }
    // The seal of one bucket consists of a key and a checksum.
    if (tag.content == Content::kHeld && bytes == 3 * sizeof(std::uint64_t)) {
      seen_.keys.push_back(first_word(data));
    }
    return PassingTransport::send(peer, data, bytes, Channel::kPayload);
  }

 private:
  static std::uint64_t first_word(const void* data) {
    std::uint64_t word;
    std::memcpy(&word, data, sizeof word);
    return word;
  }

  Seen& seen_;
  bool late_;
};

Seen audited_call(std::uint64_t seed) {
  Seen seen;
  const auto spy = [&](int rank, std::shared_ptr<Transport> end, Bytes&) {
    return std::make_shared<Spy>(std::move(end), seen, rank == 2);
  };
  const auto outcome = reduce_over(spy, Algorithm::kSharded, "mean", Integrity::kAudited, seed);
  for (const auto& fate : outcome.fates) CHECK(fate.message.empty());
  return seen;
}

}  // namespace

TEST_CASE("no seed of a witness and no key of a seal is ever used again") {
  std::set<std::uint64_t> known;
  for (const std::uint64_t seed : {1, 2, 3}) {
    const Seen seen = audited_call(seed);
    for (const std::vector<std::uint64_t>& secrets : {seen.seeds, seen.keys}) {
      // A witness sends the same seed to several ranks, whereas each seal has its own key.
      const std::set<std::uint64_t> own(secrets.begin(), secrets.end());
      CHECK(std::ssize(own) >= test::checked::kRanks);
      for (const std::uint64_t secret : own) CHECK(known.insert(secret).second);
    }
  }
}

TEST_CASE("no key of a seal is revealed while an owner still can choose its columns") {
  for (std::uint64_t seed = 1; seed < 6; ++seed) {
    const Seen seen = audited_call(seed);
    CHECK_FALSE(seen.keys.empty());
    CHECK(seen.keys_before_columns == 0);
  }
}

TEST_CASE("nobody can know the digests of results before") {
  std::vector<Bytes> tables;
  for (const std::uint64_t seed : {1, 2}) {
    const auto look = [&](int peer, Content content, Bytes& message) {
      const std::size_t table = 2 * kRanks * sizeof(integrity::Digest);
      if (peer == 1 && content == Content::kHeld && message.size() == table) {
        tables.push_back(message);
      }
    };
    reduce_over(only_rank<FittingLies>(0, look), Algorithm::kSharded, "mean", Integrity::kChecked,
                seed);
  }
  REQUIRE(tables.size() == 2);
  for (std::size_t shard = 0; shard < kRanks; ++shard) {
    const auto digest = [&](const Bytes& table) {
      const auto begin = table.begin() + static_cast<std::ptrdiff_t>((kRanks + shard) * 16);
      return Bytes(begin, begin + 16);
    };
    CHECK(digest(tables[0]) != digest(tables[1]));
  }
}

}  // namespace byzccl::secrets_test
