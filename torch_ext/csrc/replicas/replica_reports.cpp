// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/replica_reports.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <limits>
#include <random>
#include <ranges>
#include <set>
#include <utility>
#include <vector>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::replicas {
namespace {

using health::Json;
using Reports = health::ByRank<ReplicaReport>;
using ReplicasByRank = std::map<int, Replica>;

/// Its length is fixed.
std::string draw_nonce() {
  constexpr unsigned kTopBit = 1U << 31U;
  std::random_device device;
  return concat(std::hex, device() | kTopBit, device() | kTopBit);
}

Json json_of(const Replica& replica) {
  Json rows = Json::array();
  for (const Row& row : replica.rows) {
    rows.push_back(Json::array({row.key, row.name, row.checksum, row.sketch, row.state, row.writes,
                                row.origin, row.is_master, row.gradient, row.is_learnt}));
  }
  return Json::array({std::move(rows), replica.position, replica.agreements, replica.ruined});
}

Replica replica_of(const Json& json) {
  using Count = std::optional<std::int64_t>;
  Replica replica{.position = json.at(1).get<std::int64_t>(),
                  .agreements = json.at(2).get<Count>(),
                  .ruined = json.at(3).get<std::string>()};
  for (const Json& fields : json.at(0)) {
    Row& row = replica.rows.emplace_back();
    fields.at(0).get_to(row.key);
    fields.at(1).get_to(row.name);
    fields.at(2).get_to(row.checksum);
    for (const Json& each : fields.at(3))  // JSON has null for what is not finite.
      row.sketch.push_back(each.is_null() ? std::numeric_limits<double>::quiet_NaN()
                                          : each.get<double>());
    fields.at(4).get_to(row.state);
    row.writes = fields.at(5).get<Count>();
    fields.at(6).get_to(row.origin);
    fields.at(7).get_to(row.is_master);
    fields.at(8).get_to(row.gradient);
    fields.at(9).get_to(row.is_learnt);
  }
  return replica;
}

/// Returns the ranks for which `value_of` gives the same, under the lowest of them.
template <class ValueOf>
std::map<int, Ranks> alike(const Ranks& ranks, const ValueOf& value_of) {
  std::map<decltype(value_of(0)), int> firsts;
  std::map<int, Ranks> groups;
  for (const int rank : ranks)
    groups[firsts.try_emplace(value_of(rank), rank).first->second].push_back(rank);
  return groups;
}

/// Leaves only these keys. A rank whose gradient differs from most has taken another step, and so
/// gets another position, which keeps it from being called damaged.
void restrict_to(const Keys& keys, ReplicasByRank& replicas) {
  std::map<int, std::int64_t> gradients;
  std::map<std::int64_t, std::size_t> votes;
  std::size_t voters = 0;
  for (auto& [rank, replica] : replicas) {
    std::map<std::string, Row> rows;
    for (Row& row : replica.rows) rows[row.key] = row;
    replica.rows.clear();
    for (const std::string& key : keys) {
      const Row& row = replica.rows.emplace_back(std::move(rows.at(key)));
      if (row.gradient != 0) gradients[rank] = row.gradient;
    }
    votes[gradients[rank]] += 1 + replica.copies.size();
    voters += 1 + replica.copies.size();
  }
  if (std::ranges::none_of(votes, [&](const auto& each) { return 2 * each.second > voters; }))
    return;
  for (auto& [rank, replica] : replicas) replica.position ^= gradients.at(rank);
}

class Merge {
 public:
  Merge(const health::Monitor& monitor, const ReplicaVote& vote, const Reports& reports,
        const health::FetchDetails& fetch)
      : monitor_(monitor), vote_(vote), reports_(reports), fetch_(fetch) {}

  std::optional<Outcome> run(bool keys_vary) {
    std::map<std::string, Ranks> holders;
    for (const auto& [rank, report] : reports_) {
      if (out_.nonce.empty()) out_.nonce = report->nonce;  // In a probe, every rank merges.
      out_.is_partial |= report->is_partial;
      out_.is_in_pass |= report->is_in_pass;
      for (const std::string& label : report->labels | std::views::keys)
        holders[label].push_back(rank);
    }
    if (out_.nonce.empty()) out_.nonce = draw_nonce();
    for (const auto& [label, ranks] : holders) compare(label, ranks, keys_vary);
    if (!is_complete_) return std::nullopt;
    // The warning of rounding says that the step is clean.
    if (health::is_beyond_rounding(out_.unequal)) {
      std::erase_if(out_.findings,
                    [](const auto& x) { return x.kind == health::Difference::Kind::kRounding; });
    }
    out_.groups = std::ssize(groups_);
    out_.ranks = std::ssize(groups_ | std::views::join | std::ranges::to<std::set>());
    return std::move(out_);
  }

 private:
  const ReplicaReport::Hashes& hashes(const std::string& label, int rank) const {
    return reports_.at(rank)->labels.at(label);
  }

