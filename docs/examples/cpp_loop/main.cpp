// SPDX-License-Identifier: MIT
// A data-parallel training loop in which the last rank sends wrong gradients. It accumulates
// gradients over two batches. With a checkpoint file, each run continues where the last one ended.
//
//     torchrun --nproc-per-node 4 --no-python cpp_loop [faults|attackers] [cpu|cuda] [checkpoint]
//     mpirun -np 4 cpp_loop ...

#include <torch/nn/modules/linear.h>
#include <torch/optim/sgd.h>
#include <torch/serialize.h>
#include <torch/utils.h>

#include <byzccl_data_parallel.hpp>
#include <cstdint>
#include <cstdlib>
#include <filesystem>
#include <iostream>
#include <string>

namespace {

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

void train(byzccl::Threat threat, const byzccl::torch::World& world,
           const std::string& checkpoint) {
  const int rank = world.rank;
  const torch::Device device = world.device;
  const bool is_bad = rank >= 2 && rank == world.size - 1;  // It takes two to outvote it.
  torch::manual_seed(rank);

  torch::nn::Linear model(16, 1);
  model->to(device);
  byzccl::torch::RobustDataParallel replica(model, world.group, threat);
  torch::optim::SGD optimizer(model->parameters(), 0.1);
  State state{*model, optimizer, replica.hook().history()};
  if (std::filesystem::exists(checkpoint)) state.load(checkpoint, device);
  torch::manual_seed(state.step * world.size + rank);  // A resumed run gets new batches.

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
  const byzccl::Threat threat = byzccl::parse_threat(argc > 1 ? argv[1] : "faults");
  byzccl::torch::WorldOptions options;
  if (argc > 2) options.device = torch::Device(argv[2]).type();
  const auto world = byzccl::torch::init_process_group(options);
  if (world.rank == 0) {
    std::cerr << "The job trains on " << (world.device.is_cuda() ? "GPUs" : "the CPU")
              << (world.why_not_cuda.empty() ? "" : ", because ") << world.why_not_cuda << ".\n";
  }
  train(threat, world, argc > 3 ? argv[3] : "");
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return EXIT_FAILURE;
}
