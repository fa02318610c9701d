// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/running_statistics.hpp"

#include <ATen/ATen.h>
#include <ATen/MemoryOverlap.h>
#include <ATen/OpMathType.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/impl/LocalDispatchKeySet.h>

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <cstddef>
#include <exception>
#include <limits>
#include <map>
#include <set>
#include <utility>

#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch::replicas {

/// Statistics of one dtype and device.
struct StatisticsGroup {
  /// The variance and the mean of each layer in turn; or else single statistics, whose usual scale
  /// is unknown.
  std::vector<at::Tensor> tensors;
  bool has_pairs = false;
  /// Whether a training pass may use the values, as a normalizer of observations does. BatchNorm,
  /// which has a counter of batches, uses only those of the batch.
  bool is_read = false;
};

namespace {

constexpr std::string_view kMeanSuffix = "running_mean";
constexpr std::string_view kVarianceSuffix = "running_var";
constexpr std::string_view kCounterSuffix = "num_batches_tracked";
/// The first updates move the statistics from their initial values to those of the data.
constexpr std::int64_t kSettlingUpdates = 10;
constexpr double kRuinousGrowth = 10;
/// It applies during those updates, and after a growth, which may be a lasting change of the data.
/// It also applies in the replays of a CUDA graph, in which the ranks cannot compare their growths.
constexpr double kAbsurdGrowth = 1000;
/// A step may pass one bad batch through a layer several times, as for two views of a picture.
constexpr std::int64_t kMostRefusals = 4;
/// A growth within so many updates of another one recurs, and so belongs to the data.
constexpr std::int64_t kUpdatesUntilIsolated = 1000;
/// The hosts of GPUs learn of a growth late. After so many updates, it no longer returns.
constexpr int kUpdatesUntilStale = 16;
/// A step has up to three calls of compare_ranks().
constexpr int kMostPolls = 3 * kUpdatesUntilStale;
constexpr double kInfinity = std::numeric_limits<double>::infinity();
/// The variance of a layer without input decays to 0. Its return to the initial 1 is no damage.
constexpr double kLeastScale = 1 / kRuinousGrowth;

/// The caller's modes must not decide the kind or dtype of tensors that outlast the call.
struct PlainOperators {
  c10::InferenceMode no_inference{false};
  at::NoGradGuard no_grad;
  c10::impl::ExcludeDispatchKeyGuard no_autocast{c10::autocast_dispatch_keyset};
};

bool is_plain_buffer(const at::Tensor& buffer) {
  return buffer.defined() && !buffer.key_set().has(c10::DispatchKey::Python) &&
         (buffer.is_cpu() || buffer.is_cuda()) && buffer.layout() == at::kStrided &&
         !buffer.is_nested() && !buffer.is_inference();
}

bool can_be_restored(const at::Tensor& buffer) {
  return is_plain_buffer(buffer) && buffer.is_floating_point() && buffer.itemsize() > 1 &&
         buffer.numel() > 0 && at::has_internal_overlap(buffer) != at::MemOverlap::Yes;
}

bool have_same_type(const at::Tensor& one, const at::Tensor& other) {
  return one.scalar_type() == other.scalar_type() && one.device() == other.device();
}

std::vector<StatisticsGroup> group_statistics(const RunningStatistics::Buffers& buffers) {
  std::map<std::string_view, std::pair<at::Tensor, at::Tensor>> layers;
  std::set<std::string_view> counting;
  for (const auto& [name, buffer] : buffers) {
    if (name.ends_with(kCounterSuffix))
      counting.insert(std::string_view(name).substr(0, name.size() - kCounterSuffix.size()));
    if (!is_running_statistic(name) || !can_be_restored(buffer)) continue;
    const bool is_mean = name.ends_with(kMeanSuffix);
    const std::size_t length = name.size() - (is_mean ? kMeanSuffix : kVarianceSuffix).size();
    auto& [variance, mean] = layers[std::string_view(name).substr(0, length)];
    (is_mean ? mean : variance) = buffer;
  }
  std::vector<StatisticsGroup> groups;
  const auto add = [&](const at::Tensor& statistic, bool has_pairs, bool is_read) {
    if (!statistic.defined()) return;
    auto group = std::ranges::find_if(groups, [&](const StatisticsGroup& each) {
      return each.has_pairs == has_pairs && each.is_read == is_read &&
             have_same_type(each.tensors.front(), statistic);
    });
    if (group == groups.end()) group = groups.insert(group, {{}, has_pairs, is_read});
    group->tensors.push_back(statistic);
  };
  for (const auto& [prefix, layer] : layers) {
    const auto& [variance, mean] = layer;
    const bool is_pair = variance.defined() && mean.defined() && have_same_type(variance, mean);
    const bool is_read = is_pair && !counting.contains(prefix);
    add(variance, is_pair, is_read);
    add(mean, is_pair, is_read);
  }
  return groups;
}

bool is_captured(const StatisticsGroup& group) {
  return is_capturing(group.tensors.front().device());
}

/// flatten_dense_tensors() would make a view of each tensor, which takes longer than the copy.
at::Tensor concatenate(const StatisticsGroup& group) {
  std::vector<at::Tensor> flat;
  flat.reserve(group.tensors.size());
  for (const at::Tensor& each : group.tensors)
    flat.push_back(each.dim() == 1 ? each : each.flatten());
  return at::cat(flat);
}

/// The data has its own version, because autograd has saved the buffers and rejects a change.
void overwrite(const StatisticsGroup& group, at::TensorList values) {
  std::vector<at::Tensor> data;
  data.reserve(group.tensors.size());
  for (const at::Tensor& each : group.tensors) data.push_back(each.variable_data());
  at::_foreach_copy_(data, values);
}

}  // namespace

