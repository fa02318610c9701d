// SPDX-License-Identifier: MIT
// Processes of a C++ program are killed amid training. The others go on without them.

#include <torch/torch.h>

#include <byzccl_data_parallel.hpp>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <cstdio>
#include <memory>
#include <stdexcept>
#include <string>
#include <vector>

#include "points.hpp"
#include "processes.hpp"

namespace {

using byzccl::Rule;
using byzccl::torch::RobustDataParallel;
using example::Store;
using Ranks = std::vector<int>;

constexpr std::chrono::seconds kTimeout{30};

void expect(bool is_so, const std::string& what) {
  if (!is_so) throw std::runtime_error("it is not so that " + what);
}

/// A model, its optimizer, and the data of one process.
struct Learner {
  explicit Learner(int rank) : data(example::data_of(rank)) {}

  void take_step(RobustDataParallel& replica) {
    optimizer.zero_grad();
    replica.backward(example::loss_of(model, example::draw(16, data)));
    optimizer.step();
  }

  torch::optim::AdamParamState& state_of(const torch::Tensor& parameter) {
    const auto& state = optimizer.state().at(parameter.unsafeGetTensorImpl());
    return static_cast<torch::optim::AdamParamState&>(*state);
  }

  /// As the optimizer has counted them.
  std::int64_t steps() { return state_of(model->parameters().front()).step(); }

  /// Of the parameters and the optimizer's state.
  std::string bits() {
    std::string all = std::to_string(optimizer.param_groups().front().options().get_lr());
    for (const torch::Tensor& parameter : model->parameters()) {
      const auto& state = state_of(parameter);
      all += std::to_string(state.step());
      for (const torch::Tensor& tensor : {parameter, state.exp_avg(), state.exp_avg_sq()}) {
        all.append(static_cast<const char*>(tensor.const_data_ptr()), tensor.nbytes());
      }
    }
    return all;
  }

  example::Model model = example::make_model();
  torch::optim::Adam optimizer{model->parameters(), 0.01};
  torch::Generator data;
};

/// Compares with the first process that gets here; over the store, and so without byzccl.
bool is_as_on_the_others(const Store& store, const std::string& bits) {
  return store->compareSet("bits", "", bits) == bits;
}

/// Six ranks, of which krum(f=1) needs five. One is lost in the first step, one in the last.
bool go_on(int rank, const Store& store) {
  constexpr int kSteps = 20;
  Learner learner(rank);
  const auto group = byzccl::torch::make_process_group(store, rank, 6, kTimeout);
  RobustDataParallel replica(
      *learner.model, group,
      {.rule = Rule::parse("krum(f=1)"), .communicator = {.timeout = kTimeout}, .survive = true});
  if (rank == 3) std::raise(SIGKILL);
  for (int step = 0; step < kSteps; ++step) learner.take_step(replica);
  expect(replica.lost() == Ranks{3}, "rank 3 is lost");
  expect(learner.steps() == kSteps && replica.hook().counts().steps == kSteps, "each step counts");
  expect(is_as_on_the_others(store, learner.bits()), "the replicas are equal");
  expect(example::accuracy_of(learner.model) > 0.9, "the model has learned");

  if (rank == 0) std::raise(SIGKILL);
  try {
    learner.take_step(replica);
  } catch (const byzccl::torch::QuorumLostError& error) {
    if (rank == 1) std::printf("%s\n", error.what());
    return error.suspects() == Ranks{0, 3};
  }
  return false;
}

/// Five ranks reduce their numbers. The last one is lost before the second time.
bool reduce_on(int rank, const Store& store) {
  const auto group = byzccl::torch::make_process_group(store, rank, 5, kTimeout);
  const std::shared_ptr communicator =
      byzccl::torch::make_communicator(group, {.timeout = kTimeout});
  byzccl::torch::survive(communicator, group);
  const auto reduced = [&](const char* rule) {
    const auto tensor = torch::full({1000}, 1.0 * rank);
    communicator->all_reduce(tensor, Rule::parse(rule)).wait();
    return tensor;
  };
  try {
    reduced("median");
    return false;
  } catch (const byzccl::InvalidArgument&) {  // without f nothing says how many must be left
  }
  expect(reduced("trimmed_mean(f=1)").eq(2).all().item<bool>(), "five ranks give 2");
  if (rank == 4) std::raise(SIGKILL);
  expect(reduced("trimmed_mean(f=1)").eq(1.5).all().item<bool>(), "four ranks give 1.5");
  return communicator->lost() == Ranks{4};
}

}  // namespace

int main() {
  torch::set_num_threads(1);
  using example::Killed;
  return example::run_processes(6, go_on, Killed::kStaysDead) |
         example::run_processes(5, reduce_on, Killed::kStaysDead);
}
