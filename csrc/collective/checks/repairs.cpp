// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/repairs.hpp"

#include <algorithm>
#include <cstddef>

namespace byzccl::collective {
namespace {

using integrity::Digest;

/// Returns the digest that more than half of the ranks have, or null.
const Digest* majority(const std::vector<Digest>& by_rank) {
  for (const Digest& digest : by_rank) {
    const auto same = std::count(by_rank.begin(), by_rank.end(), digest);
    if (2 * static_cast<std::size_t>(same) > by_rank.size()) return &digest;
  }
  return nullptr;
}

}  // namespace

std::optional<std::vector<Repair>> Repairs::next(const std::vector<Held>& all) {
  std::vector<Repair> repairs;
  for (std::size_t of = 0; of < all.size(); ++of) {
    if (!plan(static_cast<int>(of), all[of], repairs)) return std::nullopt;
  }
  tried_.insert(repairs.begin(), repairs.end());
  return repairs;
}

std::set<int> Repairs::helpers_of(int to) const {
  std::set<int> helpers;
  for (const Repair& repair : tried_) {
    if (repair.to == to) helpers.insert(repair.from);
  }
  return helpers;
}

bool Repairs::plan(int of, const Held& held, std::vector<Repair>& repairs) {
  const int n = static_cast<int>(held.by_rank.size());
  const auto digest = [&](int rank) { return held.by_rank[static_cast<std::size_t>(rank)]; };
  const bool asks_sender = held.sender != Held::kNobody && !sent_again_.contains(of);
  const Digest* const most = majority(held.by_rank);
  const Digest right = asks_sender ? digest(held.sender) : most != nullptr ? *most : Digest{};
  for (int to = 0; to < n; ++to) {
    if (digest(to) == right) continue;
    if (asks_sender) {
      sent_again_.insert(of);
      repairs.push_back({of, held.sender, to});
      continue;
    }
    // A sender that contradicts the majority is itself at fault.
    if (most == nullptr || to == held.sender) return false;
    int offset = 1;
    const auto from = [&] { return (to + offset) % n; };
    while (offset < n && (digest(from()) != right || tried_.contains({of, from(), to}))) ++offset;
    if (offset == n) return false;
    repairs.push_back({of, from(), to});
  }
  return true;
}

}  // namespace byzccl::collective
