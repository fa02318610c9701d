// SPDX-License-Identifier: MIT
// Data-parallel training in C++ alone: five processes learn Fashion-MNIST, and one of them sends
// gradients of the wrong sign, ten times too large. They train with each of the two recipes, with
// Krum over the ring, with the plain mean, and with a recipe that only reports. Then verification
// identifies a faulty kernel.
//
//     cpp_train [FOLDER]
//
// FOLDER has the four idx files of Fashion-MNIST or MNIST, packed or not.

#include <torch/library.h>
#include <torch/torch.h>

#include <algorithm>
#include <byzccl_data_parallel.hpp>
#include <chrono>
#include <cstdio>
#include <stdexcept>
#include <string>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include "cpp_loop/pictures.hpp"
#include "processes.hpp"

namespace {

constexpr int kRanks = 5;
constexpr int kByzantineRank = 4;
constexpr int kSteps = 100;
constexpr int kBatch = 32;

using example::Data;
using example::input;

byzccl::torch::DataParallelOptions krum_over_the_ring() {
  byzccl::torch::DataParallelOptions options{.rule = byzccl::Rule::parse("krum(f=1)")};
  options.communicator.algorithm = byzccl::Algorithm::kRing;
  return options;
}

/// Trains this process's replica, and returns the share of test pictures that it knows.
double train(const c10::intrusive_ptr<c10d::ProcessGroup>& group, const Data& data,
             byzccl::torch::DataParallelOptions options) {
  torch::nn::Sequential model(torch::nn::Linear(28 * 28, 64), torch::nn::ReLU(),
                              torch::nn::Linear(64, 10));
  if (group->getRank() == kByzantineRank) {
    options.tamper = [](const torch::Tensor& gradients) { gradients.mul_(-10); };
  }
  byzccl::torch::RobustDataParallel replica(*model, group, options);

  torch::optim::SGD optimizer(model->parameters(), 0.1);
  for (int step = 0; step < kSteps; ++step) {
    const auto batch = torch::randint(data.train.y.numel(), {kBatch}, torch::kInt64);
    const auto output = model->forward(input(data.train.x.index_select(0, batch)));
    const auto loss =
        torch::nn::functional::cross_entropy(output, data.train.y.index_select(0, batch));
    optimizer.zero_grad();
    replica.backward(loss);   // instead of loss.backward()
    replica.step(optimizer);  // instead of optimizer.step()
  }

  const torch::NoGradGuard no_grad;
  const auto mine = torch::nn::utils::parameters_to_vector(model->parameters());
  const auto all = mine.clone();
  replica.communicator().all_reduce(all, byzccl::Rule::parse("median"), {}, {.exact = true}).wait();
  constexpr bool kEqualNan = true;  // the plain mean may end there
  if (!torch::allclose(all, mine, 0, 0, kEqualNan)) throw std::runtime_error("the replicas differ");
  return example::accuracy_of(model->forward(input(data.test.x)), data.test);
}

/// Returns whether all ranks name the one whose ReLU is wrong, and leave its gradient out.
bool finds_defect(int rank, const example::Store& store) {
  torch::Library kernels(torch::Library::IMPL, "aten", c10::DispatchKey::CPU, __FILE__, __LINE__);
  if (rank == kByzantineRank) {
    kernels.impl("relu", [](const torch::Tensor& x) { return x.clamp_min(torch::rand({}) / 100); });
  }
  const auto group =
      byzccl::torch::make_process_group(store, rank, kRanks, std::chrono::seconds(20));
  torch::nn::Linear model(16, 16);
  byzccl::torch::RobustDataParallel replica(model, group);
  for (int step = 0; step < 20; ++step)  // The verdict takes 12 failed checks.
    replica.backward(model(torch::randn({64, 16})).relu().sum());
  const auto& verdicts = replica.verdicts();
  return verdicts.size() == 2 && verdicts[0].outcome == "transient" &&
         verdicts[1].rank == kByzantineRank && verdicts[1].outcome == "device" &&
         replica.hook().report()->participating == std::vector{0, 1, 2, 3};
}

/// The work of one process. Returns false unless the enforced rules, and only they, keep the
/// Byzantine rank out.
bool run(int rank, const example::Store& store, const Data& data) {
  torch::manual_seed(rank);  // other batches on each rank; the parameters become those of rank 0
  const auto accuracy = [&](const char* name, const byzccl::torch::DataParallelOptions& options) {
    const auto group =
        byzccl::torch::make_process_group(c10::make_intrusive<c10d::PrefixStore>(name, store), rank,
                                          kRanks, std::chrono::milliseconds(20'000));
    const double share = train(group, data, options);
    if (rank == 0) std::printf("%-12s accuracy %.3f\n", name, share);
    return share;
  };
  using byzccl::torch::DataParallelOptions;
  const double faults = accuracy("faults", {});
  const double reporting = accuracy("not enforced", {.enforce = false});
  auto options = DataParallelOptions::against(byzccl::Threat::kAttackers, {.ranks = kRanks});
  options.compress = torch::kBFloat16;  // Any part of a recipe may be changed.
  const double attackers = accuracy("attackers", options);
  const double krum = accuracy("krum", krum_over_the_ring());
  const double plain = accuracy(  // The attacker ruins this model, which would stop the job.
      "mean", {.rule = byzccl::Rule::parse("mean"), .on_fault = byzccl::torch::OnFault::kWarn});
  return finds_defect(rank, store) && std::min({faults, attackers, krum}) > 0.6 &&
         std::max(plain, reporting) < faults - 0.2;
}

}  // namespace

int main(int count, char** arguments) try {
  torch::set_num_threads(1);
  const Data data = example::load_data(count > 1 ? arguments[1] : "");
  std::puts(data.source.c_str());
  std::fflush(stdout);  // or each process would print it
  return example::run_processes(
      kRanks, [&](int rank, const example::Store& store) { return run(rank, store, data); });
} catch (const std::exception& error) {
  std::fprintf(stderr, "%s\n", error.what());
  return 1;
}
