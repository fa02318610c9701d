// SPDX-License-Identifier: MIT
// A data-parallel training loop in which the last rank sends wrong gradients.
//
//     torchrun --nproc-per-node 4 --no-python cpp_loop [faults|attackers] [cpu|cuda]

#include <torch/cuda.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/sgd.h>
#include <torch/utils.h>

#include <byzccl_data_parallel.hpp>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <iostream>
#include <stdexcept>
#include <string>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>

namespace {

std::string env(const std::string& name) {
  const char* const value = std::getenv(name.c_str());
  if (value == nullptr) throw std::runtime_error(name + " is not set: use torchrun --no-python");
  return value;
}

c10::intrusive_ptr<c10d::ProcessGroup> join_group() {
  const int rank = std::stoi(env("RANK"));
  c10d::TCPStoreOptions options;
  options.port = static_cast<std::uint16_t>(std::stoi(env("MASTER_PORT")));
  options.isServer = rank == 0 && env("TORCHELASTIC_USE_AGENT_STORE") != "True";
  // torchrun's store keeps its keys when the ranks restart.
  const auto store = c10::make_intrusive<c10d::PrefixStore>(
      "attempt" + env("TORCHELASTIC_RESTART_COUNT"),
      c10::make_intrusive<c10d::TCPStore>(env("MASTER_ADDR"), options));
  return byzccl::torch::make_process_group(store, rank, std::stoi(env("WORLD_SIZE")),
                                           std::chrono::minutes(5));
}

void train(byzccl::Threat threat, torch::Device device) {
  const auto group = join_group();
  const int rank = group->getRank();
  const bool is_bad = rank >= 2 && rank == group->getSize() - 1;  // It takes two to outvote it.
  torch::manual_seed(rank);

  torch::nn::Linear model(16, 1);
  model->to(device);
  byzccl::torch::RobustDataParallel replica(*model, group, threat);
  torch::optim::SGD optimizer(model->parameters(), 0.1);
  for (int step = 0; step <= 20; ++step) {
    const auto x = torch::randn({64, 16}, device);
    const auto loss = torch::mse_loss(model(x), x.sum(1, /*keepdim=*/true));
    optimizer.zero_grad();
    replica.backward(is_bad ? -10 * loss : loss);  // instead of loss.backward()
    optimizer.step();
    if (rank == 0 && step % 5 == 0)
      std::cout << "step " << step << ": loss " << loss.item() << '\n';
  }

  const auto altered = replica.hook().counts().altered;
  if (rank != 0) return;
  std::cout << "on " << device << (replica.communicator().options().planned ? " with plans" : "")
            << ", altered steps by rank: " << c10::IntArrayRef(altered) << '\n';
}

}  // namespace

int main(int argc, char** argv) try {
  const bool has_gpus =
      static_cast<int>(torch::cuda::device_count()) >= std::stoi(env("LOCAL_WORLD_SIZE"));
  std::string device = has_gpus ? "cuda" : "cpu";
  if (argc > 2) device = argv[2];
  if (device == "cuda") device += ":" + env("LOCAL_RANK");
  train(byzccl::parse_threat(argc > 1 ? argv[1] : "faults"), device);
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return EXIT_FAILURE;
}
