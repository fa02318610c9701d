// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/replica_inspection.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <limits>
#include <random>
#include <vector>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/replicas/ruined_buffers.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"
#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::replicas {
namespace {

using health::Json;
using ReplicaReports = health::ByRank<ReplicaInspection::Report>;
using OwnState = std::map<std::string, std::set<std::string>>;

Keys keys_of(const HeldParameters& parameters) {
  Keys keys;
  std::map<std::string, int> uses;
  for (const HeldParameter& each : parameters) {
    const int use = ++uses[each.name];
    keys.push_back(use == 1 ? each.name : concat(each.name, " (", use, ")"));
  }
  return keys;
}

bool is_comparable(const HeldParameter& held) {
  return held.is_compared && has_plain_values(held.parameter);
}

std::string draw_nonce() {
  std::random_device device;
  return concat(std::hex, device(), "-", device());
}

/// An optimizer that has loaded its state shows that a rank has resumed, although a broadcast has
/// made the parameters equal. So the origin includes whether there is state, and its steps.
std::int64_t first_origin(const Row& row) {
  const std::int64_t steps = row.state.contains("step") ? row.state.at("step") : 0;
  return verify::hash_of_text(concat(row.checksum, " ", row.state.size(), " ", steps));
}

Json json_of_row(const Row& row) {
  return Json::array({row.key, row.name, row.checksum, row.sketch, row.state, row.writes,
                      row.origin, row.is_master});
}

Replica replica_in(std::string_view details) {
  const Json parsed = health::parse_json(details);
  Replica replica{.ruined = parsed.at("ruined").get<std::string>()};
  for (const Json& fields : parsed.at("rows")) {
    Row& row = replica.rows.emplace_back();
    fields.at(0).get_to(row.key);
    fields.at(1).get_to(row.name);
    fields.at(2).get_to(row.checksum);
    for (const Json& each : fields.at(3))  // JSON has null for what is not finite.
      row.sketch.push_back(each.is_null() ? std::numeric_limits<double>::quiet_NaN()
                                          : each.get<double>());
    fields.at(4).get_to(row.state);
    row.writes = fields.at(5).get<std::optional<std::int64_t>>();
    fields.at(6).get_to(row.origin);
    fields.at(7).get_to(row.is_master);
  }
  return replica;
}

/// Returns one Replica for the ranks that vote alike, or nothing unless all details have arrived.
std::optional<std::map<int, Replica>> distinct_replicas(const ReplicaReports& reports,
                                                        const std::set<int>& faulty,
                                                        const health::FetchDetails& fetch) {
  std::map<std::pair<std::int64_t, bool>, Ranks> alike;
  for (const auto& [rank, report] : reports)
    alike[{report->rows, faulty.contains(rank)}].push_back(rank);
  std::map<int, Replica> distinct;
  for (const auto& [key, ranks] : alike) {  // It asks for all that are missing at once.
    const std::optional<std::string_view> details = fetch(ranks.front());
    if (!details || verify::hash_of_text(*details) != key.first) continue;
    Replica& replica = distinct[ranks.front()] = replica_in(*details);
    replica.copies.assign(ranks.begin() + 1, ranks.end());
  }
  if (distinct.size() < alike.size()) return std::nullopt;
  return distinct;
}

bool have_equal_bits(const ReplicaReports& reports) {
  const std::int64_t first = reports.begin()->second->bits;
  return std::ranges::all_of(reports, [&](const auto& x) { return x.second->bits == first; });
}

}  // namespace

ReplicaInspection::ReplicaInspection(const HeldParameters& parameters, int parts) : parts_(parts) {
  BYZCCL_CHECK(parts > 0, "parts must be positive, not ", parts);
  const Keys keys = keys_of(parameters);
  for (std::size_t i = 0; i < keys.size(); ++i) {
    if (parameters[i].parameter.defined())
      agreed_versions_[keys[i]] = version_of(parameters[i].parameter);
  }
}

std::map<std::string, at::Tensor> ReplicaInspection::shared_state(const std::string& key,
                                                                  const HeldParameter& held) const {
  std::map<std::string, at::Tensor> shared;
  for (const auto& [name, tensor] : held.state) {
    if (has_plain_values(tensor) && !own_state_.contains({key, name}))
      shared.emplace(name, tensor.variable_data());
  }
  return shared;
}

