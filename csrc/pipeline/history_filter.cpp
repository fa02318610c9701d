// SPDX-License-Identifier: MIT
// Implements HistoryFilter and HistoryStep. Deciding on accumulated gradients follows Allen-Zhu,
// Ebrahimian, Li, Alistarh, "Byzantine-Resilient Non-Convex Stochastic Gradient Descent", ICLR
// 2021.

#include <algorithm>
#include <bitset>
#include <byzccl/error.hpp>
#include <byzccl/threat.hpp>
#include <cmath>
#include <cstddef>
#include <functional>
#include <iterator>
#include <mutex>
#include <random>
#include <utility>

#include "csrc/device/cpu/float_mode.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/pipeline/decide.hpp"
#include "csrc/pipeline/history_record.hpp"
#include "csrc/pipeline/history_step.hpp"

namespace byzccl {
namespace {

// Reaches, noise and peaks are squared lengths.
constexpr double kHistoryDecay = 0.98;
constexpr double kSquaredDecay = kHistoryDecay * kHistoryDecay;
constexpr double kScaleDecay = 0.9;
constexpr double kPeakDecay = 0.998;
constexpr double kClipped = 2;        ///< a present reach, in typical peaks
constexpr double kOutlying = 16;      ///< the same
constexpr double kHighestPeak = 1e6;  ///< Corrupt batches visit all ranks too.
constexpr double kRecorded = 9;       ///< the most that a history records of a present reach
constexpr double kBiased = 3;         ///< the reach of a history, in typical ones
constexpr double kStillBiased = 0.5;  ///< scales the limits for a rank that was biased before
constexpr double kBiasMargin = 7;
constexpr double kNoisy = 2.5;    ///< a rank's noise, in typical ones
constexpr double kOpposing = 14;  ///< steps against the others, beyond the typical number
/// The definition keeps an increment below 16. Only rounding or a false distance gives more.
constexpr double kLongestIncrement = 25;
constexpr double kFarthestHistories =
    4 * kLongestIncrement / ((1 - kHistoryDecay) * (1 - kHistoryDecay));

constexpr std::size_t kSketchSize = rules::kSketchValues;
/// A history has one sketch of what has counted in the results, and one of the rest. So a vector
/// that was left out can never cancel one that was not.
constexpr std::size_t kHistorySize = 2 * kSketchSize;

/// A state begins with the negative of its version, unless that is 1, as in release 0.4.0.
constexpr int kStateVersion = 3;

/// The values that precede the distances in a record of that version.
std::size_t count_stored_scalars(int version, int size) {
  if (version == kStateVersion) return HistoryRecord::count_scalars(size);
  return 2 + (version == 1 ? 5 : 7) * static_cast<std::size_t>(size);
}

/// Version 1 stored S, T, [size] each of noise, one peak, the sum of the outliers that had passed,
/// opposing steps and marks, and then the distances. Version 2 had nothing between the marks and
/// the distances.
std::vector<double> migrate_record(std::span<const double> old, int version, int size) {
  std::vector<double> values(HistoryRecord::count_values(size));
  const HistoryRecord record(values, size);
  const auto n = static_cast<std::size_t>(size);
  const std::span<const double> scalars = old.first(count_stored_scalars(version, size));
  std::ranges::copy(old.subspan(scalars.size()), record.distances.begin());
  std::ranges::copy(version == 1 ? scalars.first(2 + 2 * n) : scalars, values.begin());
  if (version == 1) std::ranges::copy_backward(scalars.subspan(2 + 3 * n), record.biased.end());
  for (std::size_t row = 0; row < n; ++row) {
    const double peak = record.peaks[0][row];
    if (peak > kOutlying && record.scale > 0)
      record.outlier_peaks[row] = rules::exponent_of(peak * record.scale);
    if (version > 1) continue;
    // A high peak counts three times only if other outliers of its size have passed.
    const double others = (old[2 + 2 * n + row] - peak) / 2;
    record.peaks[1][row] = record.peaks[2][row] =
        std::min(peak, std::max(std::sqrt(kOutlying), others));
  }
  return values;
}

/// The lower median of the voters' squared norms.
double median_squared_norm(const Report& report) {
  std::vector<double> squares;
  squares.reserve(report.participating.size());
  for (const int voter : report.participating) {
    const double norm = report.norms[voter];
    squares.push_back(std::isfinite(norm) ? norm * norm : rules::kInfinity);
  }
  const auto median = squares.begin() + (std::ssize(squares) - 1) / 2;
  std::ranges::nth_element(squares, median);
  return *median;
}

std::uint64_t draw_history_seed() {
  std::random_device device;
  return std::uniform_int_distribution<std::uint64_t>()(device);
}

/// clipped_mean measures one more row, which is zero, so its distances include the norms.
Plan measuring_plan(const Plan& of_rule) {
  const int f = std::min(std::max(of_rule.f, of_rule.nnm_f), (of_rule.ranks - 1) / 2);
  return plan(Rule{.kind = RuleKind::kClippedMean, .f = f}, of_rule.ranks);
}

/// Whether the voter's inner product with most honest vectors is negative, whatever f others send.
/// A wrong sign leaves little history, because the true gradient oscillates.
bool points_against_most(const Report& report, int voter, int f) {
  constexpr double kAboveRounding = 1.001;
  const auto square = [&](int i) { return report.norms[i] * report.norms[i]; };
  const auto against = std::ranges::count_if(report.participating, [&](int other) {
    return report.distances[voter * report.n + other] >
           kAboveRounding * (square(voter) + square(other));
  });
  return 2 * against >= std::ssize(report.participating) + f;
}

/// Returns the report of a plan that needs no other sums than `pairs`.
Report decide_on_host(const Rule& rule, const Plan& plan, const Votes& votes,
                      std::span<const double> pairs, DType dtype, SelectionPeers* peers = nullptr) {
  const auto host = make_cpu_device();
  const SourceOfSums sums = [&](Squares, const rules::Decision&) -> Sums {
    std::shared_ptr<void> memory = host->allocate(pairs.size_bytes());
    if (!pairs.empty()) host->copy(memory.get(), pairs.data(), pairs.size_bytes());
    return {std::move(memory)};
  };
  Phases unreported;
  Report report;
  decide(plan, votes, dtype, *host, sums, unreported, nullptr, peers).describe(rule, *host, report);
  return report;
}

/// Returns the sums that `plan` takes, from distance(i, j) for i < j. Any further line is zero.
template <class Distance>
std::vector<double> pairs_for(const Plan& plan, const Distance& distance) {
  std::vector<double> pairs(rules::pair_count(plan.lines));
  for (int i = 0; i < plan.n; ++i) {
    for (int j = i + 1; j < plan.n; ++j)
      pairs[rules::pair_index(i, j, plan.lines)] = distance(i, j);
  }
  return pairs;
}

/// Scales each voter's deviation from the centre by its factor. The centre is the mean of the
/// central voters, so this only moves weight to them, and needs no pass over the vectors.
void clip_by_weights(std::span<const double> factors, const Report& present, Votes& votes) {
  const auto is_central = [&](std::size_t i) {
    return present.reach[votes.voters[i]] <= present.typical_reach;
  };
  std::vector<double>& weights = votes.weights;
  weights.resize(factors.size(), 1);
  double moved = 0;
  double central = 0;
  for (std::size_t i = 0; i < weights.size(); ++i) {
    moved += weights[i] * (1 - factors[i]);
    if (is_central(i)) central += weights[i];
  }
  for (std::size_t i = 0; i < weights.size(); ++i)
    weights[i] = weights[i] * factors[i] + (is_central(i) ? weights[i] / central * moved : 0);
}

}  // namespace

struct HistoryFilter::State {
  std::mutex mutex;
  std::uint64_t seed = 0;
  int size = 0;                 ///< the number of histories
  std::vector<double> record;   ///< the merged one, after the latest step
  std::vector<float> sketches;  ///< [size, kHistorySize] of the columns that this rank has held
  /// [pairs] what remains of the distances that were loaded; empty if none were.
  std::vector<double> loaded;
  int voters = 0;  ///< This and `left` are the arguments of renumber().
  std::vector<int> left;
  std::int64_t columns = -1;     ///< those of the latest reduction
  std::bitset<16> size_changes;  ///< whether each of the latest reductions has changed them
  bool is_shared = false;