/// The state for one StatisticsGroup. It changes only in place, so that the replays of a CUDA graph
/// and ordinary steps can alternate.
class RunningStatistics::Layers {
 public:
  explicit Layers(const StatisticsGroup& group)
      : has_pairs_(group.has_pairs),
        kept_(concatenate(group)),
        views_(at::unflatten_dense_tensors(kept_, group.tensors)),
        grown_(kept_.clone()) {
    const at::TensorOptions integers = kept_.options().dtype(at::kLong);
    std::vector<at::Tensor> numbers;
    numbers.reserve(views_.size());
    for (const at::Tensor& each : views_)
      numbers.push_back(at::full({each.numel()}, std::ssize(numbers), integers));
    tensor_of_ = at::cat(numbers);
    const std::int64_t width = has_pairs_ ? 2 : 1;
    const std::int64_t layers = std::ssize(views_) / width;
    layer_of_ = tensor_of_.div(width, "floor");
    updates_ = at::zeros({layers}, integers);
    refusals_ = at::zeros({layers}, integers);
    since_growth_ = at::full({layers}, kUpdatesUntilIsolated, integers);
    scales_ = at::zeros({layers, width}, integers.dtype(at::toOpMathType(kept_.scalar_type())));
    growth_ = at::full({layers, 1}, kInfinity, scales_.options());
    initial_ = at::zeros({width}, scales_.options());
    initial_.narrow(0, 0, 1).fill_(1);
    undone_ = at::zeros({}, integers);
    undone_on_host_ = kept_.is_cpu() ? undone_ : undone_.cpu().pin_memory();
    grown_in_ = at::zeros({layers}, integers);
    if (!group.is_read) return;
    const at::Tensor none = at::zeros({layers}, integers.dtype(at::kBool));
    undone_growth_ = {kept_.clone(), none, none.clone()};
  }

  bool has_shapes_of(const StatisticsGroup& group) const {
    const auto sizes = [](const at::Tensor& each) { return each.sizes(); };
    return group.has_pairs == has_pairs_ && group.is_read == undone_growth_.has_value() &&
           std::ranges::equal(views_, group.tensors, {}, sizes, sizes);
  }
  bool fits(const StatisticsGroup& group) const {
    return has_shapes_of(group) && have_same_type(kept_, group.tensors.front());
  }
  /// Continues for the same layers in another dtype, or on another device.
  void take_over(const Layers& old) {
    kept_.copy_(old.kept_);
    updates_.copy_(old.updates_);
    refusals_.copy_(old.refusals_);
    since_growth_.copy_(old.since_growth_);
    growth_.copy_(old.growth_);
    scales_.copy_(old.scales_);
    undone_on_host_.copy_(undone_.copy_(old.undone_));
  }
  std::int64_t undone() const { return *undone_on_host_.const_data_ptr<std::int64_t>(); }

