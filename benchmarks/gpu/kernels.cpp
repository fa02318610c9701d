// SPDX-License-Identifier: MIT
// byzccl_gpu_bench: measures the CUDA kernels and every rule against the GPU's peak rates from the
// same run. A benchmark's time is that of its median iteration.

#include <byzccl/error.hpp>
#include <cstdio>
#include <cstdlib>
#include <string>

#include "benchmarks/gpu/device.hpp"
#include "benchmarks/gpu/steps.hpp"

namespace byzccl::bench {
namespace {

constexpr int kNothingRun = 77;

int run_on_gpu() {
  // Ranks that share the device run concurrently only if each stream has its own hardware queue,
  // and if no launch has to load its kernel.
  setenv("CUDA_DEVICE_MAX_CONNECTIONS", "32", 0);
  setenv("CUDA_MODULE_LOADING", "EAGER", 1);
  if (!has_device()) {
    std::printf("no GPU: nothing run\n");
    return kNothingRun;
  }
  DeviceSetup setup;
  std::string left_out;
  for (const Shape& shape :
       shapes({DType::kFloat32, DType::kBFloat16}, {4, 8, 16, 32, 64}, {25'600'000, 100'000'000})) {
    if (2 * device_bytes(shape) <= free_bytes()) {
      add_steps(shape, setup);
    } else {
      left_out += concat(" ", shape.to_name());
    }
  }
  Facts facts = device_facts();
  if (!left_out.empty()) facts.emplace_back("left_out", "too large for the device:" + left_out);
  return run_cases(facts, {{"copy_rate", setup.rates.bytes},
                           {"read_rate", setup.rates.read},
                           {"subtract_fma_rate", setup.rates.subtract_fma},
                           {"min_max_rate", setup.rates.min_max}});
}

}  // namespace
}  // namespace byzccl::bench

int main(int argc, char** argv) {
  return byzccl::bench::bench_main(argc, argv, byzccl::bench::run_on_gpu);
}