  void compare(const std::string& label, const Ranks& ranks, bool keys_vary) {
    const auto by_bits = alike(ranks, [&](int rank) { return hashes(label, rank).bits; });
    if (ranks.size() > 1 && (by_bits.size() == 1 || !keys_vary)) {
      groups_.insert(ranks);
      if (by_bits.size() > 1) judge(label, ranks, nullptr);
    } else if (keys_vary) {
      compare_by_keys(label, by_bits);
    } else {
      out_.is_partial = true;
    }
  }

  /// Ranks with different bits may still share some keys, so this reads one report of each.
  void compare_by_keys(const std::string& label, const std::map<int, Ranks>& by_bits) {
    const ReplicasByRank firsts = read(label, by_bits);
    Keys keys;  // in the order of the model
    std::map<std::string, std::map<int, const Row*>> table;
    for (const auto& [rank, replica] : firsts) {
      for (const Row& row : replica.rows) {
        if (!table.contains(row.key)) keys.push_back(row.key);
        table[row.key][rank] = &row;
      }
    }
    std::map<Ranks, Keys> by_firsts;
    for (const std::string& key : keys)
      by_firsts[table.at(key) | std::views::keys | std::ranges::to<Ranks>()].push_back(key);

    std::set<std::pair<int, std::string>> lone;
    std::set<std::pair<int, std::string>> shared;
    std::map<std::string, bool> learnt;  // by name, whether any rank shares such a key
    for (const auto& [holders, common] : by_firsts) {
      Ranks ranks;
      for (const int first : holders) ranks.append_range(by_bits.at(first));
      std::ranges::sort(ranks);
      bool differs = false;
      for (const std::string& key : common) {
        for (const auto& [rank, row] : table.at(key)) {
          (ranks.size() > 1 ? shared : lone).emplace(rank, row->name);
          if (row->is_learnt) learnt[row->name] |= ranks.size() > 1;
          differs |= row->checksum != table.at(key).begin()->second->checksum;
        }
      }
      if (differs) judge(label, ranks, &common);
      if (ranks.size() > 1) groups_.insert(std::move(ranks));
    }
    for (const auto& [name, is_shared] : learnt) {
      if (!is_shared) out_.alone.insert(name);
    }
    out_.is_partial |= !std::ranges::includes(shared, lone);
  }

  /// @param keys  those to compare, or null for all
  void judge(const std::string& label, const Ranks& ranks, const Keys* keys) {
    const auto is_faulty = [&](int rank) { return monitor_.verdicts().is_faulty(rank); };
    const auto faulty = ranks | std::views::filter(is_faulty) | std::ranges::to<std::set>();
    ReplicasByRank distinct =
        read(label, alike(ranks, [&](int rank) {
               return std::pair(hashes(label, rank).rows, faulty.contains(rank));
             }));
    if (keys != nullptr) restrict_to(*keys, distinct);
    vote_.judge(distinct, faulty, out_);
  }

  /// Returns one Replica for each group. It asks for all details that are missing at once.
  ReplicasByRank read(const std::string& label, const std::map<int, Ranks>& groups) {
    ReplicasByRank replicas;
    for (const auto& [first, ranks] : groups) {
      if (!details_.contains(first)) {
        const std::optional<std::string_view> text = fetch_(first);
        if (!text || verify::hash_of_text(*text) != reports_.at(first)->details) continue;
        details_[first] = health::parse_json(*text);
      }
      Replica& replica = replicas[first] = replica_of(details_.at(first).at(label));
      replica.copies.assign(ranks.begin() + 1, ranks.end());
    }
    if (replicas.size() == groups.size()) return replicas;
    is_complete_ = false;
    return {};
  }

  const health::Monitor& monitor_;
  const ReplicaVote& vote_;
  const Reports& reports_;
  const health::FetchDetails& fetch_;
  std::map<int, Json> details_;
  std::set<Ranks> groups_;  // those that were compared
  Outcome out_;
  bool is_complete_ = true;
};

}  // namespace

ReplicaReport report_of(const std::map<std::string, Replica>& by_label, bool has_nonce,
                        std::string& details) {
  ReplicaReport report;
  if (has_nonce) report.nonce = draw_nonce();
  Json all = Json::object();
  for (const auto& [label, replica] : by_label) {
    verify::FieldWriter bits;
    bits << replica.ruined;
    for (const Row& row : replica.rows) {
      bits << row.key << row.checksum;
      for (const auto& [name, checksum] : row.state) bits << name << checksum;
    }
    const Json& own = all[label] = json_of(replica);
    report.labels[label] = {verify::hash_of_text(bits.bytes),
                            verify::hash_of_text(health::json_text(own))};
  }
  details = health::json_text(all);
  report.details = verify::hash_of_text(details);
  return report;
}

std::optional<Outcome> merge_reports(const health::Monitor& monitor, const ReplicaVote& vote,
                                     const Reports& reports, const health::FetchDetails& fetch,
                                     bool keys_vary) {
  return Merge(monitor, vote, reports, fetch).run(keys_vary);
}

}  // namespace byzccl::torch::replicas
