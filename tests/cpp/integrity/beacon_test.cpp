// SPDX-License-Identifier: MIT
// Tests the random beacon: ranks draw numbers together, and no single rank can choose them.

#include <byzccl/byzccl.hpp>
#include <cstddef>
#include <string>
#include <vector>

#include "csrc/collective/checks/beacon.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"

namespace byzccl::beacon_test {
namespace {

using collective::Beacon;

constexpr int kRanks = 3;

struct Draws {
  std::vector<Beacon::Numbers> secrets = std::vector<Beacon::Numbers>(kRanks);  ///< by rank
  std::vector<Beacon::Numbers> all = secrets;  ///< the result on each rank
  std::vector<std::string> errors = std::vector<std::string>(kRanks);
};

/// @param parrot  a rank that repeats rank 0's messages instead of its own; -1: none
Draws draw(int parrot) {
  Draws draws;
  const Path path;
  auto ends = local_transports(kRanks);
  std::vector<integrity::Sha256> commitments(kRanks);
  for (const bool reveals : {false, true}) {
    for (int rank = 0; rank < kRanks; ++rank) {
      collective::Traffic traffic;
      collective::Messenger messenger(*ends[rank], path, traffic);
      const collective::Subgroup among(messenger, 0, 1, kRanks);
      Beacon beacon(among);
      if (reveals) {
        draws.errors[rank] = test::message_of<PeerError>(
            [&] { draws.all[rank] = beacon.draw(commitments, draws.secrets); });
      } else {
        commitments[rank] = rank == parrot ? commitments[0] : beacon.commit();
        draws.secrets[rank] = rank == parrot ? draws.secrets[0] : beacon.secret();
      }
    }
  }
  return draws;
}

}  // namespace

TEST_CASE("all ranks draw the same numbers, and those of no single rank") {
  const Draws draws = draw(-1);
  for (const Beacon::Numbers& numbers : draws.all) {
    CHECK(numbers == draws.all.front());
    for (const Beacon::Numbers& secret : draws.secrets) {
      for (std::size_t i = 0; i < numbers.size(); ++i) CHECK(numbers[i] != secret[i]);
    }
  }
}

TEST_CASE("a rank that repeats what another one says is found") {
  const Draws draws = draw(1);
  for (const int rank : {0, 2}) {
    CHECK(draws.errors[static_cast<std::size_t>(rank)] ==
          "its revealed seed does not match its commitment");
  }
}

}  // namespace byzccl::beacon_test
