// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/finite_values.hpp"

#include <ATen/ATen.h>
#include <ATen/core/grad_mode.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <limits>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/replicas/measurements.hpp"
#include "torch_ext/csrc/replicas/running_statistics.hpp"
#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch::replicas {
namespace {

using health::Damage;
using health::Extreme;

/// Only a jump beyond these is damage. State may hold squares.
constexpr double kLargestWeight = 0x1p40, kLargestState = 0x1p60;
/// A flip of the top exponent bit multiplies an ordinary value by 2^128, into this range.
constexpr double kLeastFlipped = 0x1p105, kMostFlipped = 0x1p127;
constexpr const char* kUnreadableValues = "NaN in sparse, 8-bit or subclassed tensors";

struct FloatFormat {
  double largest = 0;
  double epsilon = 0;
};

template <class Float>
FloatFormat format_of() {
  using Limits = std::numeric_limits<Float>;
  return {static_cast<double>(Limits::max()), static_cast<double>(Limits::epsilon())};
}

FloatFormat format_of(const at::Tensor& values) {
  const at::ScalarType type = values.scalar_type();
  if (type == at::kHalf) return format_of<at::Half>();
  if (type == at::kBFloat16) return format_of<at::BFloat16>();
  return type == at::kFloat ? format_of<float>() : format_of<double>();
}

/// Whether it is a power of ten, as programs choose them.
bool is_round(double size, const at::Tensor& values) {
  const double power = std::pow(10.0, std::nearbyint(std::log10(size)));
  return std::abs(size - power) <= format_of(values).epsilon * std::max(size, power);
}

/// Returns the floats that this rank stores as a dense, real tensor, or else an undefined one.
at::Tensor stored_floats(const SavedTensor& saved, health::ValueSearch& found) {
  at::Tensor values = saved.local_values.value_or(saved.tensor);
  if (!values.defined() || values.is_meta() || values.numel() == 0) return {};
  if (!values.is_floating_point() && !values.is_complex()) return {};
  if (values.scalar_type() == at::kFloat4_e2m1fn_x2) return {};  // It has only finite values.
  if (values.is_sparse()) values = values.detach().coalesce();
  if (values.layout() != at::kStrided && !values.is_mkldnn()) values = values.detach().values();
  if (values.numel() == 0) return {};
  if (has_plain_values(values)) return values.is_complex() ? as_real(values.detach()) : values;
  found.gaps.insert(kUnreadableValues);
  return {};
}

}  // namespace

/// One pass over the tensors of a model. The host may run other code while it waits for a device,
/// so it keeps no iterator into the owner's maps.
class FiniteValues::Reading {
 public:
  Reading(FiniteValues& owner, const health::Monitor& monitor, const SavedModel& model)
      : owner_(owner), monitor_(monitor), model_(model) {}

  void run() {
    std::vector<at::Tensor> all;
    std::vector<at::Tensor> usual;
    std::vector<double> sizes;
    wait_for([&] {
      for (const SavedTensor& saved : model_.tensors) {
        const at::Tensor& values = all.emplace_back(stored_floats(saved, found));
        if (values.defined() && is_usual_float(values)) usual.push_back(values);
      }
      sizes = torch::largest_magnitudes(usual);
    });
    auto next_size = sizes.begin();
    for (std::size_t index = 0; index < all.size(); ++index) {
      if (!all[index].defined()) continue;
      found.has_read = true;
      const SavedTensor& saved = model_.tensors[index];
      Item item{index, saved, model_.tensors.at(saved.state_of.value_or(index)), all[index]};
      if (is_usual_float(item.values)) {
        item.size = *next_size++;
      } else {  // Only one tensor in FP8 has a copy in float32 at a time.
        wait_for([&] {
          item.values = item.values.to(at::kFloat);
          item.size = torch::largest_magnitudes({item.values}).front();
        });
      }
      read(item);
    }
  }

  health::ValueSearch found;
  std::map<Key, Counts> allowed;  ///< the values that these tensors may have

