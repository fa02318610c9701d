// SPDX-License-Identifier: MIT
// Fault-tolerant training in C++. Processes are killed during training. The others continue without
// them, and let them rejoin after a restart. Each part checks its own results.

#include <torch/torch.h>

#include <byzccl_data_parallel.hpp>
#include <byzccl_rendezvous.hpp>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>
#include <typeinfo>
#include <vector>

#include "points.hpp"
#include "processes.hpp"

namespace {

using byzccl::Rule;
using byzccl::Threat;
using byzccl::torch::DataParallelOptions;
using byzccl::torch::Rendezvous;
using byzccl::torch::RobustDataParallel;
using example::Store;
using Ranks = std::vector<int>;

constexpr std::chrono::seconds kTimeout{30};

void expect(bool is_so, const std::string& what) {
  if (!is_so) throw std::runtime_error("it is not so that " + what);
}

std::string bits_of(const torch::Tensor& tensor) {
  return {static_cast<const char*>(tensor.const_data_ptr()), tensor.nbytes()};
}

/// A model, its optimizer, and the data of one process.
struct Learner {
  explicit Learner(int rank) : data(example::data_of(rank)) {}

  void take_step(RobustDataParallel& replica) {
    optimizer.zero_grad();
    replica.backward(example::loss_of(model, example::draw(16, data)));
    replica.step(optimizer);
  }

  torch::optim::AdamParamState& state_of(const torch::Tensor& parameter) {
    const auto& state = optimizer.state().at(parameter.unsafeGetTensorImpl());
    return static_cast<torch::optim::AdamParamState&>(*state);
  }

  /// The number of steps that the optimizer has counted.
  std::int64_t steps() { return state_of(model->parameters().front()).step(); }

  /// The bytes of the parameters and of the optimizer's state.
  std::string bits() {
    std::string all = std::to_string(optimizer.param_groups().front().options().get_lr());
    for (const torch::Tensor& parameter : model->parameters()) {
      const auto& state = state_of(parameter);
      all += std::to_string(state.step());
      all += bits_of(parameter) + bits_of(state.exp_avg()) + bits_of(state.exp_avg_sq());
    }
    return all;
  }

  void set_lr(double lr) { optimizer.param_groups().front().options().set_lr(lr); }

  void falsify() {
    set_lr(1);
    for (const torch::Tensor& parameter : model->parameters()) {
      parameter.detach().neg_();
      state_of(parameter).exp_avg().add_(1);
      state_of(parameter).step(1);
    }
  }

  example::Model model = example::make_model();
  torch::optim::Adam optimizer{model->parameters(), 0.01};
  torch::Generator data;
};

/// Compares `bits` with those of the first process to get here. Uses the store, not byzccl.
bool is_as_on_the_others(const Store& store, const std::string& bits,
                         const std::string& key = "bits") {
  return store->compareSet(key, "", bits) == bits;
}

/// Returns `options`, changed so that the replica continues without the ranks that fail.
DataParallelOptions surviving(DataParallelOptions options) {
  options.communicator.timeout = kTimeout;
  options.survive = true;
  return options;
}

/// Four ranks, of which the recipe needs three. One is lost in the first step, one in the last.
bool go_on(int rank, const Store& store) {
  constexpr int kSteps = 20;
  Learner learner(rank);
  const auto group = byzccl::torch::make_process_group(store, rank, 4, kTimeout);
  RobustDataParallel replica(
      *learner.model, group,
      surviving(DataParallelOptions::against(Threat::kAttackers, {.ranks = 4})));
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

/// Five ranks reduce their rank numbers. The last rank is lost before the second reduction.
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
  } catch (const byzccl::InvalidArgument&) {  // without f, the minimum number of ranks is unknown
  }
  expect(reduced("trimmed_mean(f=1)").eq(2).all().item<bool>(), "five ranks give 2");
  if (rank == 4) std::raise(SIGKILL);
  expect(reduced("trimmed_mean(f=1)").eq(1.5).all().item<bool>(), "four ranks give 1.5");
  return communicator->lost() == Ranks{4};
}

