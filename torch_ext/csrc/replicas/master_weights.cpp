// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/master_weights.hpp"

#include <algorithm>
#include <cstdint>
#include <map>
#include <set>

#include "torch_ext/csrc/replicas/measurements.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"

namespace byzccl::torch::replicas {
namespace {

std::int64_t total_elements(const std::vector<at::Tensor>& tensors) {
  std::int64_t total = 0;
  for (const at::Tensor& each : tensors) total += each.numel();
  return total;
}

}  // namespace

std::vector<std::size_t> find_copies(const std::vector<at::Tensor>& stepped,
                                     const std::vector<at::Tensor>& parameters,
                                     const std::vector<bool>& are_alike) {
  const bool are_all = total_elements(stepped) == total_elements(parameters);
  std::map<std::vector<std::int64_t>, std::int64_t> surplus;
  for (const at::Tensor& each : stepped) ++surplus[each.sizes().vec()];
  for (const at::Tensor& each : parameters) --surplus[each.sizes().vec()];
  std::vector<std::size_t> copies;
  for (std::size_t i = 0; i < stepped.size(); ++i) {
    const bool is_alike = !are_alike.empty() && are_alike.at(i);
    if (are_all || is_alike || surplus[stepped[i].sizes().vec()] <= 0) copies.push_back(i);
  }
  return copies;
}

std::vector<std::size_t> find_alike(const std::vector<at::Tensor>& stepped,
                                    const std::vector<at::Tensor>& parameters) {
  const auto checksum_of = [](const at::Tensor& tensor, at::ScalarType type) {
    return digests({tensor.variable_data().to(type).contiguous()}).item<std::int64_t>();
  };
  std::map<std::vector<std::int64_t>, std::set<at::ScalarType>> types;  // by shape
  std::set<std::int64_t> checksums;
  for (const at::Tensor& each : parameters) {
    if (!has_plain_values(each) || !each.is_floating_point()) continue;
    types[each.sizes().vec()].insert(each.scalar_type());
    checksums.insert(checksum_of(each, each.scalar_type()));
  }
  std::vector<std::size_t> alike;
  std::int64_t elements = 0;
  for (std::size_t i = 0; i < stepped.size(); ++i) {
    if (!has_plain_values(stepped[i]) || !stepped[i].is_floating_point()) continue;
    const auto is_known = [&](auto type) {
      return checksums.contains(checksum_of(stepped[i], type));
    };
    if (std::ranges::none_of(types[stepped[i].sizes().vec()], is_known)) continue;
    alike.push_back(i);
    elements += stepped[i].numel();
  }
  if (2 * elements <= total_elements(parameters)) alike.clear();
  return alike;
}

std::vector<std::size_t> find_master_weights(const std::vector<at::Tensor>& stepped,
                                             const std::vector<at::Tensor>& parameters,
                                             const std::vector<bool>& are_alike) {
  std::vector<std::size_t> copies = find_copies(stepped, parameters, are_alike);
  std::int64_t elements = 0;
  for (const std::size_t index : copies) elements += stepped[index].numel();
  // Two different shards cannot both have more than half.
  if (2 * elements <= total_elements(parameters)) copies.clear();
  return copies;
}

}  // namespace byzccl::torch::replicas
