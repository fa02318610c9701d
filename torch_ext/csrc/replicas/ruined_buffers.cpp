// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/ruined_buffers.hpp"

#include <ATen/MemoryOverlap.h>

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <limits>
#include <map>
#include <vector>

#include "torch_ext/csrc/replicas/measurements.hpp"
#include "torch_ext/csrc/replicas/running_statistics.hpp"
#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch::replicas {
namespace {

/// A flip of the top exponent bit takes an ordinary value beyond the square of this.
constexpr double kLargestScale = 0x1p50;
/// A rank's data change by less between two checks. Nothing is known of what a program keeps in
/// other buffers.
constexpr double kFactorOfStatistics = 10, kFactorOfOthers = 0x1p40;

/// Returns the name of a running statistic's layer, or that of any other buffer.
std::string owner_of_buffer(const std::string& name) {
  return is_running_statistic(name) ? name.substr(0, name.rfind("running_")) : name;
}

/// Returns the largest absolute value of each, or a variance's root, with infinity for NaN.
std::vector<double> scales_of_buffers(const NamedTensors& buffers) {
  std::vector<at::Tensor> tensors;
  for (const auto& [name, buffer] : buffers) tensors.push_back(buffer);
  std::vector<double> scales = torch::largest_magnitudes(tensors);
  for (std::size_t i = 0; i < scales.size(); ++i) {
    if (std::isnan(scales[i])) scales[i] = std::numeric_limits<double>::infinity();
    if (buffers[i].first.ends_with("running_var")) scales[i] = std::sqrt(scales[i]);
  }
  return scales;
}

/// A scale is at least 1, which is the initial one of a layer.
std::map<std::string, double> scales_by_owner(const NamedTensors& buffers,
                                              const std::vector<double>& scales) {
  std::map<std::string, double> largest;
  for (std::size_t i = 0; i < scales.size(); ++i) {
    double& scale = largest.try_emplace(owner_of_buffer(buffers[i].first), 1).first->second;
    scale = std::max(scale, scales[i]);
  }
  return largest;
}

}  // namespace

NamedTensors replaceable_buffers(const NamedTensors& buffers, bool are_statistics) {
  NamedTensors those;
  for (const auto& [name, buffer] : buffers) {
    if (is_running_statistic(name) != are_statistics || !has_plain_values(buffer)) continue;
    if (is_usual_float(buffer) && buffer.numel() > 0 && !buffer.is_inference() &&
        at::has_internal_overlap(buffer) != at::MemOverlap::Yes)
      those.emplace_back(name, buffer.variable_data());
  }
  return those;
}

std::string BufferScales::inspect(const NamedTensors& buffers) {
  const NamedTensors statistics = replaceable_buffers(buffers, /*are_statistics=*/true);
  const std::vector<double> scales = scales_of_buffers(statistics);
  inspected_ = scales_by_owner(statistics, scales);
  std::erase_if(inspected_, [](const auto& each) { return each.second > kLargestScale; });
  for (std::size_t i = 0; i < scales.size(); ++i) {
    if (scales[i] > kLargestScale) return statistics[i].first;
  }
  return "";
}

void BufferScales::replace_ruined(const NamedTensors& own, const NamedTensors& usual) const {
  const std::map<std::string, double> scales = scales_by_owner(own, scales_of_buffers(own));
  const std::map<std::string, double> usual_scales =
      scales_by_owner(usual, scales_of_buffers(usual));
  for (std::size_t i = 0; i < own.size(); ++i) {
    const auto& [name, buffer] = own[i];
    const std::string owner = owner_of_buffer(name);
    const double factor = is_running_statistic(name) ? kFactorOfStatistics : kFactorOfOthers;
    const double earlier = sound_.contains(owner) ? sound_.at(owner) : 0;
    if (scales.at(owner) > factor * std::max(usual_scales.at(owner), earlier))
      buffer.copy_(usual[i].second);
  }
}

}  // namespace byzccl::torch::replicas