  void restart(int histories) {
    size = histories;
    record.assign(size > 0 ? HistoryRecord::count_values(size) : 0, 0);
    sketches.assign(size * kHistorySize, 0);
    loaded.clear();
  }
};

HistoryFilter::HistoryFilter(std::optional<std::uint64_t> seed)
    : state_(std::make_unique<State>()) {
  state_->seed = seed ? *seed : draw_history_seed();
}

HistoryFilter::~HistoryFilter() = default;

std::vector<double> HistoryFilter::state() const {
  const std::lock_guard lock(state_->mutex);
  std::vector<double> values = state_->record;
  if (!values.empty()) values.insert(values.begin(), -kStateVersion);
  return values;
}

void HistoryFilter::load(const std::vector<double>& state) {
  int version = 1;
  for (int later = 2; later <= kStateVersion; ++later) {
    if (!state.empty() && state.front() == -later) version = later;
  }
  std::vector<double> record(state.begin() + (version > 1 ? 1 : 0), state.end());
  const auto count = [&](int size) {
    return count_stored_scalars(version, size) + rules::pair_count(size);
  };
  int size = state.empty() ? 0 : 1;
  while (size < kMaxVectors && count(size) < record.size()) ++size;
  BYZCCL_CHECK(state.empty() || record.size() == count(size),
               "the state of a history filter cannot have ", state.size(), " values");
  for (const double value : record) {
    BYZCCL_CHECK(std::isfinite(value) && value >= 0,
                 "the state of a history filter must be finite and not negative, got ", value);
  }
  if (size > 0 && version < kStateVersion) record = migrate_record(record, version, size);
  const std::lock_guard lock(state_->mutex);
  state_->restart(size);
  state_->left.clear();
  state_->loaded.assign(record.end() - rules::pair_count(size), record.end());
  state_->record = std::move(record);
}

void HistoryFilter::renumber(int voters, std::vector<int> left) {
  BYZCCL_CHECK(voters <= kMaxVectors && !left.empty() && left.front() >= 0 &&
                   left.back() < voters &&
                   std::ranges::adjacent_find(left, std::greater_equal()) == left.end(),
               "the voters that are left must be ascending and in [0, ", voters, ")");
  const std::lock_guard lock(state_->mutex);
  state_->voters = voters;
  state_->left = std::move(left);
}

struct HistoryStep::Judgement {
  bool is_iid = false;
  double limit = 0;  ///< L
  /// [voters] s, the factor that clips a deviation; 0 for an outlier.
  std::vector<double> factors = {};
  std::vector<int> above_ceiling = {};
  double ceiling_reach = 0;
  /// [voters] whether it may be a rare sample, which says nothing about a bias of its rank.
  std::vector<bool> is_rare = {};
};

HistoryStep::HistoryStep(HistoryFilter& filter, const Rule& rule, const Plan& plan, Votes votes,
                         int ignored, std::optional<double> ceiling)
    : state_(*filter.state_),
      rule_(rule),
      averages_(is_rule_against_attackers(rule)),
      votes_(std::move(votes)),
      ignored_(ignored),
      ceiling_(ceiling ? *ceiling * *ceiling : 0),
      highest_peak_(ceiling ? ceiling_ : kHighestPeak),
      plan_(plan),
      measuring_(measuring_plan(plan)),
      size_(votes_.ranks),
      rows_(votes_.voters) {
  const std::lock_guard lock(state_.mutex);
  if (std::ssize(state_.left) != votes_.ranks) return;
  size_ = state_.voters;
  for (int& row : rows_) row = state_.left[row];
}

void HistoryStep::sketch(Device& device, const Rows& rows, int bucket, std::int64_t first) {
  if (rows.columns == 0) return;
  if (!sketches_) sketches_ = allocate_zeros(device, rows_.size() * kSketchSize * sizeof(double));
  device.accumulate_sketches({rows.x.first(rows_.size()), rows.columns, rows.dtype},
                             rules::bucket_seed(state_.seed, 0, bucket), first,
                             static_cast<double*>(sketches_.get()));
}

/// A program may freeze or add layers now and then, which changes the size of one gradient too.
bool HistoryStep::proves_shared(std::int64_t columns) {
  constexpr std::size_t kMostChanges = 4;
  const std::lock_guard lock(state_.mutex);
  state_.size_changes <<= 1;
  state_.size_changes[0] = std::exchange(state_.columns, columns) != columns;
  return state_.size_changes.count() > kMostChanges && !std::exchange(state_.is_shared, true);
}

std::vector<double> HistoryStep::record(int shards) const {
  const std::lock_guard lock(state_.mutex);
  if (state_.size != size_) state_.restart(size_);
  std::vector<double> values = state_.record;
  const std::span<double> distances = HistoryRecord(values, size_).distances;
  if (distances.empty()) return values;
  std::vector<const void*> rows(size_);
  for (int row = 0; row < size_; ++row) rows[row] = &state_.sketches[row * kHistorySize];
  const std::int64_t tiles[] = {1};
  cpu::pairwise_distances({rows, kHistorySize}, kHistorySize, tiles, distances.data());
  for (std::size_t pair = 0; pair < state_.loaded.size(); ++pair)
    distances[pair] += state_.loaded[pair] / shards;
  return values;
}

/// A median lies between the values of honest ranks. Only the distances of disjoint columns have to
/// be added, and there a false value cannot cancel a true one.
std::vector<double> HistoryStep::merge(std::span<const double> records, Columns columns) const {
  const cpu::FloatMode mode;
  std::vector<double> merged(HistoryRecord::count_values(size_));
  std::vector<double> claims(records.size() / merged.size());
  for (std::size_t at = 0; at < merged.size(); ++at) {
    for (std::size_t rank = 0; rank < claims.size(); ++rank) {
      const double claim = records[rank * merged.size() + at];
      claims[rank] = std::isfinite(claim) && claim > 0 ? claim : 0;
    }
    if (columns == Columns::kDisjoint && at >= HistoryRecord::count_scalars(size_)) {
      for (const double claim : claims)
        merged[at] = std::min(merged[at] + claim, kFarthestHistories);
    } else {
      const auto median = claims.begin() + (std::ssize(claims) - 1) / 2;
      std::ranges::nth_element(claims, median);
      merged[at] = *median;
    }
  }
  return merged;
}

/// A mean of fewer samples deviates more, and counts less in a mean. Another rule may give a
/// vector the whole result, however small a weight its rank claims.
double HistoryStep::share(int place) const {
  return !averages_ || votes_.weights.empty() ? 1 : std::min(1.0, votes_.weights[place]);
}

/// Returns the (f+1)-th largest of the voters' `values`, which f ranks cannot raise beyond that of
/// an honest one.
double HistoryStep::typical(std::span<const double> values) const {
  std::vector<double> of_voters(rows_.size());
  std::ranges::transform(rows_, of_voters.begin(), [&](int row) { return values[row]; });
  std::ranges::nth_element(of_voters, of_voters.begin() + measuring_.f, std::greater());
  return of_voters[measuring_.f];
}

/// Updates record.biased, and returns whether the other voters' data look IID.
bool HistoryStep::mark_biased(HistoryRecord& record) const {
  const std::vector<double> pairs = pairs_for(measuring_, [&](int i, int j) {
    return record.distances[rules::pair_index(rows_[i], rows_[j], size_)];
  });
  const Report past = decide_on_host(rule_, measuring_, votes_, pairs, DType::kFloat64);

  // Noise alone puts the histories about `steps` apart. That varies the more, the heavier its tails
  // and the fewer its directions are, and both raise `unevenness` above 1.
  const double noise = typical(record.noise);
  const double unevenness = record.steps > 0 ? noise / record.steps : 1;
  const double explained = record.steps * (unevenness * unevenness) * (unevenness * unevenness);
  const double usual = std::max(past.typical_reach, explained);
  const double opposed = typical(record.opposed);
  for (int i = 0; i < measuring_.n; ++i) {
    const int voter = votes_.voters[i];
    const int row = rows_[i];
    const double factor = record.biased[row] > 0 ? kStillBiased : 1;
    // The margins keep an outlier in the first steps from counting as a bias.
    const bool is_biased = past.reach[voter] > factor * kBiased * usual + kBiasMargin ||
                           record.opposed[row] > opposed + factor * kOpposing ||
                           record.noise[row] > kNoisy * noise + 2 * kRecorded;
    record.biased[row] = is_biased ? 1 : 0;
  }
  return past.typical_reach <= kBiased * explained;
}

HistoryStep::Judgement HistoryStep::judge(const Report& present, HistoryRecord& record) const {
  const double scale = std::max(present.typical_reach, record.scale);
  const double peak = std::max(1.0, typical(record.peaks.back()));
  // The ranks need some steps to show their tails. This falls from kOutlying to 0 meanwhile.
  const double at_first = kOutlying * (1 - (1 - kSquaredDecay) * record.steps);
  Judgement judgement{mark_biased(record), std::max(kClipped * peak, at_first)};
  for (int i = 0; i < measuring_.n; ++i) {
    const int row = rows_[i];
    const double reach = share(i) * present.reach[votes_.voters[i]];
    const double ratio = reach > 0 ? reach / scale : 0;
    if (record.biased[row] > 0 || ratio > std::min(kOutlying * peak, highest_peak_)) {
      judgement.factors.push_back(0);
      continue;
    }
    double limit = judgement.limit;
    // The heavier the tails are, the farther honest ranks exceed their own peaks now and then.
    const double rare_limit = std::max(peak * peak, at_first > kClipped ? kOutlying : 0);
    if (record.peaks.back()[row] <= limit) limit = std::max(limit, rare_limit);
    judgement.factors.push_back(ratio > limit ? std::sqrt(limit / ratio) : 1);
  }
  admit_rare(present, record, judgement);
  return judgement;
}

/// The peaks above are ratios, and need each of several ranks to show them three times. A very rare
/// class is lost by then, so this lets outliers pass as the step's budget does, and records them.
void HistoryStep::admit_rare(const Report& present, HistoryRecord& record,
                             Judgement& judgement) const {
  const double scale = std::max(present.typical_reach, record.scale);
  rules::OutlierHistory history = record.outliers();
  const rules::Ceiling ceiling = rules::ceiling_of(history, scale, ceiling_);
  judgement.ceiling_reach = std::max(ceiling.size, highest_peak_ * scale);
  judgement.is_rare.resize(rows_.size());
  std::vector<rules::StepOutlier> outliers(size_);
  const auto row_of = [&](int i) { return rows_[i]; };
  for (int i = 0; i < measuring_.n; ++i) {
    const int row = rows_[i];
    const double reach = share(i) * present.reach[votes_.voters[i]];
    const bool is_too_far = reach > kOutlying * scale;
    const bool was_too_far = std::exchange(record.too_far[row], is_too_far ? 1 : 0) > 0;
    if (!is_too_far || std::isinf(reach)) continue;
    rules::StepOutlier& own = outliers[row];
    own = rules::judge_outlier(measuring_, history, i, row_of, reach, ceiling, was_too_far);
    if (record.biased[row] > 0) own.passed = 0;
    if (own.passed > 0) judgement.factors[i] = 1;
    if (own.is_above_ceiling && reach > judgement.ceiling_reach)
      judgement.above_ceiling.push_back(votes_.voters[i]);
    // The history must keep the full length of a vector that counts under the limits of judge().
    judgement.is_rare[i] = own.is_outlier && history.leads[row] < rules::kTurns &&
                           (own.passed > 0 || judgement.factors[i] == 0);
  }
  rules::remember_outliers(rules::Solo{}, size_, measuring_.f, present.typical_reach,
                           median_squared_norm(present), outliers.data(), history);
  record.keep(history);
}

Filtered HistoryStep::apply(const Judgement& judgement, Report present) const {
  const auto outliers = static_cast<int>(std::ranges::count(judgement.factors, 0.0));
  Filtered filtered{plan_, votes_, std::move(present)};
  Report& report = filtered.before;
  report.flagged.clear();
  report.filter_limit = judgement.limit;
  report.above_ceiling = judgement.above_ceiling;
  report.ceiling_reach = judgement.ceiling_reach;
  report.filter_stood_aside = !judgement.is_iid || outliers > measuring_.f;
  if (report.filter_stood_aside || (outliers == 0 && !averages_)) return filtered;

  // Voters have weights for the mean of a call that is not enforced, even if its rule takes none.
  Votes rest = votes_;
  rest.weights.clear();
  std::erase_if(rest.voters,
                [&](int voter) { return judgement.factors[votes_.place_of(voter)] == 0; });
  try {
    filtered.plan = plan(averages_ ? Rule() : rule_, rest, ignored_ + outliers);
  } catch (const InvalidArgument&) {  // A parameter such as `neighbors` needs all voters.
    report.filter_stood_aside = true;
    return filtered;
  }
  std::vector<double> factors;
  for (int i = 0; i < measuring_.n; ++i) {
    if (judgement.factors[i] == 0) {
      report.filtered.push_back(votes_.voters[i]);
      continue;
    }
    factors.push_back(judgement.factors[i]);
    if (averages_ && factors.back() < 1) report.flagged.push_back(votes_.voters[i]);
    if (!votes_.weights.empty()) rest.weights.push_back(votes_.weights[i]);
  }
  if (!report.flagged.empty()) clip_by_weights(factors, report, rest);
  filtered.plan.step = plan_.step;
  filtered.votes = std::move(rest);
  filtered.keeps_rule = false;
  return filtered;
}

/// Returns [voters] how much each deviation counts in the result, from 0 to 1.
std::vector<double> HistoryStep::influences(const Judgement& judgement, const Filtered& filtered,
                                            DType dtype, const HistoryRecord& record,
                                            SelectionPeers* peers) const {
  std::vector<double> influences = judgement.factors;
  const Plan& plan = filtered.plan;
  if (plan.needs_distances && plan.lines == plan.n && !plan.has_pre_aggregations()) {
    // The selection is repeated here, because reading it would make the host wait once more.
    const std::vector<int>& voters = filtered.votes.voters;
    const std::vector<double> pairs = pairs_for(plan, [&](int i, int j) {
      return filtered.before.distances[voters[i] * votes_.ranks + voters[j]];
    });
    const std::vector<double> weights =
        decide_on_host(rule_, plan, filtered.votes, pairs, dtype, peers).weights;
    const double largest = std::ranges::max(weights);
    for (int i = 0; i < measuring_.n; ++i)
      influences[i] = largest > 0 ? weights[votes_.voters[i]] / largest : 0;
    return influences;
  }
  for (std::size_t i = 0; i < votes_.weights.size(); ++i)
    influences[i] *= votes_.weights[i] / std::max(1.0, record.weight[rows_[i]]);
  return influences;
}

void HistoryStep::advance_record(const Report& present, HistoryRecord& record) const {
  const double M = present.typical_reach;
  const double scale = std::max(M, record.scale);
  for (int row = 0; row < size_; ++row) {
    record.noise[row] = kSquaredDecay * record.noise[row] + 1;
    record.opposed[row] *= kSquaredDecay;
    record.weight[row] *= kPeakDecay;
    for (const std::span<double> peaks : record.peaks) peaks[row] *= kPeakDecay;
  }
  record.steps = kSquaredDecay * record.steps + 1;
  if (record.scale == 0) {
    find_first_scale(present, record);
  } else if (M > 0) {  // One wild step must not widen the limit for long.
    record.scale = std::lerp(std::min(M, kRecorded * record.scale), record.scale, kScaleDecay);
  }

  for (int i = 0; i < measuring_.n; ++i) {
    const int row = rows_[i];
    if (points_against_most(present, votes_.voters[i], measuring_.f)) ++record.opposed[row];
    record.weight[row] =
        std::max(record.weight[row], votes_.weights.empty() ? 1 : votes_.weights[i]);
    const double reach = share(i) * present.reach[votes_.voters[i]];
    if (reach == 0 || std::isinf(reach)) continue;
    record.noise[row] += std::clamp(reach / M, 1.0, kRecorded) - 1;
    if (reach / scale <= highest_peak_) record.add_peak(row, reach / scale);
  }
}

/// If at most f ranks use the parameters in any step, M is always 0. The peaks then hold reaches
/// and not ratios, until more than f ranks have shown a scale.
void HistoryStep::find_first_scale(const Report& present, HistoryRecord& record) const {
  record.scale = present.typical_reach;
  if (std::ssize(present.zeros) >= measuring_.n - measuring_.f) {
    for (int i = 0; i < measuring_.n; ++i) {
      const double reach = share(i) * present.reach[votes_.voters[i]];
      if (std::isfinite(reach)) record.add_peak(rows_[i], reach);
    }
    record.scale = typical(record.peaks.back());
  }
  if (record.scale == 0) return;
  for (const std::span<double> peaks : record.peaks) std::ranges::fill(peaks, 0);
}

/// Every step enters in units of its own typical reach, so that neither a loss scale nor the number
/// of accumulated passes matters, and an outlier is clipped, so that it cannot mask later steps.
void HistoryStep::advance_histories(const Report& present, const Judgement& judgement,
                                    std::span<const double> influences, const HistoryRecord& record,
                                    Device& device) {
  const double M = present.typical_reach;
  std::vector<double> sketches(rows_.size() * kSketchSize);
  if (sketches_) device.read(sketches.data(), sketches_.get(), sketches.size() * sizeof(double));
  std::vector<double> centre(kSketchSize);
  int central = 0;
  for (int i = 0; i < measuring_.n; ++i) {
    if (present.reach[votes_.voters[i]] > M) continue;
    ++central;
    for (std::size_t k = 0; k < kSketchSize; ++k) centre[k] += sketches[i * kSketchSize + k];
  }
  for (double& value : centre) value /= central;

  const std::lock_guard lock(state_.mutex);
  if (state_.size != size_) state_.restart(size_);
  state_.record.assign(record.values.begin(), record.values.end());
  for (double& distance : state_.loaded) distance *= kSquaredDecay;
  // An unused half would decay until it, or its square, is subnormal and slow for good.
  constexpr float kNegligible = 1e-12F;
  for (float& value : state_.sketches)
    value *= std::abs(value) < kNegligible ? 0 : static_cast<float>(kHistoryDecay);

  for (int i = 0; i < measuring_.n; ++i) {
    const double recorded = judgement.is_rare[i] ? 1 : kRecorded;
    const double unit = std::max(M / share(i), present.reach[votes_.voters[i]] / recorded);
    if (unit == 0 || std::isinf(unit)) continue;
    const auto deviation = [&](std::size_t k) { return sketches[i * kSketchSize + k] - centre[k]; };
    double square = 0;
    for (std::size_t k = 0; k < kSketchSize; ++k) square += deviation(k) * deviation(k);
    if (!std::isfinite(square)) continue;
    const double factor = 1 / std::sqrt(std::max(unit, square / kLongestIncrement));
    // The halves share the squared length, so the reach that noise explains does not depend on it.
    const double part = influences[i] > 0 ? std::min(1.0, influences[i] * std::sqrt(unit / M)) : 0;
    const double counted = factor * part;
    const double rest = factor * std::sqrt(1 - part * part);
    float* const history = &state_.sketches[rows_[i] * kHistorySize];
    for (std::size_t k = 0; k < kSketchSize; ++k) {
      history[k] += static_cast<float>(counted * deviation(k));
      history[kSketchSize + k] += static_cast<float>(rest * deviation(k));
    }
  }
}

std::shared_ptr<const Filtered> HistoryStep::decide(std::span<const double> pairs, DType dtype,
                                                    std::vector<double> merged, Device& device,
                                                    SelectionPeers* peers) {
  Report present = decide_on_host(rule_, measuring_, votes_, pairs, dtype);
  if (present.failed) return nullptr;
  const cpu::FloatMode mode;
  HistoryRecord record(merged, size_);
  const Judgement judgement = judge(present, record);
  advance_record(present, record);
  auto filtered = std::make_shared<const Filtered>(apply(judgement, std::move(present)));
  advance_histories(filtered->before, judgement,
                    influences(judgement, *filtered, dtype, record, peers), record, device);
  return filtered;
}

void Filtered::describe(Report& report) const {
  report.filter_limit = before.filter_limit;
  report.filter_stood_aside = before.filter_stood_aside;
  report.ceiling_reach = std::max(report.ceiling_reach, before.ceiling_reach);
  const std::vector<int> of_budget = std::exchange(report.above_ceiling, {});
  std::ranges::set_union(of_budget, before.above_ceiling, std::back_inserter(report.above_ceiling));
  if (keeps_rule) return;
  report.participating = before.participating;
  report.typical_reach = before.typical_reach;
  report.reach = before.reach;
  report.distances = before.distances;
  report.filtered = before.filtered;
  report.buckets.clear();  // A step's budget has seen only the remaining voters.
  report.step_reach.clear();
  if (!plan.needs_distances || plan.bucket > 0) {  // The rule has no scores of single voters.
    report.scores = before.reach;
    report.broken = report.flagged = {};
  }
  const auto insert = [](std::vector<int>& voters, int voter) {
    voters.insert(std::ranges::lower_bound(voters, voter), voter);
  };
  for (const int voter : before.flagged) insert(report.flagged, voter);
  for (const int voter : before.filtered) {
    report.scores[voter] = rules::kInfinity;
    insert(report.flagged, voter);
    if (std::ranges::binary_search(before.broken, voter)) insert(report.broken, voter);
  }
}

}  // namespace byzccl
