// SPDX-License-Identifier: MIT
// Tests the repair plan, which says who resends bytes to whom when results differ.

#include <cstdint>
#include <optional>
#include <vector>

#include "csrc/collective/checks/repairs.hpp"
#include "support/catch.hpp"

namespace byzccl::repairs_test {
namespace {

using collective::Held;
using collective::Repair;
using collective::Repairs;

using Planned = std::optional<std::vector<Repair>>;

/// A shard whose checksum on each rank is given by `by_rank`.
Held held(int sender, const std::vector<std::uint64_t>& by_rank) {
  Held held{"thing", sender, {}};
  for (const std::uint64_t value : by_rank) held.by_rank.push_back({{value, 0}});
  return held;
}

}  // namespace

TEST_CASE("at first the sender sends again what differs") {
  CHECK(Repairs().next({held(0, {5, 5}), held(1, {6, 5})}) == Planned{{{1, 1, 0}}});
  CHECK(Repairs().next({held(2, {5, 6, 7, 7})}) == Planned{{{0, 2, 0}, {0, 2, 1}}});
}

TEST_CASE("then it comes from those who have what most have, from each once") {
  Repairs repairs;
  const std::vector<Held> split{held(4, {5, 6, 6, 6, 6})};
  CHECK(repairs.next(split) == Planned{{{0, 4, 0}}});
  CHECK(repairs.next(split) == Planned{{{0, 1, 0}}});
  CHECK(repairs.next(split) == Planned{{{0, 2, 0}}});
  CHECK(repairs.next(split) == Planned{{{0, 3, 0}}});
  CHECK(repairs.next(split) == std::nullopt);
}

TEST_CASE("what every rank made by itself comes from most at once") {
  CHECK(Repairs().next({held(Held::kNobody, {5, 6, 5})}) == Planned{{{0, 2, 1}}});
}

TEST_CASE("nobody can tell what is right without more than half") {
  CHECK(Repairs().next({held(Held::kNobody, {5, 6})}) == std::nullopt);
  CHECK(Repairs().next({held(Held::kNobody, {5, 5, 6, 6})}) == std::nullopt);
  Repairs repairs;
  const std::vector<Held> split{held(3, {5, 5, 6, 6})};
  CHECK(repairs.next(split) == Planned{{{0, 3, 0}, {0, 3, 1}}});
  CHECK(repairs.next(split) == std::nullopt);
}

TEST_CASE("a sender that contradicts most others is given nothing") {
  Repairs repairs;
  const std::vector<Held> split{held(0, {5, 6, 6, 6})};
  CHECK(repairs.next(split) == Planned{{{0, 0, 1}, {0, 0, 2}, {0, 0, 3}}});
  CHECK(repairs.next(split) == std::nullopt);
}

}  // namespace byzccl::repairs_test
