// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/master_weights.hpp"

#include <cstdint>
#include <map>

namespace byzccl::torch::replicas {
namespace {

std::int64_t total_elements(const std::vector<at::Tensor>& tensors) {
  std::int64_t total = 0;
  for (const at::Tensor& each : tensors) total += each.numel();
  return total;
}

}  // namespace

std::vector<std::size_t> find_copies(const std::vector<at::Tensor>& stepped,
                                     const std::vector<at::Tensor>& parameters) {
  const bool are_all = total_elements(stepped) == total_elements(parameters);
  std::map<std::vector<std::int64_t>, std::int64_t> surplus;
  for (const at::Tensor& each : stepped) ++surplus[each.sizes().vec()];
  for (const at::Tensor& each : parameters) --surplus[each.sizes().vec()];
  std::vector<std::size_t> copies;
  for (std::size_t i = 0; i < stepped.size(); ++i) {
    if (are_all || surplus[stepped[i].sizes().vec()] <= 0) copies.push_back(i);
  }
  return copies;
}

std::vector<std::size_t> find_master_weights(const std::vector<at::Tensor>& stepped,
                                             const std::vector<at::Tensor>& parameters) {
  std::vector<std::size_t> copies = find_copies(stepped, parameters);
  std::int64_t elements = 0;
  for (const std::size_t index : copies) elements += stepped[index].numel();
  // Two different shards cannot both have more than half.
  if (2 * elements <= total_elements(parameters)) copies.clear();
  return copies;
}

}  // namespace byzccl::torch::replicas