ReplicaInspection::Report ReplicaInspection::report(const health::Monitor& monitor,
                                                    std::int64_t step,
                                                    const HeldParameters& parameters,
                                                    const NamedTensors& buffers,
                                                    std::string& details) {
  const Keys keys = keys_of(parameters);
  std::vector<Row> rows;
  std::vector<at::Tensor> values;
  std::vector<at::Tensor> summed;  // each parameter, followed by its state
  Numbers versions;
  bool is_partial = !buffers.empty();
  for (std::size_t i = 0; i < keys.size(); ++i) {
    const HeldParameter& held = parameters[i];
    if (!held.parameter.defined() || held.parameter.numel() == 0) continue;
    if (!is_comparable(held)) {
      is_partial = true;
      continue;
    }
    Row& row =
        rows.emplace_back(Row{.key = keys[i], .name = held.name, .is_master = held.is_master});
    if (held.origin) origins_.try_emplace(row.key, *held.origin);
    const std::int64_t version = versions[row.key] = version_of(held.parameter);
    const std::int64_t agreed = agreed_versions_.try_emplace(row.key, version).first->second;
    if (held.is_trained) row.writes = version - agreed;
    summed.push_back(values.emplace_back(in_memory_order(as_real(held.parameter.variable_data()))));
    for (const auto& [name, tensor] : shared_state(row.key, held)) {
      row.state[name] = 0;
      summed.push_back(in_memory_order(tensor));
    }
  }
  const at::Tensor checksums = torch::digests(summed);
  const std::int64_t* next_checksum = checksums.const_data_ptr<std::int64_t>();
  std::vector<Sketch> all = sketches(values);
  Json listed = Json::array();
  const std::string ruined = monitor.settings().enforces ? scales_.inspect(buffers) : "";
  verify::FieldWriter bits;
  bits << ruined;
  for (std::size_t i = 0; i < rows.size(); ++i) {
    Row& row = rows[i];
    row.checksum = *next_checksum++;
    bits << row.key << row.checksum;
    for (auto& [name, checksum] : row.state) {
      checksum = *next_checksum++;
      bits << name << checksum;
    }
    row.sketch = std::move(all[i]);
    if (!origins_.contains(row.key)) origins_[row.key] = first_origin(row);
    row.origin = origins_[row.key];
    listed.push_back(json_of_row(row));
  }
  reported_[step] = std::move(versions);
  before_load_.erase(step);
  has_masters_ = std::ranges::any_of(rows, &Row::is_master);
  details = health::json_text({{"rows", std::move(listed)}, {"ruined", ruined}});
  return {monitor.ranks().speaks() ? draw_nonce() : "", verify::hash_of_text(bits.bytes),
          verify::hash_of_text(details), is_partial};
}

ReplicaInspection::Merged ReplicaInspection::merge(const health::Monitor& monitor,
                                                   const ReplicaReports& reports,
                                                   const health::FetchDetails& fetch) const {
  std::map<int, ReplicaReports> by_part;
  Outcome out;
  for (const auto& [rank, report] : reports) {
    by_part[rank % parts_][rank] = report;
    if (out.nonce.empty()) out.nonce = report->nonce;
    out.is_partial |= report->is_partial;
  }
  if (out.nonce.empty()) out.nonce = draw_nonce();
  bool is_complete = true;
  for (const auto& [part, replicas] : by_part) {
    out.is_partial |= replicas.size() == 1;
    if (have_equal_bits(replicas)) continue;
    std::set<int> faulty;
    for (const auto& [rank, report] : replicas) {
      if (monitor.verdicts().is_faulty(rank)) faulty.insert(rank);
    }
    const auto distinct = distinct_replicas(replicas, faulty, fetch);
    is_complete &= distinct.has_value();
    if (distinct) vote_.judge(*distinct, faulty, out);
  }
  if (!is_complete) return std::nullopt;
  // The warning of rounding says that the step is clean.
  const auto is_slight = [](const auto& x) {
    return x.kind == health::Difference::Kind::kRounding;
  };
  if (health::is_beyond_rounding(out.unequal)) std::erase_if(out.findings, is_slight);
  return out;
}

