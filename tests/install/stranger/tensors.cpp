// SPDX-License-Identifier: MIT
// Uses the library with torch in a single-rank group. Its header is first: it must be
// self-contained.

#include <byzccl_torch.hpp>

#include <ATen/ops/full.h>

#include <iostream>
#include <torch/csrc/distributed/c10d/HashStore.hpp>

int main() {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  const auto communicator = byzccl::torch::make_communicator(store, 0, 1);
  const at::Tensor x = at::full({}, 2.0);
  communicator->all_reduce(x, byzccl::Rule::parse("mean")).wait();
  std::cout << "mean: " << x.item<double>() << '\n';
}
