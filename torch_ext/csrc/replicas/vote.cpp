// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/vote.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstddef>
#include <functional>

namespace byzccl::torch::replicas {
namespace {

using health::is_beyond_rounding;
using Kind = health::Difference::Kind;
using Values = std::map<int, std::int64_t>;
using ReplicasByRank = std::map<int, Replica>;
using RowsByRank = std::map<int, const Row*>;

/// An outcome lists at most so many, so that it does not grow with the job.
constexpr std::size_t kListed = 5, kDonors = 3;

template <class T>
std::vector<T> first_of(std::vector<T> items, std::size_t count) {
  items.resize(std::min(count, items.size()));
  return items;
}

template <class Items, class Predicate>
Items those_of(Items items, const Predicate& is_kept) {
  std::erase_if(items, [&](const auto& item) { return !is_kept(item); });
  return items;
}

std::size_t count_with_copies(const Ranks& ranks, const ReplicasByRank& by_rank) {
  std::size_t count = ranks.size();
  for (const int rank : ranks) count += by_rank.at(rank).copies.size();
  return count;
}

/// Returns the lowest `most` among the ranks and their copies.
Ranks with_copies(const Ranks& ranks, const ReplicasByRank& by_rank, std::size_t most) {
  Ranks all = ranks;
  for (const int rank : ranks) {
    const Ranks& copies = by_rank.at(rank).copies;
    all.insert(all.end(), copies.begin(), copies.end());
  }
  std::ranges::sort(all);
  return first_of(std::move(all), most);
}

/// Returns the ranks with equal values, the largest group first.
std::vector<Ranks> groups_of(const Values& values, const ReplicasByRank& by_rank) {
  std::vector<Ranks> groups;
  std::map<std::int64_t, std::size_t> places;
  for (const auto& [rank, value] : values) {
    const auto [place, is_new] = places.try_emplace(value, groups.size());
    (is_new ? groups.emplace_back() : groups[place->second]).push_back(rank);
  }
  std::ranges::sort(groups, std::greater(), [&](const Ranks& group) {
    return std::pair(count_with_copies(group, by_rank), -group.front());
  });
  return groups;
}

Values checksums_of(const RowsByRank& rows) {
  Values checksums;
  for (const auto& [rank, row] : rows) checksums[rank] = row->checksum;
  return checksums;
}

/// Returns the largest group of ranks that have taken the same steps, in ascending order.
Ranks voters_of(const std::map<int, Replica>& by_rank, const std::set<int>& faulty) {
  Values all;
  for (const auto& [rank, replica] : by_rank) all[rank] = replica.position;
  const Values healthy = those_of(all, [&](const auto& x) { return !faulty.contains(x.first); });
  return groups_of(healthy.empty() ? all : healthy, by_rank).front();
}

void note_own_state(const Row& one, const Row& other, Outcome& out) {
  for (const auto& [name, checksum] : one.state) {
    const auto found = other.state.find(name);
    if (found == other.state.end() || found->second != checksum)
      out.own_state[one.key].insert(name);
  }
}

/// Adds the ranks that differ from most in one parameter to `odd`. Returns whether there is a
/// majority.
bool compare_rows(const RowsByRank& rows, const ReplicasByRank& by_rank, const Ranks& voters,
                  std::map<int, Unequal>& odd, Outcome& out) {
  const Values all = checksums_of(rows);
  if (groups_of(all, by_rank).size() == 1) {
    for (const auto& [rank, row] : rows) {
      note_own_state(*row, *rows.begin()->second, out);
      note_own_state(*rows.begin()->second, *row, out);
    }
    return true;
  }
  Values votes =
      those_of(all, [&](const auto& x) { return std::ranges::binary_search(voters, x.first); });
  if (votes.empty()) votes = all;
  const std::vector<Ranks> groups = groups_of(votes, by_rank);
  const Ranks& most = groups.front();
  std::size_t voting = 0;
  for (const Ranks& group : groups) voting += count_with_copies(group, by_rank);
  const Row& usual = *rows.at(most.front());
  bool has_near = false, has_far = false;
  for (const auto& [rank, row] : rows) {
    if (row->checksum == usual.checksum) continue;
    const bool is_far = !is_rounding(row->sketch, usual.sketch);
    odd[rank][usual.key] = is_far;
    out.unequal[usual.key] |= is_far;
    if (votes.contains(rank)) (is_far ? has_far : has_near) = true;
  }
  // A replica within rounding breaks a tie against one beyond it.
  return 2 * count_with_copies(most, by_rank) + (has_near && has_far ? 1 : 0) > voting;
}

/// If such master weights have really split, so do the parameters after the next update.
bool are_own_masters(const RowsByRank& rows, const ReplicasByRank& by_rank, const Ranks& voters) {
  std::map<int, Unequal> odd;
  Outcome out;
  return rows.begin()->second->is_master && !compare_rows(rows, by_rank, voters, odd, out);
}

/// Whether a finite tensor differs from another in most of its cells, and not just in one place.
bool differs_throughout(const Sketch& own, const Sketch& usual) {
  constexpr std::size_t kFirstCell = 2;  // The limits for rounding precede the cells.
  if (usual.size() != own.size()) return false;
  std::size_t unequal = 0, used = 0;  // A short tensor leaves cells empty.
  for (std::size_t i = kFirstCell; i < own.size(); ++i) {
    if (!std::isfinite(own[i])) return false;
    if (own[i] != 0 || usual[i] != 0) ++used;
    if (own[i] != usual[i]) ++unequal;
  }
  return 2 * unequal > used;
}

}  // namespace

void ReplicaVote::judge(const std::map<int, Replica>& by_rank, const std::set<int>& faulty,
                        Outcome& out) const {
  if (by_rank.empty()) return;
  const Ranks voters = voters_of(by_rank, faulty);
  Keys keys;  // in the order of the model
  std::map<std::string, RowsByRank> table;
  for (const auto& [rank, replica] : by_rank) {
    for (const Row& row : replica.rows) {
      if (!table.contains(row.key)) keys.push_back(row.key);
      table[row.key][rank] = &row;
    }
  }
  std::map<int, Unequal> odd;
  std::set<std::string> split, unequal;
  for (const auto& [key, rows] : table) {
    if (are_own_masters(rows, by_rank, voters)) {
      out.own_state[key].insert("");
      std::erase(keys, key);
    } else if (!compare_rows(rows, by_rank, voters, odd, out)) {
      split.insert(key);
    }
  }
  for (const auto& [rank, own] : odd) {
    for (const auto& [key, is_far] : own) unequal.insert(key);
  }
  if (!split.empty() || !is_settled_)
    split.merge(those_of(unequal, [&](const auto& key) { return split_.contains(key); }));

  const auto outvoted = [&](int rank) {
    return those_of(odd[rank], [&](const auto& each) { return !split.contains(each.first); });
  };
  const Ranks donors = those_of(voters, [&](int rank) { return outvoted(rank).empty(); });
  const Ranks near =
      those_of(voters, [&](int rank) { return !is_beyond_rounding(outvoted(rank)); });
  const auto are_most = [&](const Ranks& ranks) {
    return 2 * count_with_copies(ranks, by_rank) > count_with_copies(voters, by_rank);
  };
  // Ranks may agree on a part by chance, such as an unused expert.
  if (2 * split.size() > keys.size() || !are_most(near) || donors.empty()) split = unequal;
  out.split.insert(split.begin(), split.end());

  const auto find = [&](Kind kind, const std::vector<Ranks>& groups, const Keys& where) {
    if (where.empty()) return;
    const std::string more = where.size() > 1 ? concat(" and ", where.size() - 1, " more") : "";
    out.findings.push_back({kind, groups, table.at(where.front()).begin()->second->name + more});
  };
  for (const bool is_far : {true, false}) {
    const Keys tied = those_of(
        keys, [&](const auto& key) { return split.contains(key) && out.unequal[key] == is_far; });
    if (tied.empty()) continue;
    std::vector<Ranks> groups =
        first_of(groups_of(checksums_of(table.at(tied.front())), by_rank), kListed);
    for (Ranks& group : groups) group = with_copies(group, by_rank, kListed);
    find(is_far ? Kind::kTie : Kind::kRounding, groups, tied);
  }
  std::vector<std::pair<int, Keys>> repairs;
  const Ranks sound = those_of(donors, [&](int rank) { return by_rank.at(rank).ruined.empty(); });
  const bool are_most_sound = are_most(sound);
  const auto is_ruined = [&](const Replica& each) {
    return are_most_sound && !each.ruined.empty();
  };
  const Ranks listed = with_copies(are_most_sound ? sound : donors, by_rank, kListed);
  std::map<int, int> firsts;  // For each outvoted rank, it has the one whose report stands for it.
  for (const auto& [rank, replica] : by_rank) {
    if (outvoted(rank).empty() && !is_ruined(replica)) continue;
    firsts[rank] = rank;
    for (const int copy : replica.copies) firsts[copy] = rank;
  }
  for (const auto& [rank, first] : firsts) {
    const Replica& replica = by_rank.at(first);
    const Unequal own = outvoted(first);
    const auto is_far = [&](const std::string& key) { return own.contains(key) && own.at(key); };
    Keys taken = to_overwrite(replica, by_rank.at(donors.front()), own, faulty.contains(rank));
    const auto is_left = [&](const auto& key) { return !std::ranges::contains(taken, key); };
    const std::vector<Ranks> groups{Ranks{rank}, listed};
    find(Kind::kDamaged, groups, those_of(taken, is_far));
    if (is_ruined(replica) && std::ranges::none_of(taken, is_far))
      out.findings.push_back({Kind::kDamaged, groups, replica.ruined});
    find(Kind::kDiffers, groups, those_of(those_of(keys, is_far), is_left));
    if (!is_beyond_rounding(own))
      find(Kind::kRounding, groups,
           those_of(keys, [&](const auto& key) { return own.contains(key); }));
    if (!are_most(donors)) taken = those_of(taken, is_far);
    out.is_broad |= std::ranges::any_of(taken, is_far) && taken.size() > 1 &&
                    2 * taken.size() >= replica.rows.size();
    if (!taken.empty() || is_ruined(replica)) repairs.emplace_back(rank, std::move(taken));
  }
  if (!repairs.empty()) out.repairs.emplace_back(first_of(listed, kDonors), std::move(repairs));
}

/// Leaves out what the program may have caused. That is still a difference.
Keys ReplicaVote::to_overwrite(const Replica& own, const Replica& usual, const Unequal& unequal,
                               bool is_faulty) const {
  if (own.position != usual.position) return {};
  Keys all, unexplained;
  std::size_t trained = 0, replaced = 0, loaded = 0;
  bool has_other_state = false, has_loaded_master = false;
  for (const Row& row : own.rows) {
    if (row.writes) ++trained;
    if (!unequal.contains(row.key)) continue;
    const auto right = std::ranges::find(usual.rows, row.key, &Row::key);
    if (right == usual.rows.end()) continue;
    const bool is_trained = row.writes && right->writes, is_far = unequal.at(row.key);
    const std::int64_t more_writes = is_trained ? *row.writes - *right->writes : 0;
    const bool is_replaced = is_far && differs_throughout(row.sketch, right->sketch);
    if (row.origin != right->origin || (is_replaced && more_writes > 0)) {
      ++loaded;  // This is what load_state_dict() leaves.
      has_loaded_master |= row.is_master;
      continue;
    }
    if (is_replaced && !row.state.empty() && row.state == right->state) ++replaced;
    all.push_back(row.key);
    has_other_state |= row.state != right->state;
    // A fault adds no operation, but a drill such as `x[0] += 1` adds two.
    if (!is_trained || more_writes > (is_far ? 2 : 0)) continue;
    if (is_far || !last_unequal_.contains(row.key)) unexplained.push_back(row.key);
  }
  if (is_faulty) return all;
  if (2 * loaded > trained) return {};  // A repair of the rest would mix two models.
  if (has_loaded_master) return {};     // The next update would undo it.
  // A fault reaches most parameters only through their gradients, and so changes their state too.
  if (replaced > 1 && 2 * replaced > trained) return {};
  if (own.agreements) {  // A Join before a restart has left no position.
    const bool has_loaded = *own.agreements < 2 && has_other_state;
    if (has_loaded || 2 * (all.size() + loaded) > trained) return {};
  }
  return unexplained;
}

void ReplicaVote::remember(Unequal unequal, const std::set<std::string>& split) {
  split_.insert(split.begin(), split.end());
  is_settled_ = unequal.empty() || (is_settled_ && split.empty());
  last_unequal_ = std::move(unequal);
}

}  // namespace byzccl::torch::replicas