 private:
  struct Item {
    std::size_t index;
    const SavedTensor& saved;
    const SavedTensor& parameter;  // the one whose state it is, or else itself
    at::Tensor values;
    double size = 0;  // the largest absolute value

    bool is_state() const { return saved.state_of.has_value(); }
    Key key_of_size() const {
      return {parameter.model, saved.name, saved.local_values.value_or(saved.tensor).sizes().vec()};
    }
  };

  void wait_for(const std::function<void()>& work) const {
    monitor_.reporter().block([&] {
      const at::NoGradGuard no_grad;
      work();
    });
  }

  /// Returns which of the values that a tensor has when it is first seen may be intended.
  static Counts allowance(const SavedTensor& saved, Counts first) {
    if (is_running_statistic(saved.name)) return {};
    if (saved.is_trained || saved.is_of_copy) first.nan = 0;
    return first;
  }

  /// ZeRO-3 pads gradients with uninitialized memory, which reaches its flat master weights.
  static bool may_be_padding(const SavedTensor& parameter, std::int64_t count) {
    const bool is_copy = parameter.is_trained && !parameter.is_parameter;
    if (!is_copy || count == 0) return false;
    return parameter.tensor.dim() == 1 && 100 * count < parameter.tensor.numel();
  }

  /// A program may reset a number such as its best loss to infinity at any time.
  static bool may_be_bound(const SavedTensor& saved, const Counts& now) {
    if (now.above + now.below == 0 || saved.is_trained) return false;
    return saved.tensor.numel() == 1 && !is_running_statistic(saved.name);
  }

  static bool exceeds(const Item& item, const Counts& now, const Counts& limit) {
    if (item.is_state()) {  // A single number may be a bound, such as the best loss.
      const bool is_bound = item.saved.tensor.numel() == 1 && item.parameter.tensor.numel() > 1;
      return (is_bound ? now.nan : now.sum()) > limit.sum();
    }
    const bool is_mask = !item.saved.is_trained && limit.above + limit.below > 0;  // It may grow.
    return now.nan > limit.nan || (now.sum() > limit.sum() && !is_mask);
  }

  Damage::Place place_of(const Item& item, const Counts& now) const {
    if (now.below == now.sum() && now.below > (item.saved.is_trained ? 1 : 0))
      return Damage::Place::kMask;
    if (item.is_state() && model_.shards_state) return Damage::Place::kUncompared;
    if (item.saved.is_trained) return Damage::Place::kTrained;
    return item.saved.is_parameter ? Damage::Place::kUncompared : Damage::Place::kBuffer;
  }

  /// A parameter with state may be frozen only for now, as a discriminator is.
  bool is_trained(const Item& item) const {
    return item.saved.is_trained || is_running_statistic(item.saved.name) ||
           std::ranges::any_of(model_.tensors, [&](const SavedTensor& each) {
             return each.state_of == item.index;
           });
  }

  /// Returns nothing unless the values are a part of the tensor.
  std::optional<Extreme> extreme_of(const Item& item, double value) const {
    if (!item.saved.local_values || item.values.numel() >= item.saved.tensor.numel())
      return std::nullopt;
    if (!model_.shard_of) return Extreme{item.saved.name, "", value};
    const auto [tensor, shard] = model_.shard_of(item.index);
    return Extreme{tensor, shard, value};
  }

  /// A program fills masks and bounds with one huge number, which no flipped bit does.
  bool may_be_constant(const Item& item, const FiniteRange& range, double limit) const {
    if (range.high > limit && !item.is_state()) return false;
    const double value = range.high > limit ? range.high : range.low;
    bool is_repeated = false;
    wait_for([&] { is_repeated = count_equal(item.values, value) > 1; });
    return is_repeated || std::abs(value) == format_of(item.values).largest;
  }

  /// A damaged checkpoint has no earlier size to compare with, but one arbitrary huge value.
  bool is_lone_spike(const Item& item, double limit) const {
    if (is_round(item.size, item.values) || item.size >= format_of(item.values).largest)
      return false;
    bool is_alone = false;
    wait_for([&] { is_alone = count_finite_beyond(item.values, limit) == 1; });
    return is_alone;
  }

