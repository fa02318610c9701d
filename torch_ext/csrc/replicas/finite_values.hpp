// SPDX-License-Identifier: MIT
// The inspection that finds NaN and infinity in the model, and values that have become absurd.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "csrc/health/inspections/damage.hpp"
#include "torch_ext/csrc/replicas/held_parameter.hpp"

namespace byzccl::torch::replicas {

/// A tensor that a checkpoint would hold.
struct SavedTensor {
  std::string name;
  /// It gives the whole shape and the version. It may be undefined, sparse, complex or in FP8.
  at::Tensor tensor;
  bool is_trained = false;
  bool is_parameter = false;  ///< false for a buffer, an optimizer's state and master weights
  /// The index of the earlier tensor for which an optimizer keeps this one.
  std::optional<std::size_t> state_of = std::nullopt;
  std::uintptr_t model = 0;  ///< It tells the tensors of two models that have the same name apart.
  /// This rank's dense values, if `tensor` does not hold them itself. Nothing is read if they are
  /// undefined.
  std::optional<at::Tensor> local_values = std::nullopt;
  bool is_of_copy = false;  ///< as in health::Damage
};

struct SavedModel {
  /// Has the first two members of health::Extreme.
  using Shard = std::pair<std::string, std::string>;

  std::vector<SavedTensor> tensors = {};
  bool knows_modules = true;    ///< If false, there are only the optimizers' tensors.
  bool has_unreadable = false;  ///< whether floats were left out, because they cannot be read
  bool shards_state = false;    ///< whether each rank has another part of the optimizers' state
  /// Describes the tensor with this index, of which this rank has a part with an unusual value.
  std::function<Shard(std::size_t index)> shard_of = {};
};

/// Returns the parameters, their state and the buffers of a model without shards.
SavedModel saved_model(const HeldParameters& parameters,
                       const std::vector<std::pair<std::string, at::Tensor>>& buffers);

/// A shard has no replica, and replicas that are all NaN are equal, so only this finds them.
///
/// Reading waits for the devices, inside Reporter::block(), and throws what torch throws.
class FiniteValues {
 public:
  static constexpr const char* kName = health::kFiniteValues;

  using Report = health::ValueSearch::Report;
  using Merged = health::DamageJudge::Merged;

  /// health::DamageJudge merges the reports.
  Report report(const health::Monitor& monitor, const SavedModel& model);
  /// As in health::DamageJudge.
  health::Findings judge(const health::Monitor& monitor, std::int64_t step, const Merged& merged,
                         bool repairs, const std::function<bool()>& knows_modules = {});

  /// Returns the damage that this rank can tell without the others.
  std::optional<health::Damage> search(const health::Monitor& monitor, const SavedModel& model);
  /// Reads the weights of a model that is being freed.
  void read_freed(const health::Monitor& monitor, const SavedModel& model);
  /// Like search(), for what read_freed() has read since the last search of a known model.
  std::optional<health::Damage> damage_of_freed() const { return freed_.alone(); }

  /// Call it when the monitor resumes.
  void resume() { judge_ = {}; }
  /// The model may have got other values, and the checkpoint may bring masks of its own.
  void after_load();

 private:
  class Reading;
  using Key = std::tuple<std::uintptr_t, std::string, std::vector<std::int64_t>>;
  struct Counts {
    std::int64_t nan = 0;
    std::int64_t above = 0;  // the elements that are +inf
    std::int64_t below = 0;

    std::int64_t sum() const { return nan + above + below; }
  };
  struct Size {
    double largest = 0;
    // That of a frozen parameter, which shows whether the program has written to it.
    std::int64_t version = 0;
  };

  health::ValueSearch search_all(const health::Monitor& monitor, const SavedModel& model);

  std::map<Key, Counts> allowed_;
  std::map<Key, std::int64_t> at_first_;  // the values that were not finite in the first search
  std::map<Key, Size> sizes_;
  // The sizes that count once the other shards have explained these extremes.
  std::map<std::tuple<std::string, std::string, double>, std::pair<Key, Size>> doubted_;
  health::ValueSearch freed_;
  health::DamageJudge judge_;
};

}  // namespace byzccl::torch::replicas
