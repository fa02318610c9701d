// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/replica_inspection.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <ranges>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/replicas/ruined_buffers.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"
#include "torch_ext/csrc/verify/fields.hpp"

namespace byzccl::torch::replicas {
namespace {

Keys keys_of(const HeldParameters& parameters) {
  Keys keys;
  std::map<std::string, int> uses;
  for (const HeldParameter& each : parameters) {
    const std::string& key = each.key.empty() ? each.name : each.key;
    const int use = ++uses[key];
    keys.push_back(use == 1 ? key : concat(key, " (", use, ")"));
  }
  return keys;
}

/// Returns an alias with a version counter of its own, or nothing if it cannot be compared.
at::Tensor comparable_values(const HeldParameter& held) {
  const at::Tensor& values = held.local.defined() ? held.local : held.parameter;
  return !held.label.empty() && has_plain_values(values) ? values.variable_data() : at::Tensor();
}

/// Takes the checksums of many tensors with one wait for each device.
class Checksums {
 public:
  /// `into` must stay where it is until finish(). It remains unchanged for an undefined tensor.
  void add(const at::Tensor& tensor, std::int64_t& into) {
    if (!tensor.defined()) return;
    tensors_.push_back(in_memory_order(as_real(tensor)));
    places_.push_back(&into);
  }
  void finish() const {
    const at::Tensor sums = torch::digests(tensors_);
    for (std::size_t i = 0; i < places_.size(); ++i)
      *places_[i] = sums.const_data_ptr<std::int64_t>()[i];
  }