  FiniteRange range_of(const Item& item) const {
    FiniteRange range;
    wait_for([&] { range = finite_range(item.values); });
    return range;
  }

  Counts count(const Item& item) const {
    NonFinite counts{};
    if (!std::isfinite(item.size)) wait_for([&] { counts = count_non_finite({item.values})[0]; });
    return {counts[0], counts[1], counts[2]};
  }

  void note_allowance(const SavedTensor& saved, const Key& key, const Counts& now) {
    const auto known = owner_.allowed_.find(key);
    const Counts limit = known == owner_.allowed_.end() ? allowance(saved, now) : known->second;
    allowed[key] = limit;
    if (std::min(limit.nan + limit.above, now.nan + now.above) > 0)
      found.gaps.insert("values that were NaN or +inf from the start");
    if (saved.is_trained && std::min(limit.below, now.below) > 0)
      found.gaps.insert("weights that were -inf from the start");
  }

  void read(Item& item) {
    const SavedTensor& saved = item.saved;
    if (item.is_state() && item.size <= kLargestState) {  // Most tensors end here.
      owner_.sizes_[item.key_of_size()] = {item.size};
      return;
    }
    const Counts now = count(item);
    const Key key{item.parameter.model, item.parameter.name, item.parameter.tensor.sizes().vec()};
    if (!item.is_state()) note_allowance(saved, key, now);
    std::optional<Extreme> extreme;
    if (now.below > 0) extreme = extreme_of(item, -std::numeric_limits<double>::infinity());
    if (extreme) found.extremes.push_back(*extreme);
    // The recipe clears the padding of gradients, so that of weights stays as it began.
    const bool is_fixed = monitor_.settings().enforces && !item.is_state();
    const bool has_grown =
        is_fixed && now.sum() > owner_.at_first_.try_emplace(key, now.sum()).first->second;
    if (may_be_padding(item.parameter, now.sum()) && !has_grown) {
      found.gaps.insert("a few non-finite values in master weights, which may be padding");
    } else if (may_be_bound(saved, now)) {
      found.gaps.insert("single numbers that are infinite, which may be bounds");
    } else if (now.sum() > 0 &&
               exceeds(item, now, allowed.contains(key) ? allowed[key] : Counts())) {
      const Damage damage{saved.name, place_of(item, now), 0, is_trained(item), saved.is_of_copy};
      if (extreme && now.sum() == 1) {
        found.doubts.push_back({damage, *extreme});
      } else {
        found.damages.push_back(damage);
      }
    } else if (item.is_state() && may_be_padding(item.parameter, 1)) {
      if (item.size > kLargestState)
        found.gaps.insert("huge values in the state of master weights");
    } else if (saved.is_trained || saved.is_parameter) {
      if (now.sum() > 0) {
        const FiniteRange range = range_of(item);
        item.size = std::max(std::abs(range.low), std::abs(range.high));
      }
      follow_size(item);
    }
  }

