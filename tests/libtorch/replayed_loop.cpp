// SPDX-License-Identifier: MIT
// One rank of C++ loops whose steps a CUDA graph replays. tests/python/gpu/test_cpp_loop_gpu.py
// starts it with torchrun, and reads the file that rank 0 writes.

#include <ATen/cuda/CUDAGraph.h>
#include <c10/cuda/CUDAGuard.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/sgd.h>

#include <byzccl/error.hpp>
#include <byzccl_data_parallel.hpp>
#include <byzccl_world.hpp>
#include <cmath>
#include <cstdlib>
#include <fstream>
#include <functional>
#include <iostream>
#include <map>
#include <nlohmann/json.hpp>
#include <optional>
#include <set>
#include <string>

namespace {

namespace bt = byzccl::torch;
using nlohmann::json;

constexpr int kWarmUp = 3;

/// Each of the two parameters has its own optimizer, so an update takes two calls of step().
struct Loop {
  explicit Loop(const bt::World& world, std::int64_t verify_every = 0,
                const bt::MixedPrecision& precision = {})
      : x(at::full({4, 8}, 1 + world.rank / 10.0).to(world.device)),
        factor(at::ones({}).to(world.device)) {
    model->weight.data().fill_(0.1);
    model->bias.data().zero_();
    model->to(world.device);
    auto options = bt::DataParallelOptions::against(byzccl::Threat::kFaults, model, world.group);
    if (verify_every > 0) {
      options.verify = {.every = verify_every};
      options.on_fault = bt::OnFault::kWarn;
    }
    options.mixed_precision = precision;
    options.communicator.on_warning = [this](const auto& warning) { codes.insert(warning.code); };
    replica.emplace(model, world.group, options);
    for (int each = 0; each < kWarmUp; ++each) step();
  }

  void pass() {
    model->zero_grad(/*set_to_none=*/false);
    replica->backward(replica->autocast([&] { return model(x); }).square().mean() * factor);
  }

  void update() {
    replica->step(of_weight);
    replica->step(of_bias);
  }

  void step() {
    pass();
    update();
  }

  void capture(const std::function<void()>& work) {
    c10::cuda::getCurrentCUDAStream().synchronize();
    graph.capture_begin();
    work();
    graph.capture_end();
  }

  at::Tensor x;
  at::Tensor factor;
  torch::nn::Linear model{8, 4};
  torch::optim::SGD of_weight{std::vector{model->weight}, 0.01};
  torch::optim::SGD of_bias{std::vector{model->bias}, 0.01};
  std::set<std::string> codes;
  std::optional<bt::RobustDataParallel> replica;
  at::cuda::CUDAGraph graph;  // It must be destroyed before the replica.
};

json replay_healthy_steps(const bt::World& world, const bt::MixedPrecision& precision) {
  constexpr int kSteps = 6;
  Loop ordinary(world, /*verify_every=*/0, precision);
  for (int step = 0; step < kSteps; ++step) ordinary.step();
  Loop replayed(world, /*verify_every=*/0, precision);
  replayed.capture([&] { replayed.step(); });
  for (int step = 0; step < kSteps; ++step) replayed.graph.replay();
  replayed.replica->poll();
  return {{"is_equal", replayed.model->weight.cpu().equal(ordinary.model->weight.cpu())},
          {"codes", replayed.codes}};
}

/// The gradients are spoiled after their reduction, so only the guard sees that.
json update_beside_replays(const bt::World& world) {
  Loop loop(world);
  loop.capture([&] { loop.pass(); });
  for (const double value : {NAN, NAN, 1.F, NAN, 1.F}) {
    loop.graph.replay();
    for (const at::Tensor& each : loop.model->parameters()) each.mutable_grad().mul_(value);
    loop.update();
  }
  loop.replica->poll();
  const auto metrics = loop.replica->metrics();
  const std::map<std::string, double> by_name(metrics.begin(), metrics.end());
  return {{"non_finite_updates", by_name.at("byzccl/non_finite_updates")},
          {"is_finite", loop.model->weight.cpu().isfinite().all().item<bool>()}};
}

/// The reports count the replays, and so have far larger numbers than the checks.
json lose_updates_among_replays(const bt::World& world) {
  Loop loop(world, /*verify_every=*/5);
  loop.capture([&] { loop.step(); });
  for (int step = 0; step < 100; ++step) loop.graph.replay();
  for (int step = 0; step < 10; ++step) loop.step();
  const std::optional<std::int64_t> before = loop.replica->last_clean_step();
  const std::int64_t first_lost = loop.replica->steps();
  loop.factor.fill_(NAN);
  for (int step = 0; step < 60; ++step) {
    loop.graph.replay();
    loop.step();
  }
  return {{"clean_before", before.value_or(-1)},
          {"first_lost", first_lost},
          {"clean", loop.replica->last_clean_step().value_or(-1)},
          {"codes", loop.codes}};
}

}  // namespace

int main(int argc, char** argv) try {
  BYZCCL_CHECK(argc == 2, "usage: replayed_loop RESULTS.json");
  const bt::World world = bt::init_process_group({.device = at::kCUDA});
  // A graph cannot capture the default stream.
  const c10::cuda::CUDAStreamGuard guard(c10::cuda::getStreamFromPool(false, world.device.index()));
  json results;
  results["healthy"] = replay_healthy_steps(world, {});
  results["bfloat16"] = replay_healthy_steps(world, {.compute = at::kBFloat16, .clip_norm = 0.1});
  results["beside"] = update_beside_replays(world);
  results["lost"] = lose_updates_among_replays(world);
  if (world.rank == 0) std::ofstream(argv[1]) << results << '\n';
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return EXIT_FAILURE;
}