health::Findings ReplicaInspection::judge(const health::Monitor& monitor, std::int64_t step,
                                          const Merged& merged, bool can_confirm) {
  const std::optional<health::Finding> for_now =
      confirmation().defer(step, merged.value_or(Outcome()), can_confirm);
  if (!for_now) return accept(monitor, step, merged);
  deferred_ = merged;
  return {*for_now};
}

health::Findings ReplicaInspection::confirm(const health::Monitor& monitor, const Merged* later) {
  const bool is_first = later == nullptr || (*later && !confirmation().prefers(**later));
  return accept(monitor, confirmation().step(), is_first ? deferred_ : *later);
}

health::Findings ReplicaInspection::accept(const health::Monitor& monitor, std::int64_t step,
                                           const Merged& merged, bool is_final) {
  repair_.reset();
  if (!merged) {
    const health::Missed missed{step, "the details of a replica have not arrived", "inspection"};
    return {health::NotCovered{.blocks = true}, missed};
  }
  const Outcome& out = *merged;
  // The values that were loaded since the check need no repair.
  const bool may_repair = monitor.settings().enforces && !before_load_.contains(step);
  for (const auto& [donors, wanted] : out.repairs) {
    if (!may_repair || donors.at(0) % parts_ != monitor.ranks().own % parts_) continue;
    repair_ = {out.nonce, donors, {wanted.begin(), wanted.end()}, spread_to(step, out)};
  }
  if (out.repairs.empty()) scales_.accept();
  note_agreement(step, out);
  note_own_state(out);
  vote_.remember(out.unequal, out.split);
  health::Findings found =
      findings_.accept(monitor, {.step = step, .can_repair = true, .is_final = is_final}, out);
  damaged_replicas_ += findings_.damaged_replicas();
  return found;
}

/// Until the repair, damage spreads between a parameter and its master weights.
Keys ReplicaInspection::spread_to(std::int64_t step, const Outcome& outcome) {
  Keys equal;
  for (const auto& [key, version] : reported_[step]) {
    if (has_masters_ && !outcome.unequal.contains(key)) equal.push_back(key);
  }
  return equal;
}

void ReplicaInspection::note_agreement(std::int64_t step, const Outcome& outcome) {
  for (const auto& [key, version] : reported_[step]) {
    if (outcome.unequal.contains(key) && outcome.unequal.at(key)) continue;
    agreed_versions_[key] = version;
    if (!before_load_.contains(step) && !outcome.own_state.contains(key)) origins_[key] = 0;
  }
  reported_.erase(reported_.begin(), reported_.upper_bound(step));
}

/// State that was damaged just before a check reaches its parameter by the next one. So state that
/// differs twice while its parameter stays equal is each rank's own.
void ReplicaInspection::note_own_state(const Outcome& outcome) {
  OwnState before = std::exchange(last_own_state_, outcome.own_state);
  for (const auto& [key, names] : outcome.own_state) {
    for (const std::string& name : names) {
      if (before[key].contains(name)) own_state_.emplace(key, name);
    }
  }
}

void ReplicaInspection::after_load() {
  confirmation().after_load();
  origins_.clear();
  before_load_.clear();
  for (const auto& [step, versions] : reported_) before_load_.insert(step);
  repair_.reset();
}

RepairedTensors ReplicaInspection::repairable(const HeldParameters& parameters) const {
  const Keys keys = keys_of(parameters);
  RepairedTensors tensors;
  for (std::size_t i = 0; i < keys.size(); ++i) {
    if (!is_comparable(parameters[i])) continue;
    auto& own = tensors[keys[i]] = shared_state(keys[i], parameters[i]);
    own[""] = parameters[i].parameter.variable_data();
    if (const auto differing = last_own_state_.find(keys[i]); differing != last_own_state_.end())
      std::erase_if(own, [&](const auto& each) { return differing->second.contains(each.first); });
    if (!own.contains("")) tensors.erase(keys[i]);
  }
  return tensors;
}

}  // namespace byzccl::torch::replicas
