// SPDX-License-Identifier: MIT
// A data-parallel training loop in which the last rank sends wrong gradients. It accumulates
// gradients over two batches. With a checkpoint file, each run continues where the last one ended.
//
//     torchrun --nproc-per-node 4 --no-python cpp_loop [faults|attackers] [cpu|cuda] [checkpoint]

#include <torch/cuda.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/sgd.h>
#include <torch/serialize.h>
#include <torch/utils.h>

#include <byzccl_data_parallel.hpp>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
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

/// Returns "cuda" if each rank of this host has a GPU that byzccl can use, and otherwise "cpu".
std::string default_device() {
  std::string obstacle;
  if (static_cast<int>(torch::cuda::device_count()) < std::stoi(env("LOCAL_WORLD_SIZE"))) {
    obstacle = "this host does not have a GPU for each rank";
  } else if (!byzccl::torch::supports_cuda()) {
    obstacle = "this byzccl has no CUDA support";
  }
  if (env("RANK") == "0") {
    const std::string choice = obstacle.empty() ? "GPUs" : "the CPU, because " + obstacle;
    std::cerr << "The job trains on " << choice << ".\n";
  }
  return obstacle.empty() ? "cuda" : "cpu";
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

/// What a checkpoint holds. It is equal on all ranks, so one saves it and all load it.
struct State {
  torch::nn::Module& model;
  torch::optim::Optimizer& optimizer;
  std::shared_ptr<byzccl::HistoryFilter> history;  // Only the recipe against attackers has one.
  std::int64_t step = 0;

  void save(const std::string& file) const {
    torch::serialize::OutputArchive archive;
    model.save(archive);
    optimizer.save(archive);
    archive.write("step", step);
    if (history) archive.write("history", history->state());
    archive.save_to(file + ".new");
    std::filesystem::rename(file + ".new", file);  // A crash leaves the old checkpoint whole.
  }

  void load(const std::string& file, torch::Device device) {
    torch::serialize::InputArchive archive;
    archive.load_from(file, device);
    model.load(archive);
    optimizer.load(archive);
    c10::IValue value;
    archive.read("step", value);
    step = value.toInt();
    if (history && archive.try_read("history", value)) history->load(value.toDoubleVector());
  }
};

void train(byzccl::Threat threat, torch::Device device, const std::string& checkpoint) {
  const auto group = join_group();
  const int rank = group->getRank();
  const bool is_bad = rank >= 2 && rank == group->getSize() - 1;  // It takes two to outvote it.
  torch::manual_seed(rank);

  torch::nn::Linear model(16, 1);
  model->to(device);
  byzccl::torch::RobustDataParallel replica(*model, group, threat);
  torch::optim::SGD optimizer(model->parameters(), 0.1);
  State state{*model, optimizer, replica.hook().history()};
  if (std::filesystem::exists(checkpoint)) state.load(checkpoint, device);
  torch::manual_seed(state.step * group->getSize() + rank);  // A resumed run gets new batches.

  const auto next_loss = [&] {
    const auto x = torch::randn({32, 16}, device);
    return torch::mse_loss(model(x), x.sum(1, /*keepdim=*/true)) * (is_bad ? -10 : 1);
  };
  for (const std::int64_t last = state.step + 20; state.step <= last; ++state.step) {
    optimizer.zero_grad();
    (next_loss() / 2).backward();  // This pass only accumulates.
    const auto loss = next_loss();
    replica.backward(loss / 2);  // The last pass reduces the sum of both.
    replica.guard_update();      // A gradient that is not finite becomes zero.
    optimizer.step();
    if (rank == 0 && state.step % 5 == 0)
      std::cout << "step " << state.step << ": loss " << loss.item() << '\n';
  }

  const auto altered = replica.hook().counts().altered;
  if (rank != 0) return;
  if (!checkpoint.empty()) state.save(checkpoint);
  std::cout << "on " << device << (replica.communicator().options().planned ? " with plans" : "")
            << ", altered steps by rank: " << c10::IntArrayRef(altered) << '\n';
}

}  // namespace

int main(int argc, char** argv) try {
  std::string device = argc > 2 ? argv[2] : default_device();
  if (device == "cuda") device += ":" + env("LOCAL_RANK");
  train(byzccl::parse_threat(argc > 1 ? argv[1] : "faults"), device, argc > 3 ? argv[3] : "");
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return EXIT_FAILURE;
}