  void remember(const StatisticsGroup& group) {
    kept_.copy_(concatenate(group));
    if (!has_pairs_) return;
    growth_.fill_(is_captured(group) ? kAbsurdGrowth : kRuinousGrowth);
    growth_.view(-1).masked_fill_(updates_ < kSettlingUpdates, kAbsurdGrowth);
  }

  void resume_growth(const StatisticsGroup& group) {
    if (!undone_growth_) return;
    const auto& [start, is_hidden, is_resumed] = *undone_growth_;
    const at::Tensor now = concatenate(group);
    // Other values come from a load, or from a rank whose statistics have not grown.
    const at::Tensor is_same = scales_of((now != start).to(now.dtype())).eq(0).all(1);
    is_resumed.copy_(is_hidden & is_same);
    is_hidden.zero_();
    start.copy_(now);
    if (now.is_cpu() && !is_resumed.any().item<bool>()) return;
    const at::Tensor resumed = at::where(is_resumed.index_select(0, layer_of_), grown_, now);
    overwrite(group, at::unflatten_dense_tensors(resumed, group.tensors));
  }

  void undo_damage(const StatisticsGroup& group, bool limits_growth, std::int64_t step) {
    const at::Tensor now = concatenate(group);
    const at::Tensor before = scales_of(kept_);
    at::Tensor after = scales_of(now);
    at::Tensor has_ended;
    if (undone_growth_) {
      const auto& [start, is_hidden, is_resumed] = *undone_growth_;
      if (!limits_growth) is_resumed.zero_();
      const at::Tensor unit = units_of(before);
      has_ended = (after.div(unit).amax(1) <= scales_of(grown_).div_(unit).amax(1)) & is_resumed;
      after = at::where(has_ended.unsqueeze(1), before, after);
      is_resumed.zero_();
    }
    const at::Tensor is_broken = after.isinf().any(1) > before.isinf().any(1);
    const at::Tensor is_ruined = judge(before, after, is_broken, limits_growth);
    const at::Tensor is_restored = has_ended.defined() ? is_ruined | has_ended : is_ruined;
    if (now.is_cpu() && !is_restored.any().item<bool>()) {
      kept_.copy_(now);
      return;
    }
    const at::Tensor has_grown = is_ruined > is_broken;
    at::where_out(grown_, has_grown.index_select(0, layer_of_), now, grown_);
    grown_in_.masked_fill_(has_grown, is_captured(group) ? 0 : step);  // Replays are not counted.
    if (undone_growth_) undone_growth_->is_hidden.logical_or_(has_grown);
    undone_on_host_.copy_(undone_.add_(is_ruined.any()), /*non_blocking=*/true);
    kept_.copy_(at::where(is_restored.index_select(0, layer_of_), kept_, now));
    overwrite(group, views_);
  }

  /// These two wait for the device. The first returns 0 if no growth may return.
  std::int64_t last_growth() const { return grown_in_.max().item<std::int64_t>(); }
  double sum_of_growth(std::int64_t step) const {
    const at::Tensor values = grown_.masked_select(grown_in_.eq(step).index_select(0, layer_of_));
    return values.sum(at::kDouble).item<double>();
  }

  void return_growth(const StatisticsGroup& group, std::int64_t step) {
    const at::Tensor now = concatenate(group);
    // Where the growth has lasted, later passes have already brought it back.
    const at::Tensor is_lacking = scales_of(grown_).div_(units_of(scales_of(now))).amax(1) > 2;
    const at::Tensor returns =
        is_lacking & grown_in_.eq(step) & since_growth_.lt(kUpdatesUntilStale);
    at::where_out(kept_, returns.index_select(0, layer_of_), grown_, now);
    overwrite(group, views_);
  }

  void forget_growth() { grown_in_.zero_(); }

 private:
  struct UndoneGrowth {
    at::Tensor start;       ///< [elements] the values with which the last pass has begun
    at::Tensor is_hidden;   ///< [layers] whether that pass has left `grown_`, and was undone
    at::Tensor is_resumed;  ///< [layers] whether this pass has begun with `grown_`
  };

