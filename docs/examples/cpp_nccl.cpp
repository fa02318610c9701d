// SPDX-License-Identifier: MIT
// Vectors on GPUs, over NCCL and without torch: a thread for each GPU of this machine. Its argument
// is another number of ranks. Without a GPU it ends with 77.

#include <cuda_runtime_api.h>

#include <byzccl/byzccl.hpp>
#include <byzccl/nccl.hpp>
#include <cmath>
#include <cstddef>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <string>
#include <thread>
#include <utility>
#include <vector>

namespace {

constexpr std::size_t kCount = 1000;

/// The first element of the aggregate over all ranks, of which the last brings nonsense.
float reduce(std::shared_ptr<byzccl::Transport> control, int rank, int ranks) {
  const bool honest = rank < ranks - 1 || ranks < 3;
  std::vector<float> host(kCount, honest ? 1.0f : -1e6f);
  void* x = nullptr;
  if (cudaMalloc(&x, kCount * sizeof(float)) != cudaSuccess) return 0;
  cudaMemcpyAsync(x, host.data(), kCount * sizeof(float), cudaMemcpyHostToDevice, nullptr);
  {
    const auto setting =
        byzccl::setting_against(byzccl::Threat::kFaults, {.ranks = ranks, .has_gpus = true});
    // `control` carries a few short messages between the hosts' memories; the vectors go over NCCL.
    byzccl::Communicator communicator(
        byzccl::nccl_transport(std::move(control), setting.options.timeout, setting.options),
        setting.options);
    communicator
        .all_reduce(static_cast<float*>(x), kCount, setting.rule, nullptr, setting.make_ballot())
        .wait();  // what the default stream does from now on sees the result
    cudaMemcpyAsync(host.data(), x, kCount * sizeof(float), cudaMemcpyDeviceToHost, nullptr);
    cudaStreamSynchronize(nullptr);
  }
  cudaFree(x);
  return host[0];
}

}  // namespace

int main(int argc, char** argv) {
  int devices = 0;
  if (cudaGetDeviceCount(&devices) != cudaSuccess || devices == 0) {
    std::puts("no GPU: nothing run");
    return 77;
  }
  const int ranks = argc > 1 ? std::stoi(argv[1]) : devices;
  auto controls = byzccl::local_transports(ranks);
  std::vector<float> results(controls.size());
  {
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < ranks; ++rank) {
      threads.emplace_back([&, rank] {
        const auto index = static_cast<std::size_t>(rank);
        cudaSetDevice(rank % devices);
        results[index] = reduce(std::move(controls[index]), rank, ranks);
      });
    }
  }
  std::printf("%d ranks, each has %.0f\n", ranks, results[0]);
  const bool same = results == std::vector<float>(results.size(), results[0]);
  return same && std::abs(results[0] - 1) < 1e-6f ? EXIT_SUCCESS : EXIT_FAILURE;
}
