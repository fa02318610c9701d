// SPDX-License-Identifier: MIT
// Tests which ranks are blamed when data that should be identical on all ranks differs.

#include <cstdint>
#include <string>
#include <vector>

#include "csrc/collective/checks/splits.hpp"
#include "support/catch.hpp"

namespace byzccl::splits_test {
namespace {

using collective::find_split;
using collective::Held;

/// held[by][about] is a small number that stands for a checksum. The first columns are for what
/// each rank broadcast, and any further column is for a result that each rank computed itself.
std::vector<int> suspects(const std::vector<std::vector<std::uint64_t>>& held, int f = 2) {
  std::vector<Held> all;
  for (std::size_t about = 0; about < held.front().size(); ++about) {
    const int sender = about < held.size() ? static_cast<int>(about) : Held::kNobody;
    Held& one = all.emplace_back(Held{"thing " + std::to_string(about), sender, {}});
    for (const auto& row : held) one.by_rank.push_back({{row[about], 0}});
  }
  const auto split = find_split(all, f, [](int rank) { return rank; });
  return split ? split->suspects : std::vector<int>{};
}

using Ranks = std::vector<int>;

}  // namespace

TEST_CASE("ranks that hold the same suspect nobody") {
  CHECK(suspects({{1, 2, 3}, {1, 2, 3}}) == Ranks{});
  CHECK(suspects({{1, 2, 3, 9}, {1, 2, 3, 9}, {1, 2, 3, 9}}) == Ranks{});
}

TEST_CASE("a sender and the one rank that got something else are both suspects") {
  CHECK(suspects({{1, 7, 3, 0}, {1, 2, 3, 0}, {1, 2, 3, 0}}) == Ranks{0, 1});
  CHECK(suspects({{1, 2, 7, 4, 0}, {1, 2, 3, 4, 0}, {1, 2, 3, 4, 0}, {1, 2, 3, 4, 0}}) ==
        Ranks{0, 2});
  // The sender's own entry makes no difference.
  CHECK(suspects({{1, 2, 7, 4, 0}, {1, 2, 3, 4, 0}, {1, 2, 7, 4, 0}, {1, 2, 3, 4, 0}}) ==
        Ranks{0, 2});
}

TEST_CASE("a sender that contradicts all others is alone, unless there is but one") {
  CHECK(suspects({{1, 2, 3, 0}, {1, 7, 3, 0}, {1, 2, 3, 0}}) == Ranks{1});
  CHECK(suspects({{1, 2, 0}, {1, 7, 0}}) == Ranks{0, 1});
}

TEST_CASE("a sender that more than f ranks contradict is alone") {
  CHECK(suspects({{1}, {1}, {1}, {7}, {8}}, 1) == Ranks{0});
  CHECK(suspects({{1}, {1}, {1}, {7}, {8}}, 2) == Ranks{0, 3, 4});
}

TEST_CASE("a rank with another result is alone where the others are more") {
  CHECK(suspects({{1, 2, 3, 9}, {1, 2, 3, 8}, {1, 2, 3, 9}}) == Ranks{1});
  CHECK(suspects({{1, 2, 9}, {1, 2, 8}}) == Ranks{0, 1});
  CHECK(suspects({{1, 2, 3, 4, 9}, {1, 2, 3, 4, 9}, {1, 2, 3, 4, 8}, {1, 2, 3, 4, 8}}) ==
        Ranks{0, 1, 2, 3});
}

TEST_CASE("of two splits that as many ranks explain, the first is reported") {
  CHECK(suspects({{1, 2, 3, 4, 5, 0},
                  {1, 2, 3, 4, 5, 0},
                  {1, 2, 3, 4, 5, 0},
                  {7, 2, 3, 4, 5, 0},
                  {1, 7, 3, 4, 5, 0}}) == Ranks{0, 3});
}

TEST_CASE("one liar cannot have another rank named without itself") {
  constexpr int kRanks = 4;
  constexpr std::uint64_t kColumns = kRanks + 1;
  for (std::uint64_t lies = 1; lies < 1u << kColumns; ++lies) {
    std::vector<std::vector<std::uint64_t>> held(kRanks, {1, 2, 3, 4, 5});
    for (std::uint64_t k = 0; k < kColumns; ++k) held[3][k] += 10 * (lies >> k & 1);
    const Ranks named = suspects(held);
    CAPTURE(lies, named);
    REQUIRE_FALSE(named.empty());
    CHECK(named.back() == 3);
  }
}

}  // namespace byzccl::splits_test