  /// Returns each layer's largest standard deviation and mean, with infinity for NaN. A single
  /// channel says too little, because healthy ones fall silent and return.
  at::Tensor scales_of(const at::Tensor& flat) const {
    const at::Tensor sizes = flat.abs().to(scales_.scalar_type()).nan_to_num_(kInfinity, kInfinity);
    at::Tensor scales = at::zeros_like(scales_);
    scales.view(-1).scatter_reduce_(0, tensor_of_, sizes, "amax");
    scales.select(1, 0).sqrt_();
    return scales;
  }

  /// Returns the scales in whose multiples a growth is measured.
  at::Tensor units_of(const at::Tensor& before) const {
    // Statistics that the program has reset may return to their earlier scale at once.
    const at::Tensor usual = at::maximum(before, scales_).clamp_min_(kLeastScale);
    return at::maximum(usual, usual.narrow(1, 0, 1));
  }

  /// Returns for each layer whether the update is undone.
  at::Tensor judge(const at::Tensor& before, const at::Tensor& after, const at::Tensor& is_broken,
                   bool limits_growth) {
    const at::Tensor limit = units_of(before).mul_(growth_);
    const at::Tensor knows_data = (before != initial_).any(1);
    const at::Tensor has_grown = (after > limit).any(1).logical_and_(knows_data) > is_broken;
    if (!limits_growth) has_grown.zero_();
    // Only the passes that update a layer count for it, because a model may use it rarely.
    const at::Tensor is_updated = (after != before).any(1) > is_broken;
    updates_.add_(is_updated).masked_fill_(has_grown, kSettlingUpdates - 1);
    at::Tensor is_ruined =
        (refusals_ < kMostRefusals).logical_and_(has_grown).logical_or_(is_broken);
    since_growth_.add_(is_updated).masked_fill_(has_grown, 0);
    // An ordinary update uses up the refusals, until the last growth is long past.
    refusals_.add_(has_grown)
        .masked_fill_(is_updated > has_grown, kMostRefusals)
        .masked_fill_(since_growth_ >= kUpdatesUntilIsolated, 0);
    at::where_out(scales_, is_ruined.unsqueeze(1), before, after);
    return is_ruined;
  }

  bool has_pairs_;
  at::Tensor kept_;                // [elements]
  std::vector<at::Tensor> views_;  // of `kept_`, one for each tensor
  at::Tensor grown_;               // [elements] as each layer's last undone growth had left them
  at::Tensor grown_in_;            // [layers] the step of that growth from 1 on, or 0 if it is lost
  at::Tensor tensor_of_;           // [elements]
  at::Tensor layer_of_;            // [elements]
  at::Tensor updates_;             // [layers]; after a growth, it lacks one to be settled
  at::Tensor refusals_;            // [layers] from kMostRefusals on, a growth stays
  at::Tensor since_growth_;        // [layers] updates
  at::Tensor growth_;              // [layers, 1] the largest that this pass may cause
  at::Tensor initial_;             // [tensors of a layer] the scales of a new layer
  at::Tensor scales_;              // [layers, tensors of a layer] after the last pass
  at::Tensor undone_;              // the number of passes
  at::Tensor undone_on_host_;
  std::optional<UndoneGrowth> undone_growth_;  // if the group is read
};

bool is_running_statistic(std::string_view name) {
  return name.ends_with(kMeanSuffix) || name.ends_with(kVarianceSuffix);
}

RunningStatistics::RunningStatistics(recovery::KeyStore* store, int voter)
    : store_(store), voter_(voter) {}
RunningStatistics::~RunningStatistics() = default;

bool RunningStatistics::follow(const std::vector<StatisticsGroup>& groups) {
  if (std::ranges::equal(groups_, groups, &Layers::fits)) return true;
  // State that a graph creates would have no values until its first replay.
  if (std::ranges::any_of(groups, is_captured)) return false;
  std::vector<Layers> renewed(groups.begin(), groups.end());
  if (std::ranges::equal(groups_, groups, &Layers::has_shapes_of)) {
    for (std::size_t i = 0; i < groups.size(); ++i) renewed[i].take_over(groups_[i]);
  }
  groups_ = std::move(renewed);
  return true;
}

void RunningStatistics::remember(const Buffers& buffers, std::int64_t step) {
  const PlainOperators plain;
  step_ = step + 1;
  remembered_.clear();
  std::vector<StatisticsGroup> groups = group_statistics(buffers);
  if (!follow(groups)) return;
  note_load(buffers);
  for (std::size_t i = 0; i < groups.size(); ++i) groups_[i].remember(groups[i]);
  remembered_ = std::move(groups);
  note_stamps(buffers);
}

