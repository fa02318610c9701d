// SPDX-License-Identifier: MIT
// Implements OwnGradient, WatchedStep and Watching.

#include "torch_ext/csrc/ddp/watched_step.hpp"

#include <ATen/OpMathType.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/_foreach_norm.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/where.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <iterator>
#include <limits>
#include <utility>

#include "torch_ext/csrc/ddp/bucket_gradients.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

constexpr double kInfinity = std::numeric_limits<double>::infinity();

/// Euclidean norms in at least float32, because the norm of an outlier overflows float16.
at::Tensor norms_of(at::TensorList tensors) {
  return at::stack(at::_foreach_norm(tensors, 2, at::toOpMathType(tensors[0].scalar_type())));
}

/// An empty tensor has no maximum.
std::vector<at::Tensor> with_elements(std::vector<at::Tensor> tensors) {
  std::erase_if(tensors, [](const at::Tensor& each) { return each.numel() == 0; });
  return tensors;
}

at::Tensor dense_gradient(const at::Tensor& parameter) {
  const at::Tensor& gradient = parameter.grad();
  return gradient.defined() && gradient.is_sparse() ? gradient.to_dense() : gradient;
}

}  // namespace

void OwnGradient::add(const c10d::GradBucket& bucket, BucketFuture done) {
  const at::NoGradGuard no_grad;
  Bucket entry;
  entry.index = static_cast<int>(bucket.getIndex());
  entry.readable = !options_.late && !options_.altered;
  entry.parameters = with_elements(bucket.getParameters());
  if (entry.parameters.empty()) return;
  if (options_.late && !options_.expects_outlier) return buckets_.push_back(std::move(entry));
  // A view of each gradient takes time, and an ordinary step needs none.
  const std::vector<at::Tensor> gradients =
      options_.expects_outlier ? with_elements(gradients_of(bucket)) : std::vector<at::Tensor>();
  for (const at::Tensor& parameter : entry.parameters) {
    const at::Tensor& kept = parameter.grad();
    if (kept.defined() && !kept.is_sparse() && kept.is_alias_of(bucket.getBuffer()))
      entry.readable = false;
  }
  if (options_.expects_outlier && !entry.readable) entry.norms = norms_of(gradients);
  if (options_.late) {
    entry.largest = at::stack(at::_foreach_norm(gradients, kInfinity));
  } else {
    entry.sent.emplace(bucket);
    entry.done = std::move(done);
  }
  buckets_.push_back(std::move(entry));
}

std::vector<bool> OwnGradient::find_finite(const Bucket& bucket) {
  std::vector<bool> finite;
  if (bucket.largest.defined()) {
    const at::Tensor each = at::isfinite(read_finished(bucket.largest));
    for (std::int64_t i = 0; i < each.numel(); ++i) finite.push_back(each[i].item<bool>());
    return finite;
  }
  if (!bucket.sent) return finite;
  for (const at::Tensor& parameter : bucket.parameters) {
    const at::Tensor gradient = dense_gradient(parameter);
    finite.push_back(!gradient.defined() || gradient.is_alias_of(bucket.sent->getBuffer()) ||
                     at::isfinite(gradient).all().item<bool>());
  }
  return finite;
}

std::optional<NotFinite> OwnGradient::find(const PreviousOutputs& names) const {
  const at::NoGradGuard no_grad;
  std::optional<NotFinite> found;
  for (const Bucket& bucket : buckets_) {
    if (bucket.is_returned()) continue;
    const std::vector<bool> finite = find_finite(bucket);
    for (std::size_t i = 0; i < finite.size(); ++i) {
      if (finite[i]) continue;
      if (!found) found = NotFinite{bucket.index, names.name_of(bucket.parameters[i]), 0};
      ++found->parameters;
    }
  }
  return found;
}

at::Tensor OwnGradient::deviations(const Bucket& bucket) {
  if (!bucket.readable && !bucket.norms.defined()) return {};
  if (!bucket.sent) return read_finished(bucket.norms);
  const std::vector<at::Tensor> parts = with_elements(gradients_of(*bucket.sent));
  // A non-finite aggregate may be another rank's fault, so the local norm is used in that case.
  const at::Tensor aggregate = norms_of(parts);
  if (!bucket.readable) {
    return at::where(at::isfinite(aggregate), (bucket.norms - aggregate).abs(), bucket.norms);
  }
  std::vector<at::Tensor> own;
  std::vector<at::Tensor> distances;
  for (std::size_t i = 0; i < parts.size(); ++i) {
    const at::Tensor& part = parts[i];
    const at::Tensor kept = dense_gradient(bucket.parameters[i]);
    // The bucket has the parameter's memory order, which getGradients() does not show.
    const at::Tensor parameter = as_real(bucket.parameters[i]);
    const at::Tensor result = parameter.is_non_overlapping_and_dense()
                                  ? part.as_strided(parameter.sizes(), parameter.strides())
                                  : part;
    own.push_back(kept.defined() ? as_real(kept) : part.new_zeros({1}));
    distances.push_back(norms_of({own.back() - result})[0]);
  }
  return at::where(at::isfinite(aggregate), at::stack(distances), norms_of(own));
}

