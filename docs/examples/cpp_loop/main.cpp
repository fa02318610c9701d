// SPDX-License-Identifier: MIT
// A data-parallel loop that learns Fashion-MNIST beside a simulated fault. If only a checkpoint can
// help, it exits with 86, and its next run resumes from a clean one. arguments.hpp has the options.
//
//     torchrun --nproc-per-node 4 --max-restarts 3 --no-python cpp_loop faults cpu run --fault=ruin
//     mpirun -np 5 cpp_loop krum

#include <ATen/CPUGeneratorImpl.h>
#include <torch/nn/modules/activation.h>
#include <torch/nn/modules/batchnorm.h>
#include <torch/nn/modules/container/sequential.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/sgd.h>
#include <torch/utils.h>

#include <byzccl_data_parallel.hpp>
#include <cstdint>
#include <cstdlib>
#include <iostream>
#include <utility>

#include "arguments.hpp"
#include "drill.hpp"
#include "pictures.hpp"
#include "run_folder.hpp"

namespace {

using byzccl::torch::DataParallelOptions;
using byzccl::torch::RobustDataParallel;
using byzccl::torch::World;
using Model = torch::nn::Sequential;

constexpr int kBatch = 64;
/// The steps between two checks, and between two checkpoints.
constexpr int kPeriod = 25;

Model make_model(torch::Device device) {
  torch::manual_seed(0);
  Model model(torch::nn::Linear(28 * 28, 64), torch::nn::BatchNorm1d(64), torch::nn::ReLU(),
              torch::nn::Linear(64, 10));
  model->to(device);
  return model;
}

/// A batch depends only on the step and the rank, so a resumed run gets those of an unbroken one.
std::pair<torch::Tensor, torch::Tensor> batch_of(const example::Pictures& pictures,
                                                 std::int64_t step, const World& world) {
  const auto generator = at::detail::createCPUGenerator(step * world.size + world.rank);
  const auto rows = torch::randint(pictures.y.numel(), {kBatch}, generator, torch::kInt64);
  return {example::input(pictures.x.index_select(0, rows).to(world.device)),
          pictures.y.index_select(0, rows).to(world.device)};
}

DataParallelOptions options_of(const std::string& defence, const Model& model, const World& world,
                               const example::RunFolder& folder) {
  DataParallelOptions options;  // The default is the recipe against faults.
  if (defence == "attackers") {
    options = DataParallelOptions::against(byzccl::Threat::kAttackers, model, world.group);
  } else if (defence != "faults") {
    options.rule = byzccl::Rule::parse(defence + "(f=1)");  // krum, brute or bulyan
    options.communicator.algorithm = byzccl::Algorithm::kRing;
  }
  options.verify = {.every = kPeriod};
  options.log = folder.log();
  return options;
}

void print_result(Model& model, const example::Pictures& test, RobustDataParallel& replica,
                  torch::Device device) {
  const torch::NoGradGuard no_grad;
  model->eval();
  const auto outputs = model->forward(example::input(test.x.to(device)));
  std::cout << "on " << device << (replica.communicator().options().planned ? " with plans" : "")
            << ", altered steps by rank: " << c10::IntArrayRef(replica.hook().counts().altered)
            << "\naccuracy after " << replica.steps()
            << " steps: " << example::accuracy_of(outputs, test) << std::endl;
}

void train(const example::Arguments& arguments, const example::Data& data, const World& world) {
  example::RunFolder folder(arguments.folder, world);
  example::Drill drill(arguments, world);
  Model model = make_model(world.device);
  torch::optim::SGD optimizer(model->parameters(), torch::optim::SGDOptions(0.02).momentum(0.9));
  const DataParallelOptions options = options_of(arguments.defence, model, world, folder);
  RobustDataParallel replica(model, world.group, drill.with_attack(options));
  folder.resume(*model, optimizer, replica);

  const std::int64_t end = (replica.steps() / arguments.steps + 1) * arguments.steps;
  for (std::int64_t step = replica.steps(); step < end; step = replica.steps()) {
    drill.before_step(step, *model);
    const auto [x, y] = batch_of(data.train, step, world);
    optimizer.zero_grad();
    const auto loss = torch::cross_entropy_loss(model->forward(x), y);
    replica.backward(loss);   // instead of loss.backward()
    replica.step(optimizer);  // instead of optimizer.step()
    if (step % kPeriod == 0 && world.rank == 0)
      std::cout << "step " << step << ": loss " << loss.item() << std::endl;
    if ((step + 1) % kPeriod == 0 || step + 1 == end) folder.save(*model, optimizer, replica);
    if (drill.has_loss_spike(step)) folder.roll_back(*model, optimizer, replica);
  }
  replica.close();
  if (world.rank == 0) print_result(model, data.test, replica, world.device);
}

}  // namespace

int main(int argc, char** argv) try {
  const example::Arguments arguments = example::parse_arguments(argc, argv);
  const example::Data data = example::load_data(arguments.data);
  const World world = byzccl::torch::init_process_group({.device = arguments.device});
  if (world.rank == 0) {
    std::cerr << "The job trains on " << (world.device.is_cuda() ? "GPUs" : "the CPU")
              << (world.why_not_cuda.empty() ? "" : ", because ") << world.why_not_cuda
              << ". It has " << data.source << ".\n";
  }
  return example::exit_code_of(world, [&] { train(arguments, data, world); });
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return EXIT_FAILURE;
}