/// Five processes train. One is killed and restarted, and another one offers it a false state.
/// Meanwhile the others continue, or they wait if the rule needs at `least` all five.
bool come_back(int rank, const Store& store, DataParallelOptions options, int least) {
  constexpr int kSteps = 100, kKilledAt = 5, kKilled = 2, kLiar = 0;
  const bool is_restarted = store->add("starts of " + std::to_string(rank), 1) > 1;
  Learner learner(rank);
  Rendezvous rendezvous(store, rank, 5, {.timeout = kTimeout, .least = least});
  options.init_sync = false;  // join() has made the replicas equal.
  int failures = 0;
  for (std::int64_t step = 0; step < kSteps;) {
    const std::string held = step > 0 ? learner.bits() : "";
    if (rank == kLiar && step > 0) {
      learner.falsify();
      step += 50;
    }
    step = rendezvous.join(*learner.model, learner.optimizer, step);
    expect(held.empty() || learner.bits() == held, "the state is that of the honest ranks");
    if (is_restarted) std::printf("process %d is back at step %d\n", rank, static_cast<int>(step));

    try {
      RobustDataParallel replica(*learner.model, rendezvous.group(), surviving(options));
      for (; step < kSteps && rendezvous.waiting().empty(); ++step) {
        if (step == kKilledAt) learner.set_lr(0.005);  // as a scheduler would
        if (step == kKilledAt && rank == kKilled && !is_restarted) std::raise(SIGKILL);
        learner.take_step(replica);
        // Slow down, or this small model would be trained before the lost process rejoins.
        if (!replica.lost().empty()) std::this_thread::sleep_for(std::chrono::milliseconds(200));
      }
      if (step == kSteps) expect(replica.lost().empty(), "all processes are there at the end");
    } catch (const byzccl::TransportError&) {  // for example, too few ranks remain: join again
      ++failures;
    }
  }
  expect(failures == (least == 5 && !is_restarted), "a step fails only if too few ranks are left");
  expect(is_restarted == (rank == kKilled), "one process was started anew");
  expect(learner.steps() == kSteps, "each step counts once");
  return is_as_on_the_others(store, learner.bits());
}

bool train_meanwhile(int rank, const Store& store) {
  return come_back(rank, store, DataParallelOptions::against(Threat::kFaults, {.ranks = 5}), 3);
}

bool wait_meanwhile(int rank, const Store& store) {
  return come_back(rank, store, {.rule = Rule::parse("krum(f=1)")}, 5);  // Krum needs 2 f + 3.
}

/// Ranks 0 and 1 have taken steps, and rank 2 joins them. Then all take the same further step.
template <class Optimizer, class Options>
bool takes_over(Rendezvous& rendezvous, int rank, const Store& store, const Options& options) {
  example::Model model = example::make_model();
  Optimizer optimizer(model->parameters(), options);
  const auto take_step = [&](int step) {
    auto data = example::data_of(step);
    optimizer.zero_grad();
    example::loss_of(model, example::draw(16, data)).backward();
    optimizer.step();
  };
  const int own = rank == 2 ? 0 : 3;
  for (int step = 0; step < own; ++step) take_step(step);
  expect(rendezvous.join(*model, optimizer, own) == 3, "the step is that of most ranks");
  take_step(3);
  const auto all = torch::nn::utils::parameters_to_vector(model->parameters());
  return is_as_on_the_others(store, bits_of(all), typeid(Optimizer).name());
}

/// Shows torch's other optimizers, and the inputs that join() rejects.
bool join_with_others(int rank, const Store& store) {
  using namespace torch::optim;
  Rendezvous rendezvous(store, rank, 3, {.timeout = kTimeout});
  try {
    const example::Model model = example::make_model();
    LBFGS unknown(model->parameters());
    rendezvous.join(*model, unknown);
    return false;
  } catch (const byzccl::InvalidArgument&) {  // join() cannot read its state
  }
  try {
    rendezvous.join({{"own", torch::full({3}, rank)}}, {}, nullptr);
    return false;
  } catch (const byzccl::torch::DriftError& error) {
    expect(error.camps().size() == 3, "no two ranks hold the same");
  }
  return takes_over<SGD>(rendezvous, rank, store, SGDOptions(0.1).momentum(0.9)) &&
         takes_over<AdamW>(rendezvous, rank, store, AdamWOptions().amsgrad(true)) &&
         takes_over<Adagrad>(rendezvous, rank, store, AdagradOptions().lr_decay(0.1)) &&
         takes_over<RMSprop>(rendezvous, rank, store,
                             RMSpropOptions().momentum(0.9).centered(true));
}

}  // namespace

int main() {
  torch::set_num_threads(1);
  using example::Killed;
  const bool good =
      example::run_processes(4, go_on, Killed::kStaysDead) == EXIT_SUCCESS &&
      example::run_processes(5, reduce_on, Killed::kStaysDead) == EXIT_SUCCESS &&
      example::run_processes(5, train_meanwhile, Killed::kStartsAnew) == EXIT_SUCCESS &&
      example::run_processes(5, wait_meanwhile, Killed::kStartsAnew) == EXIT_SUCCESS &&
      example::run_processes(3, join_with_others) == EXIT_SUCCESS;
  return good ? EXIT_SUCCESS : EXIT_FAILURE;
}
