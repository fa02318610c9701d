// SPDX-License-Identifier: MIT
// Implements HistoryFilter and HistoryStep. Deciding on accumulated gradients follows Allen-Zhu,
// Ebrahimian, Li, Alistarh, "Byzantine-Resilient Non-Convex Stochastic Gradient Descent", ICLR
// 2021.

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/threat.hpp>
#include <cmath>
#include <cstddef>
#include <functional>
#include <mutex>
#include <random>
#include <utility>

#include "csrc/device/cpu/float_mode.hpp"
#include "csrc/device/cpu/pairwise_distances.hpp"
#include "csrc/pipeline/decide.hpp"
#include "csrc/pipeline/history_step.hpp"

namespace byzccl {
namespace {

// Reaches, noise and peaks are squared lengths.
constexpr double kHistoryDecay = 0.98;
constexpr double kSquaredDecay = kHistoryDecay * kHistoryDecay;
constexpr double kScaleDecay = 0.9;
constexpr double kOutlierDecay = 0.998;  ///< of a rank's peak and spending
constexpr double kOutlying = 16;         ///< a present reach, in typical ones
constexpr double kRecorded = 9;          ///< the most that the state records of a present reach
constexpr double kAbovePeak = 4;         ///< a present reach, in typical peaks
constexpr double kHighestPeak = 1e6;     ///< Corrupt batches visit all ranks too.
constexpr double kBiased = 3;            ///< the reach of a history, in typical ones
constexpr double kStillBiased = 0.5;     ///< scales the limits for a rank that was biased before
constexpr double kBiasMargin = 7;
constexpr double kNoisy = 2.5;    ///< a rank's noise, in typical ones
constexpr double kOpposing = 14;  ///< steps against the others, beyond the typical number
/// The definition keeps an increment below 16. Only rounding or a false distance gives more.
constexpr double kLongestIncrement = 25;
constexpr double kFarthestHistories =
    4 * kLongestIncrement / ((1 - kHistoryDecay) * (1 - kHistoryDecay));

constexpr std::size_t kSketchSize = rules::kSketchValues;

/// The values of a record that precede its distances.
std::size_t count_scalars(int size) { return 2 + 5 * static_cast<std::size_t>(size); }
std::size_t count_values(int size) { return count_scalars(size) + rules::pair_count(size); }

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

/// Adds the sketches among `summaries` to `sums` [rows, kSketchSize].
template <class T>
void add_sketches(Device& device, const void* summaries, std::vector<double>& sums) {
  const std::size_t rows = sums.size() / kSketchSize;
  std::vector<T> values(rows * rules::kSummaryValues);
  device.read(values.data(), summaries, values.size() * sizeof(T));
  for (std::size_t row = 0; row < rows; ++row) {
    for (std::size_t k = 0; k < kSketchSize; ++k)
      sums[row * kSketchSize + k] += values[row * rules::kSummaryValues + k];
  }
}

}  // namespace

struct HistoryFilter::State {
  std::mutex mutex;
  std::uint64_t seed = 0;
  int size = 0;                 ///< the number of histories
  std::vector<double> record;   ///< the merged one, after the latest step
  std::vector<float> sketches;  ///< [size, kSketchSize] of the columns that this rank has held
  /// [pairs] what remains of the distances that were loaded; empty if none were.
  std::vector<double> loaded;
  int voters = 0;  ///< This and `left` are the arguments of renumber().
  std::vector<int> left;

