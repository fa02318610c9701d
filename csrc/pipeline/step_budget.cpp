// SPDX-License-Identifier: MIT
// Implements StepBudget and BudgetUse.

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <iterator>
#include <mutex>
#include <span>
#include <utility>
#include <vector>

#include "csrc/pipeline/budget_use.hpp"

namespace byzccl {
namespace {

std::vector<int> without_last_zeros(std::span<const std::uint8_t> bytes) {
  std::vector<int> values(bytes.begin(), bytes.end());
  while (!values.empty() && values.back() == 0) values.pop_back();
  return values;
}

void load_bytes(const std::vector<int>& values, const char* name, int most,
                std::span<std::uint8_t> bytes) {
  BYZCCL_CHECK(values.size() <= bytes.size(), "a budget has at most ", bytes.size(), " ", name,
               ", got ", values.size());
  for (std::size_t i = 0; i < values.size(); ++i) {
    BYZCCL_CHECK(values[i] >= 0 && values[i] <= most, "a budget's ", name, " must be from 0 to ",
                 most, ", got ", values[i]);
    bytes[i] = static_cast<std::uint8_t>(values[i]);
  }
}

rules::OutlierHistory load_outliers(const StepBudget::Outliers& outliers) {
  BYZCCL_CHECK(outliers.steps >= 0 && outliers.steps < rules::kPeakHalfLife,
               "a budget's steps must be from 0 to ", rules::kPeakHalfLife - 1, ", got ",
               outliers.steps);
  BYZCCL_CHECK(outliers.pull >= 0 && outliers.pull <= rules::kMaxPull,
               "a budget's pull must be from 0 to ", rules::kMaxPull, ", got ", outliers.pull);
  rules::OutlierHistory loaded{.steps = outliers.steps, .pull = outliers.pull};
  load_bytes(outliers.peaks, "peaks", rules::kMaxByte, loaded.peaks);
  load_bytes(outliers.leads, "leads", rules::kMaxLead, loaded.leads);
  load_bytes(outliers.tails, "tails", rules::kMaxByte, loaded.tails);
  return loaded;
}

/// In version 1, a peak was the binary logarithm of a ratio to the `typical` reach. The other
/// fields of its outliers have no counterpart.
rules::OutlierHistory migrate_outliers(const std::vector<int>& peaks, double typical) {
  rules::OutlierHistory loaded = load_outliers({.peaks = peaks});
  for (std::uint8_t& peak : loaded.peaks) {
    const int absolute = std::min(peak + rules::exponent_of(typical), rules::kMaxByte);
    peak = static_cast<std::uint8_t>(peak > 0 && typical > 0 ? absolute : 0);
  }
  return loaded;
}

}  // namespace

struct StepBudget::State {
  std::mutex mutex;
  bool begins_step = true;
  bool has_run_eagerly = false;
  bool has_momentum = false;
  std::optional<double> lent_reach;  ///< for the next decision
  /// The history with which the next decision restarts. It travels as an argument of the kernel,
  /// because a copy from the host could wait for other ranks without a timeout.
  std::optional<rules::BudgetHistory> loaded;
  /// What this step has taken from `loaded`. A retry after a loss takes it again, because other
  /// ranks may not have decided before the loss.
  std::optional<rules::BudgetHistory> began_with;
  std::shared_ptr<Device> host;  ///< for BudgetUse::use_host(), because a new device restarts
  std::shared_ptr<Device> device;
  std::shared_ptr<void> memory;  ///< a rules::BudgetState on `device`
  int vectors = 0;
  bool is_in_graph = false;  ///< whether a CUDA graph uses `memory`