std::string OwnGradient::find_deviating(const PreviousOutputs& names, bool was_finite) const {
  const at::NoGradGuard no_grad;
  const at::Tensor* worst = nullptr;
  double most = 0;
  for (const Bucket& bucket : buckets_) {
    if (bucket.is_returned()) continue;
    const at::Tensor found = deviations(bucket);
    if (!found.defined()) return {};  // The outlier may lie in this bucket.
    const at::Tensor each = found.to(at::kCPU, at::kDouble);
    for (std::size_t i = 0; i < bucket.parameters.size(); ++i) {
      const double value = each.const_data_ptr<double>()[i];
      const double deviation = std::isnan(value) ? kInfinity : value;
      if (deviation <= most || (std::isnan(value) && was_finite)) continue;
      most = deviation;
      worst = &bucket.parameters[i];
    }
  }
  return worst ? names.name_of(*worst) : std::string();
}

std::vector<std::string> OwnGradient::name_buckets(const PreviousOutputs& names) const {
  std::vector<std::string> texts;
  for (const Bucket& bucket : buckets_) {
    const auto largest = std::ranges::max_element(
        bucket.parameters, {}, [](const at::Tensor& parameter) { return parameter.numel(); });
    texts.push_back((bucket.parameters.size() > 1 ? "the bucket of " : "") +
                    names.name_of(*largest));
  }
  return texts;
}

namespace {

/// The number of steps for which another outlier is expected after an ordinary and after a huge
/// one. They match the two windows in which Python's watch counts outliers by default.
constexpr std::int64_t kAlertSteps = 20;
constexpr std::int64_t kLongAlertSteps = 1000;
constexpr double kThreshold = 9;  // the watch's default
constexpr double kHuge = 100;     // a multiple of the threshold

using std::ranges::contains;

/// After bucketing, the reaches belong to buckets and not to rows.
double reach_of(const Report& report, int row) {
  return std::ssize(report.reach) == report.n ? report.reach.at(row) : 0;
}

}  // namespace

bool is_outlier(const Report& report, int row, double threshold) {
  return contains(report.broken, row) || contains(report.flagged, row) ||
         reach_of(report, row) > threshold * report.typical_reach;
}

Report with_distances(Report report, Report measured) {
  report.typical_reach = measured.typical_reach;
  report.scores = std::move(measured.scores);
  report.reach = std::move(measured.reach);
  report.distances = std::move(measured.distances);
  report.broken = std::move(measured.broken);
  report.bytes_sent += measured.bytes_sent;
  return report;
}

void WatchedStep::add(const c10d::GradBucket& bucket, BucketFuture done) {
  if (own) own->add(bucket, std::move(done));
  if (measuring) copies.push_back(bucket.getBuffer().clone());
}

void WatchedStep::finish(Communicator& communicator, const Ballot& of_step) {
  if (!measuring) return;
  Exchange exchange = communicator.begin(
      *measuring, {.vote = of_step.vote, .weight_cap = of_step.weight_cap, .lowers_f = true});
  for (at::Tensor& copy : copies)
    exchange.add(communicator.survival() ? copy.clone() : std::move(copy));
  measured = exchange.finish();
}

StepReport WatchedStep::read(Report report, int row, const PreviousOutputs& names) {
  StepReport step_report;
  step_report.report =
      measured ? with_distances(std::move(report), measured->report()) : std::move(report);
  if (!own) return step_report;
  const Report& seen = step_report.report;
  if (seen.buckets.size() > 1) step_report.bucket_names = own->name_buckets(names);
  if (!is_outlier(seen, row, threshold)) return step_report;
  if (contains(seen.broken, row)) step_report.own = own->find(names);
  const bool was_finite = std::ssize(seen.reach) == seen.n && std::isfinite(reach_of(seen, row));
  step_report.deviating_parameter = own->find_deviating(names, was_finite);
  const bool is_huge = reach_of(seen, row) > kHuge * threshold * seen.typical_reach;
  *alert = std::max(alert->load(), is_huge ? kLongAlertSteps : kAlertSteps);
  return step_report;
}

void Watching::watch(bool on) {
  const std::lock_guard lock(mutex_);
  watched_ = on;
}

void Watching::measure(std::int64_t every, Rule rule, std::int64_t begun) {
  const std::lock_guard lock(mutex_);
  schedule_ = WatchSchedule(every, begun);
  rule_ = rule;
}

bool Watching::ever_measures() {
  const std::lock_guard lock(mutex_);
  return schedule_.ever_measures();
}

WatchedStep Watching::begin(std::int64_t begun, bool late) {
  const std::lock_guard lock(mutex_);
  WatchedStep step;
  if (schedule_.measures(begun)) step.measuring = rule_;
  if (!watched_) return step;
  // As in the watch, only the steps that measure distances count.
  const bool expects_outlier = (!schedule_.ever_measures() || step.measuring) && *alert_ > 0;
  if (expects_outlier) --*alert_;
  step.own.emplace(OwnGradient::Options{late, altered_, expects_outlier});
  step.threshold = rule_.threshold.value_or(kThreshold);
  step.alert = alert_;
  return step;
}

}  // namespace byzccl::torch