  void restart(int histories) {
    size = histories;
    record.assign(size > 0 ? count_values(size) : 0, 0);
    sketches.assign(size * kSketchSize, 0);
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
  return state_->record;
}

void HistoryFilter::load(const std::vector<double>& state) {
  int size = state.empty() ? 0 : 1;
  while (size < kMaxVectors && count_values(size) < state.size()) ++size;
  BYZCCL_CHECK(state.empty() || state.size() == count_values(size),
               "the state of a history filter cannot have ", state.size(), " values");
  for (const double value : state) {
    BYZCCL_CHECK(std::isfinite(value) && value >= 0,
                 "the state of a history filter must be finite and not negative, got ", value);
  }
  const std::lock_guard lock(state_->mutex);
  state_->restart(size);
  state_->record = state;
  state_->left.clear();
  state_->loaded.assign(state.end() - rules::pair_count(size), state.end());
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

/// Names the values of a record. Their order is a stored format.
class HistoryStep::Record {
 public:
  Record(std::span<double> all, int size)
      : values(all),
        steps(all[0]),
        scale(all[1]),
        noise(all.subspan(2, size)),
        peaks(noise.end(), size),
        spent(peaks.end(), size),
        opposed(spent.end(), size),
        biased(opposed.end(), size),
        distances(biased.end(), all.end()) {}

  const std::span<double> values;
  double& steps;                      ///< S, the decaying count of the steps
  double& scale;                      ///< T, the moving average of the typical reach
  const std::span<double> noise;      ///< e
  const std::span<double> peaks;      ///< p
  const std::span<double> spent;      ///< q
  const std::span<double> opposed;    ///< o
  const std::span<double> biased;     ///< 1 if the history was an outlier in the rank's last step
  const std::span<double> distances;  ///< [pairs] between the histories, squared
};

HistoryStep::HistoryStep(HistoryFilter& filter, const Rule& rule, const Plan& plan, Votes votes,
                         int ignored)
    : state_(*filter.state_),
      rule_(rule),
      averages_(is_rule_against_attackers(rule)),
      votes_(std::move(votes)),
      ignored_(ignored),
      step_(plan.step),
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
  const bool is_double = rows.dtype == DType::kFloat64;
  const std::size_t bytes = rules::kSummaryValues * (is_double ? sizeof(double) : sizeof(float));
  sketches_.push_back({device.allocate(rows_.size() * bytes), is_double});
  auto* const summaries = static_cast<std::byte*>(sketches_.back().memory.get());
  const std::uint64_t seed = rules::bucket_seed(state_.seed, 0, bucket);
  for (std::size_t i = 0; i < rows_.size(); ++i)
    device.summarize({rows.x[i], rows.columns, rows.dtype, seed, first}, summaries + i * bytes);
}

std::vector<double> HistoryStep::record(int shards) const {
  const std::lock_guard lock(state_.mutex);
  if (state_.size != size_) state_.restart(size_);
  std::vector<double> values = state_.record;
  const std::span<double> distances = Record(values, size_).distances;
  if (distances.empty()) return values;
  std::vector<const void*> rows(size_);
  for (int row = 0; row < size_; ++row) rows[row] = &state_.sketches[row * kSketchSize];
  const std::int64_t tiles[] = {1};
  cpu::pairwise_distances({rows, rules::kSketchValues}, rules::kSketchValues, tiles,
                          distances.data());
  for (std::size_t pair = 0; pair < state_.loaded.size(); ++pair)
    distances[pair] += state_.loaded[pair] / shards;
  return values;
}

/// A median lies between the values of honest ranks. Only the distances of disjoint columns have to
/// be added, and there a false value cannot cancel a true one.
std::vector<double> HistoryStep::merge(std::span<const double> records, Columns columns) const {
  const cpu::FloatMode mode;
  std::vector<double> merged(count_values(size_));
  std::vector<double> claims(records.size() / merged.size());
  for (std::size_t at = 0; at < merged.size(); ++at) {
    for (std::size_t rank = 0; rank < claims.size(); ++rank) {
      const double claim = records[rank * merged.size() + at];
      claims[rank] = std::isfinite(claim) && claim > 0 ? claim : 0;
    }
    if (columns == Columns::kDisjoint && at >= count_scalars(size_)) {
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

/// Returns a report with the reaches and norms, from the sums of measuring().
Report HistoryStep::measure(std::span<const double> pairs, DType dtype) const {
  const auto host = make_cpu_device();
  const SourceOfSums sums = [&](Squares, const rules::Decision&) -> Sums {
    std::shared_ptr<void> memory = host->allocate(pairs.size_bytes());
    host->copy(memory.get(), pairs.data(), pairs.size_bytes());
    return {std::move(memory)};
  };
  Phases unreported;
  Report report;
  byzccl::decide(measuring_, votes_, dtype, *host, sums, unreported).describe(rule_, *host, report);
  return report;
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

/// Returns whether a present vector may count. An outlier passes only as a rare sample, and
/// is charged for that, so that a single honest outlier does not excuse many of an attacker.
/// @param peak, spent  the typical values before this step
bool HistoryStep::admit(int place, const Report& present, Record& record, double peak,
                        double spent) const {
  const double reach = share(place) * present.reach[votes_.voters[place]];
  const double scale = std::max(present.typical_reach, record.scale);
  if (reach <= kOutlying * scale) return true;
  double& own = record.spent[rows_[place]];
  if (reach / scale > kAbovePeak * peak || own > kAbovePeak * (spent + peak)) return false;
  own += reach / scale;
  return true;
}

/// Lists the outliers in present.filtered, and returns whether the others' data look IID.
bool HistoryStep::judge(Report& present, Record& record) const {
  const int n = measuring_.n;
  std::vector<double> pairs(rules::pair_count(measuring_.lines));
  for (int i = 0; i < n; ++i) {
    for (int j = i + 1; j < n; ++j) {
      pairs[rules::pair_index(i, j, measuring_.lines)] =
          record.distances[rules::pair_index(rows_[i], rows_[j], size_)];
    }
  }
  const Report past = measure(pairs, DType::kFloat64);

  // Noise alone puts the histories about `steps` apart. That varies the more, the heavier its tails
  // and the fewer its directions are, and both raise `unevenness` above 1.
  const double noise = typical(record.noise);
  const double unevenness = record.steps > 0 ? noise / record.steps : 1;
  const double explained = record.steps * (unevenness * unevenness) * (unevenness * unevenness);
  const double usual = std::max(past.typical_reach, explained);
  const double peak = typical(record.peaks);
  const double spent = typical(record.spent);
  const double opposed = typical(record.opposed);
  for (int i = 0; i < n; ++i) {
    const int voter = votes_.voters[i];
    const int row = rows_[i];
    const double factor = record.biased[row] > 0 ? kStillBiased : 1;
    // The margins keep an outlier in the first steps from counting as a bias.
    const bool is_biased = past.reach[voter] > factor * kBiased * usual + kBiasMargin ||
                           record.opposed[row] > opposed + factor * kOpposing ||
                           record.noise[row] > kNoisy * noise + 2 * kRecorded;
    record.biased[row] = is_biased ? 1 : 0;
    if (is_biased || !admit(i, present, record, peak, spent)) present.filtered.push_back(voter);
  }
  return past.typical_reach <= kBiased * explained;
}

/// Returns [voters, kSketchSize] over all buckets.
std::vector<double> HistoryStep::read_sketches(Device& device) const {
  std::vector<double> sums(rows_.size() * kSketchSize);
  for (const auto& [memory, is_double] : sketches_)
    (is_double ? add_sketches<double> : add_sketches<float>)(device, memory.get(), sums);
  return sums;
}

/// Every step enters in units of its own typical reach, so that neither a loss scale nor the number
/// of accumulated passes matters, and an outlier is clipped, so that it cannot mask later steps.
void HistoryStep::advance(const Report& present, Record& record, Device& device) {
  const double M = present.typical_reach;
  const double scale = std::max(M, record.scale);
  const std::vector<double> sketches = read_sketches(device);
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
  for (float& value : state_.sketches) value *= static_cast<float>(kHistoryDecay);
  for (double& distance : state_.loaded) distance *= kSquaredDecay;
  for (double& noise : record.noise) noise = kSquaredDecay * noise + 1;
  for (double& opposed : record.opposed) opposed *= kSquaredDecay;
  for (double& peak : record.peaks) peak *= kOutlierDecay;
  for (double& spent : record.spent) spent *= kOutlierDecay;
  record.steps = kSquaredDecay * record.steps + 1;
  if (record.scale == 0) {
    record.scale = M;
  } else if (M > 0) {  // One wild step must not widen the limit for long.
    record.scale = std::lerp(std::min(M, kRecorded * record.scale), record.scale, kScaleDecay);
  }

  for (int i = 0; i < measuring_.n; ++i) {
    const int row = rows_[i];
    const double reach = share(i) * present.reach[votes_.voters[i]];
    if (points_against_most(present, votes_.voters[i], measuring_.f)) ++record.opposed[row];
    const double unit = std::max(M, reach / kRecorded);
    if (unit == 0 || std::isinf(unit)) continue;
    record.noise[row] += std::max(0.0, reach / unit - 1);
    if (scale > 0 && reach / scale <= kHighestPeak)
      record.peaks[row] = std::max(record.peaks[row], reach / scale);
    const auto deviation = [&](std::size_t k) { return sketches[i * kSketchSize + k] - centre[k]; };
    double square = 0;
    for (std::size_t k = 0; k < kSketchSize; ++k) square += deviation(k) * deviation(k);
    if (!std::isfinite(square)) continue;
    const double factor = 1 / std::sqrt(std::max(unit / share(i), square / kLongestIncrement));
    for (std::size_t k = 0; k < kSketchSize; ++k)
      state_.sketches[row * kSketchSize + k] += static_cast<float>(factor * deviation(k));
  }
  state_.record.assign(record.values.begin(), record.values.end());
}

std::shared_ptr<const Filtered> HistoryStep::decide(std::span<const double> pairs, DType dtype,
                                                    std::vector<double> merged, Device& device) {
  Report present = measure(pairs, dtype);
  if (present.failed) return nullptr;
  const cpu::FloatMode mode;
  Record record(merged, size_);
  const bool is_iid = judge(present, record);
  advance(present, record, device);

  const auto outliers = static_cast<int>(present.filtered.size());
  if (!is_iid || outliers > measuring_.f || (outliers == 0 && !averages_)) return nullptr;
  Votes rest = votes_;
  for (const int voter : present.filtered) {
    const int place = rest.place_of(voter);
    rest.voters.erase(rest.voters.begin() + place);
    if (!rest.weights.empty()) rest.weights.erase(rest.weights.begin() + place);
  }
  try {
    // Voters have weights for the mean of a call that is not enforced, even if its rule takes none.
    Votes unweighted = rest;
    unweighted.weights.clear();
    Plan for_rest = plan(averages_ ? Rule() : rule_, unweighted, ignored_ + outliers);
    for_rest.step = step_;
    return std::make_shared<Filtered>(Filtered{for_rest, std::move(rest), std::move(present)});
  } catch (const InvalidArgument&) {  // A parameter such as `neighbors` needs all voters.
    return nullptr;
  }
}

void Filtered::describe(Report& report) const {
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
  for (const int voter : before.filtered) {
    report.scores[voter] = rules::kInfinity;
    insert(report.flagged, voter);
    if (std::ranges::binary_search(before.broken, voter)) insert(report.broken, voter);
  }
}

}  // namespace byzccl