  /// A graph cannot take `loaded` as an argument, because every replay would load it again.
  void load_for_replays() {
    if (!is_in_graph || !loaded) return;
    rules::BudgetState state{};
    state.history = *std::exchange(loaded, std::nullopt);
    device->reader().write(memory.get(), &state, sizeof state);
  }
};

StepBudget::StepBudget(bool has_momentum) : state_(std::make_unique<State>()) {
  state_->has_momentum = has_momentum;
}

StepBudget::~StepBudget() = default;

void StepBudget::begin_step() {
  const std::lock_guard lock(state_->mutex);
  state_->begins_step = true;
  state_->began_with.reset();
}

StepBudget::History StepBudget::history() const {
  const std::lock_guard lock(state_->mutex);
  rules::BudgetState copy{};
  if (state_->loaded) {
    copy.history = *state_->loaded;
  } else if (state_->memory) {
    state_->device->reader().read(&copy, state_->memory.get(), sizeof copy);
    // The memory is arbitrary if a captured first decision has not been replayed yet.
    if (copy.history.steps < 0 || copy.history.steps > rules::kRecentSteps) return {};
    rules::end_step(rules::Solo{}, state_->vectors, copy);
  }
  History history;
  history.squared_norm = copy.history.squared_norm;
  history.typical_reach.assign(copy.history.recent, copy.history.recent + copy.history.steps);
  for (int i = 0; i < kMaxVectors; ++i) {
    if (copy.history.exceeded[i] != 0) history.exceeded.push_back(i);
  }
  const rules::OutlierHistory& outliers = copy.history.outliers;
  history.outliers = {without_last_zeros(outliers.peaks), without_last_zeros(outliers.leads),
                      outliers.steps, outliers.pull, without_last_zeros(outliers.tails)};
  return history;
}

void StepBudget::load(const History& history) {
  const int current = History().version;
  BYZCCL_CHECK(history.version >= 1 && history.version <= current,
               "a budget's version must be from 1 to ", current, ", got ", history.version);
  rules::BudgetHistory loaded;
  BYZCCL_CHECK(std::ssize(history.typical_reach) <= rules::kRecentSteps, "a budget keeps at most ",
               rules::kRecentSteps, " steps, got ", history.typical_reach.size());
  for (const double reach : history.typical_reach) {
    BYZCCL_CHECK(std::isfinite(reach) && reach > 0,
                 "the typical reach of a step must be finite and positive, got ", reach);
    loaded.recent[loaded.steps++] = reach;
  }
  for (const int rank : history.exceeded) {
    BYZCCL_CHECK(rank >= 0 && rank < kMaxVectors, "a budget has no rank ", rank);
    loaded.exceeded[rank] = 1;
  }
  BYZCCL_CHECK(std::isfinite(history.squared_norm) && history.squared_norm >= 0,
               "a squared norm must be finite and not negative, got ", history.squared_norm);
  loaded.squared_norm = history.squared_norm;
  loaded.outliers = history.version == 1
                        ? migrate_outliers(history.outliers.peaks, rules::recent_reach(loaded))
                        : load_outliers(history.outliers);
  const std::lock_guard lock(state_->mutex);
  state_->lent_reach.reset();
  state_->loaded = loaded;
  state_->load_for_replays();
}

void StepBudget::forget_loaded_ranks() {
  const std::lock_guard lock(state_->mutex);
  for (auto* const history : {&state_->loaded, &state_->began_with}) {
    if (!*history) continue;
    std::ranges::fill((*history)->exceeded, 0);
    (*history)->outliers = {};
  }
}

void StepBudget::lend(double typical_reach) {
  BYZCCL_CHECK(std::isfinite(typical_reach) && typical_reach >= 0,
               "a lent reach must be finite and not negative, got ", typical_reach);
  const std::lock_guard lock(state_->mutex);
  state_->lent_reach = typical_reach;
}

rules::BudgetCall list_voters(const Votes& votes) {
  rules::BudgetCall call{.vectors = votes.ranks};
  std::ranges::transform(votes.voters, std::begin(call.vector),
                         [](int voter) { return static_cast<std::uint8_t>(voter); });
  std::ranges::fill(call.weight, 1.0);
  std::ranges::copy(votes.weights, std::begin(call.weight));
  return call;
}

BudgetUse::BudgetUse(std::shared_ptr<StepBudget> budget, bool widens, std::optional<double> ceiling)
    : budget_(std::move(budget)), widens_(widens), ceiling_(ceiling) {
  if (!budget_) return;
  const std::lock_guard lock(budget_->state_->mutex);
  begins_step_ = std::exchange(budget_->state_->begins_step, false);
}

void BudgetUse::use_device(std::shared_ptr<Device> device, bool is_captured) {
  device_ = std::move(device);
  is_captured_ = is_captured;
  if (!budget_ || is_captured) return;
  const std::lock_guard lock(budget_->state_->mutex);
  budget_->state_->has_run_eagerly = true;
}

std::shared_ptr<Device> BudgetUse::use_host() {
  if (!budget_) return make_cpu_device();
  const std::lock_guard lock(budget_->state_->mutex);
  std::shared_ptr<Device>& host = budget_->state_->host;
  if (!host) host = make_cpu_device();
  return device_ = host;
}

bool BudgetUse::can_be_captured() const {
  if (!budget_) return true;
  const std::lock_guard lock(budget_->state_->mutex);
  return budget_->state_->has_run_eagerly;
}

rules::BudgetState* BudgetUse::state() const {
  if (!budget_) return nullptr;
  StepBudget::State& state = *budget_->state_;
  const std::lock_guard lock(state.mutex);
  return state.device == device_ ? static_cast<rules::BudgetState*>(state.memory.get()) : nullptr;
}

std::optional<rules::BudgetCall> BudgetUse::next(const Plan& plan, const Votes& votes,
                                                 std::shared_ptr<void>& record) {
  if (!budget_ || !plan.separable) return std::nullopt;
  StepBudget::State& state = *budget_->state_;
  const std::lock_guard lock(state.mutex);
  rules::BudgetCall call = list_voters(votes);
  // Ranks that continue after a loss have a new device, and may have been at different steps.
  if (state.device != device_ || state.vectors != votes.ranks) {
    state.memory = device_->allocate(sizeof(rules::BudgetState));
    state.device = device_;
    state.vectors = votes.ranks;
    if (state.began_with) call.history = *state.began_with;
    call.restarts = true;
    state.is_in_graph = false;
  } else if (is_captured_) {
    state.is_in_graph = true;
    state.load_for_replays();
  }
  if (state.loaded && !is_captured_) {
    call.history = *state.loaded;
    call.restarts = true;
    state.began_with = std::exchange(state.loaded, std::nullopt);
  }
  record = device_->allocate(rules::budget_record_size(votes.ranks) * sizeof(double));
  call.state = static_cast<rules::BudgetState*>(state.memory.get());
  call.record = static_cast<double*>(record.get());
  call.zeros = zeros_;
  call.widens = widens_;
  call.has_momentum = state.has_momentum;
  call.lent_reach = std::exchange(state.lent_reach, std::nullopt).value_or(call.lent_reach);
  if (ceiling_) call.ceiling = *ceiling_ * *ceiling_;
  call.begins_step = std::exchange(begins_step_, false);
  return call;
}

}  // namespace byzccl
