// SPDX-License-Identifier: MIT
// Tells the user what the rule, its history filter and its ceiling have done to the gradients.

#pragma once

#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/record.hpp"
#include "csrc/health/suspects/events.hpp"
#include "csrc/health/suspects/observation.hpp"

namespace byzccl::health {

/// A step as the classes below get it. Its functions may run code of the host.
struct ObservedStep {
  std::int64_t number = 0;
  watch::Reports reports;
  Observation sights;
  std::set<int> suspects;
  /// Names the buckets of all reports. A report without buckets counts as one.
  std::function<std::vector<std::string>()> bucket_names;
  std::function<std::string(const std::set<int>& ranks)> name;
  std::function<void(const Notice&)> tell;
};

/// Says when guarded_mean or clipped_mean has made a gradient differ from the mean. It gives one
/// message each for the first altered gradient, for frequent ones and for a wider limit. Suspects
/// are left out, because they have their own warning.
class Alterations {
 public:
  explicit Alterations(int n) : usual_rate_(n < 8 ? 0.01 : 0.001) {}

  void observe(const ObservedStep& step);

 private:
  void take_not_finite(const ObservedStep& step, std::set<int>& flagged);
  bool is_frequent(bool may_be_data, std::int64_t n);

  double usual_rate_;  // Healthy ranks of most models are altered in a smaller share of the steps.
  Level first_level_ = Level::kSilent;  // the highest at which a single gradient has been logged
  Level not_finite_level_ = Level::kSilent;
  bool has_told_rate_ = false;
  bool has_told_widening_ = false;
  std::int64_t steps_ = 0;
  std::int64_t altered_steps_ = 0;
  std::int64_t expected_steps_ = 0;
  std::set<int> ranks_;
  Counters buckets_;
};

/// Warns once if the history filter keeps standing aside, and logs each tenfold wider limit.
class FilterNotices {
 public:
  void observe(const ObservedStep& step);

 private:
  Events stood_aside_;
  bool has_warned_ = false;
  /// It starts at the limit of a new filter, which only outliers of more than f ranks raise.
  double next_limit_ = 16;
};

/// Warns once that the ceiling for outliers may keep a model from learning very rare samples, when
/// more ranks have exceeded it than can be faulty.
class CeilingNotice {
 public:
  void observe(const ObservedStep& step);

 private:
  std::set<int> ranks_;
  bool has_warned_ = false;
};

}  // namespace byzccl::health