  /// Remembers the size unless it has jumped, and adds to `found` if it is huge.
  void follow_size(const Item& item) {
    const Key key = item.key_of_size();
    const bool changes = item.saved.is_trained || item.saved.is_of_copy;
    const Size now{item.size, changes ? 0 : version_of(item.saved.tensor)};
    const double least = item.is_state() ? kLargestState : kLargestWeight;
    if (item.size <= least) {
      owner_.sizes_[key] = now;
      return;
    }
    const bool is_known = owner_.sizes_.contains(key);
    Size before = is_known ? owner_.sizes_.at(key) : now;
    // An optimizer creates its state after the first check. One number may be a bound.
    if (!is_known && item.values.numel() > 1 &&
        (item.is_state() || (changes && is_lone_spike(item, least))))
      before = {};
    const double limit = std::max(least, health::kDamagingJump * before.largest);
    const bool is_unexplained = item.size > limit && before.version == now.version;
    const FiniteRange range = range_of(item);
    const bool is_high = range.high > limit || range.high > -range.low;
    std::optional<Extreme> extreme = extreme_of(item, is_high ? range.high : range.low);
    if (!is_unexplained || may_be_constant(item, range, limit)) {
      owner_.sizes_[key] = now;
      found.gaps.insert(health::kHugeConstants);
      if (!extreme) return;
      extreme->is_accepted = true;
      found.extremes.push_back(*extreme);
      return;
    }
    const Damage damage{item.saved.name, place_of(item, {}), item.size, is_trained(item),
                        item.saved.is_of_copy};
    if (!extreme) {
      found.damages.push_back(damage);
      return;
    }
    extreme->may_repeat = item.is_state() || range.high <= limit;
    extreme->is_first = !item.is_state() && !is_known;
    const bool is_flipped =
        kLeastFlipped < item.size && item.size < kMostFlipped && !is_round(item.size, item.values);
    found.doubts.push_back({damage, *extreme, is_flipped || !extreme->may_repeat});
    found.extremes.push_back(*extreme);
    owner_.doubted_[{extreme->tensor, extreme->shard, extreme->value}] = {key, now};
  }

  FiniteValues& owner_;
  const health::Monitor& monitor_;
  const SavedModel& model_;
};

SavedModel saved_model(const HeldParameters& parameters,
                       const std::vector<std::pair<std::string, at::Tensor>>& buffers) {
  SavedModel model;
  std::map<std::string, std::uintptr_t> uses;  // A program may repeat a name.
  const auto add = [&](const std::string& name, const at::Tensor& tensor, bool is_parameter) {
    const bool is_trained = tensor.defined() && tensor.requires_grad();
    model.tensors.push_back({name, tensor, is_trained, is_parameter, std::nullopt, uses[name]++});
  };
  for (const HeldParameter& held : parameters) add(held.name, held.parameter, true);
  for (const auto& [name, buffer] : buffers) add(name, buffer, false);
  for (std::size_t index = 0; index < parameters.size(); ++index) {
    for (const auto& [key, state] : parameters[index].state) {
      const std::string name = "the optimizer's state['" + key + "'] of " + parameters[index].name;
      model.tensors.push_back({name, state, true, false, index});
    }
  }
  return model;
}

health::ValueSearch FiniteValues::search_all(const health::Monitor& monitor,
                                             const SavedModel& model) {
  Reading reading(*this, monitor, model);
  if (!model.knows_modules) reading.found.gaps.insert("NaN in tensors that no optimizer holds");
  if (model.has_unreadable) reading.found.gaps.insert(kUnreadableValues);
  reading.run();
  allowed_ = std::move(reading.allowed);
  if (model.knows_modules) freed_ = {};
  return std::move(reading.found);
}

FiniteValues::Report FiniteValues::report(const health::Monitor& monitor, const SavedModel& model) {
  return search_all(monitor, model).report();
}

std::optional<Damage> FiniteValues::search(const health::Monitor& monitor,
                                           const SavedModel& model) {
  return search_all(monitor, model).alone();
}

void FiniteValues::read_freed(const health::Monitor& monitor, const SavedModel& model) {
  Reading reading(*this, monitor, model);
  reading.run();
  for (Damage& each : reading.found.damages) freed_.damages.push_back(std::move(each));
  for (auto& each : reading.found.doubts) freed_.doubts.push_back(std::move(each));
}

health::Findings FiniteValues::judge(const health::Monitor& monitor, std::int64_t step,
                                     const Merged& merged, bool repairs,
                                     const std::function<bool()>& knows_modules) {
  for (const Extreme& mask : merged.masks) {
    if (const auto explained = doubted_.extract({mask.tensor, mask.shard, mask.value}))
      sizes_[explained.mapped().first] = explained.mapped().second;
  }
  return judge_.judge(monitor, step, merged, repairs, knows_modules);
}

void FiniteValues::after_load() {
  allowed_.clear();
  at_first_.clear();
  sizes_.clear();
  doubted_.clear();
  freed_ = {};
}

}  // namespace byzccl::torch::replicas