 private:
  std::vector<at::Tensor> tensors_;
  std::vector<std::int64_t*> places_;
};

}  // namespace

ReplicaInspection::ReplicaInspection(const HeldParameters& parameters, Options options)
    : options_(options) {
  for (const auto& [key, held] : std::views::zip(keys_of(parameters), parameters)) {
    if (held.parameter.defined()) agreed_versions_[key] = version_of(held.parameter);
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

/// An optimizer that has loaded its state shows that a rank has resumed, although a broadcast has
/// made the parameters equal. So the first origin includes whether there is state, and its steps.
std::int64_t ReplicaInspection::origin_of(const Row& row) {
  const auto [origin, is_new] = origins_.try_emplace(row.key, row.checksum);
  if (is_new && !options_.sees_loads) {
    const std::int64_t steps = row.state.contains("step") ? row.state.at("step") : 0;
    origin->second = verify::hash_of_text(concat(row.checksum, " ", row.state.size(), " ", steps));
  }
  return origin->second;
}

ReplicaInspection::Report ReplicaInspection::report(const health::Monitor& monitor,
                                                    std::int64_t step, const Model& model,
                                                    std::string& details) {
  std::vector<Row> rows;
  rows.reserve(model.parameters.size());  // The checksums are written into them.
  std::vector<std::string> labels;
  std::vector<at::Tensor> vectors;
  Checksums checksums;
  Due due{.has_masters = model.has_masters};
  bool is_partial = model.has_others;
  for (const auto& [key, held] : std::views::zip(keys_of(model.parameters), model.parameters)) {
    const at::Tensor values = comparable_values(held);
    if (!values.defined() || values.numel() == 0) {
      is_partial |= !values.defined() && held.parameter.defined() && held.parameter.numel() > 0;
      continue;
    }
    Row& row = rows.emplace_back(Row{
        .key = key, .name = held.name, .is_master = held.is_master, .is_learnt = held.is_learnt});
    labels.push_back(held.label);
    if (held.origin) origins_.try_emplace(key, *held.origin);
    const std::int64_t version = version_of(held.parameter);
    const std::int64_t agreed = agreed_versions_.try_emplace(key, version).first->second;
    if (held.is_trained) row.writes = version - agreed;
    due.parameters[key] = {held.name, version, held.is_learnt};
    due.has_masters |= held.is_master;
    checksums.add(vectors.emplace_back(in_memory_order(as_real(values))), row.checksum);
    checksums.add(held.gradient, row.gradient);
    for (const auto& [name, state] : shared_state(key, held)) checksums.add(state, row.state[name]);
  }
  checksums.finish();

  const Replica common{.position = model.position,
                       .agreements = model.agreements,
                       .ruined = monitor.settings().enforces ? scales_.inspect(model.buffers) : ""};
  std::map<std::string, Replica> by_label;
  for (auto&& [row, label, sketch] : std::views::zip(rows, labels, sketches(vectors))) {
    row.sketch = std::move(sketch);
    row.origin = origin_of(row);
    by_label.try_emplace(label, common).first->second.rows.push_back(std::move(row));
  }
  due_[step] = std::move(due);
  Report own = report_of(by_label, monitor.ranks().speaks(), details);
  own.is_partial = is_partial;
  own.is_in_pass = model.is_in_pass;
  return own;
}

health::Findings ReplicaInspection::judge(const health::Monitor& monitor, std::int64_t step,
                                          const Merged& merged, bool can_confirm, bool can_repair) {
  if (out_of_turn_) return accept(monitor, step, merged, can_repair);
  const Outcome outcome = merged.value_or(Outcome());
  const std::optional<health::Finding> for_now =
      confirmation().defer(step, outcome, can_confirm && outcome.is_in_pass);
  if (!for_now) return accept(monitor, step, merged, can_repair);
  deferred_ = merged;
  due_.erase(due_.begin(), due_.lower_bound(step));
  return {*for_now};
}

health::Findings ReplicaInspection::confirm(const health::Monitor& monitor,
                                            const std::optional<Merged>& later, bool can_repair) {
  const bool is_first = !later || (*later && !confirmation().prefers(**later));
  return accept(monitor, confirmation().step(), is_first ? deferred_ : *later, can_repair);
}

health::Findings ReplicaInspection::accept(const health::Monitor& monitor, std::int64_t step,
                                           const Merged& merged, bool can_repair) {
  const Due due = std::move(due_[step]);
  due_.erase(due_.begin(), due_.upper_bound(step));
  repairs_.clear();
  if (!merged) {
    const health::Missed missed{step, "the details of a replica have not arrived", "inspection"};
    return {health::NotCovered{.blocks = true}, missed};
  }
  if (monitor.settings().enforces && can_repair && !due.has_other_values)
    plan_repairs(due, *merged);
  if (merged->repairs.empty()) scales_.accept();
  note_agreement(due, *merged);
  note_own_state(*merged);
  last_ = *merged;
  vote_.remember(last_.unequal, last_.split);
  const bool is_final = out_of_turn_ && out_of_turn_->is_final;
  health::Findings found = findings_.accept(monitor, {step, can_repair, is_final}, last_);
  damaged_replicas_ += findings_.damaged_replicas();
  return found;
}

/// Until the repair, damage spreads between a parameter and its master weights.
void ReplicaInspection::plan_repairs(const Due& due, const Outcome& outcome) {
  Keys equal;
  for (const std::string& key : due.parameters | std::views::keys) {
    const bool is_own = outcome.own_state.contains(key) && outcome.own_state.at(key).contains("");
    if (due.has_masters && !is_own && !outcome.unequal.contains(key)) equal.push_back(key);
  }
  for (const auto& [donors, wanted] : outcome.repairs)
    repairs_.push_back({outcome.nonce, donors, {wanted.begin(), wanted.end()}, equal});
}

void ReplicaInspection::note_agreement(const Due& due, const Outcome& outcome) {
  std::set<std::string> names;
  for (const auto& [key, reported] : due.parameters) {
    names.insert(reported.name);
    if (outcome.unequal.contains(key) && outcome.unequal.at(key)) continue;
    agreed_versions_[key] = reported.version;
    if (!due.has_other_state && !outcome.own_state.contains(key)) origins_[key] = 0;
  }
  compared_ = std::ssize(names);
}

/// State that was damaged just before a check reaches its parameter by the next one. So state that
/// differs twice while its parameter stays equal is each rank's own.
void ReplicaInspection::note_own_state(const Outcome& outcome) {
  for (const auto& [key, names] : outcome.own_state) {
    for (const std::string& name : names) {
      if (last_.own_state.contains(key) && last_.own_state.at(key).contains(name))
        own_state_.emplace(key, name);
    }
  }
}

void ReplicaInspection::begin_out_of_turn(bool is_final) {
  out_of_turn_ = {is_final, std::exchange(due_, {})};
}

void ReplicaInspection::end_out_of_turn() {
  if (auto ended = std::exchange(out_of_turn_, std::nullopt)) due_ = std::move(ended->periodic);
}

void ReplicaInspection::note_origins(const NamedTensors& values) {
  Numbers added;
  Checksums checksums;
  for (const auto& [key, tensor] : values) {
    if (!origins_.contains(key)) checksums.add(tensor, added[key]);
  }
  checksums.finish();
  origins_.merge(added);
}

void ReplicaInspection::note_loaded_state(std::int64_t mark) {
  for (auto& [key, origin] : origins_) origin = verify::hash_of_text(concat(origin, " ", mark));
  for (auto& [step, due] : due_) due.has_other_state = true;
}

void ReplicaInspection::after_load() {
  confirmation().after_load();
  forget_origins();
  for (auto& [step, due] : due_) due.has_other_state = due.has_other_values = true;
  repairs_.clear();
}

std::set<std::string> ReplicaInspection::drop_learnt(std::int64_t step,
                                                     const std::set<std::string>& names) {
  std::set<std::string> keys;
  for (const auto& [key, reported] : due_[step].parameters) {
    if (reported.is_learnt && names.contains(reported.name)) keys.insert(key);
  }
  for (const std::string& key : keys) due_[step].parameters.erase(key);
  return keys;
}

RepairedTensors ReplicaInspection::repairable(const HeldParameters& parameters) const {
  RepairedTensors tensors;
  for (const auto& [key, held] : std::views::zip(keys_of(parameters), parameters)) {
    const at::Tensor values = comparable_values(held);
    if (!values.defined()) continue;
    auto& own = tensors[key] = shared_state(key, held);
    own[""] = values;
    if (const auto differing = last_.own_state.find(key); differing != last_.own_state.end())
      std::erase_if(own, [&](const auto& each) { return differing->second.contains(each.first); });
    if (!own.contains("")) tensors.erase(key);
  }
  return tensors;
}

}  // namespace byzccl::torch::replicas