void RunningStatistics::resume_growth() {
  const PlainOperators plain;
  const std::vector<StatisticsGroup> groups = std::exchange(remembered_, {});
  for (std::size_t i = 0; i < groups.size(); ++i) groups_[i].resume_growth(groups[i]);
}

void RunningStatistics::undo_damage(const Buffers& buffers, bool may_have_loaded) {
  const PlainOperators plain;
  remembered_.clear();
  const std::vector<StatisticsGroup> groups = group_statistics(buffers);
  if (!follow(groups)) return;
  const bool has_loaded = may_have_loaded && note_load(buffers);
  for (std::size_t i = 0; i < groups.size(); ++i)
    groups_[i].undo_damage(groups[i], !has_loaded, step_);
  note_stamps(buffers);
}

std::int64_t RunningStatistics::undone_in_all_groups() const {
  std::int64_t undone = 0;
  for (const Layers& each : groups_) undone += each.undone();
  return undone;
}

bool RunningStatistics::is_comparing() const {
  return store_ != nullptr && (undone_in_all_groups() != compared_ || polls_left_ > 0);
}

void RunningStatistics::compare_ranks(const Buffers& buffers) {
  if (!is_comparing()) return;
  const PlainOperators plain;
  const std::vector<StatisticsGroup> groups = group_statistics(buffers);
  if (std::ranges::any_of(groups, is_captured) || !follow(groups)) return;
  note_load(buffers);
  const std::int64_t undone = undone_in_all_groups();
  try {
    if (std::exchange(compared_, undone) != undone) post_growth();
    if (polls_left_ == 0) return;
    --polls_left_;
    if (!store_->has({concat(posted_step_, "/shared")})) return;
  } catch (const std::exception&) {  // Without a store, each growth counts as isolated.
    polls_left_ = 0;
    return;
  }
  polls_left_ = 0;
  for (std::size_t i = 0; i < groups.size(); ++i) groups_[i].return_growth(groups[i], posted_step_);
}

/// Ranks with the same values have had one growth, as under SyncBatchNorm.
void RunningStatistics::post_growth() {
  std::int64_t step = 0;
  for (const Layers& each : groups_) step = std::max(step, each.last_growth());
  if (step == 0) return;
  double sum = 0;
  for (const Layers& each : groups_) sum += each.sum_of_growth(step);
  const std::string voter = concat(voter_, " ");
  const std::string values = concat(" ", std::bit_cast<std::uint64_t>(sum));
  const std::string first = store_->put_first(concat(step), voter + values);
  if (!first.starts_with(voter) && !first.ends_with(values))
    store_->put(concat(step, "/shared"), voter);
  posted_step_ = step;
  polls_left_ = kMostPolls;
}

std::optional<std::int64_t> RunningStatistics::take_news() {
  constexpr std::int64_t kMostSingleNews = 100;  // Later warnings come when the count doubles.
  std::int64_t undone = 0;
  for (const Layers& each : groups_) undone = std::max(undone, each.undone());
  told_ = std::min(told_, undone);  // The count restarts if the model's layers change.
  if (undone == told_ || (told_ >= kMostSingleNews && undone < 2 * told_)) return std::nullopt;
  return told_ = undone;
}

bool RunningStatistics::has_run_again(const Buffers& buffers) const {
  return stamps_of(buffers, false) != others_ && stamps_of(buffers, true) == statistics_;
}

RunningStatistics::Stamps RunningStatistics::stamps_of(const Buffers& buffers, bool of_statistics) {
  Stamps stamps;
  for (const auto& [name, buffer] : buffers) {
    if (is_running_statistic(name) == of_statistics && is_plain_buffer(buffer) &&
        buffer.has_storage()) {
      stamps.emplace_back(buffer.storage().data(), buffer._version());
    }
  }
  return stamps;
}

bool RunningStatistics::note_load(const Buffers& buffers) {
  if (stamps_of(buffers, true) == statistics_) return false;
  for (Layers& each : groups_) each.forget_growth();
  return true;
}

void RunningStatistics::note_stamps(const Buffers& buffers) {
  statistics_ = stamps_of(buffers, true);
  others_ = stamps_of(buffers, false);
}

}  // namespace byzccl::torch::replicas
