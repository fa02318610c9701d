// SPDX-License-Identifier: MIT
// A regression on three ranks, which are threads.

#pragma once

#include <torch/nn/modules/container/sequential.h>
#include <torch/nn/modules/linear.h>

#include <algorithm>
#include <array>
#include <byzccl_data_parallel.hpp>
#include <future>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <vector>

#include "catch_beside_torch.hpp"

namespace byzccl::torch::small_job {

namespace nn = ::torch::nn;
inline constexpr int kRanks = 3;

/// Threads share torch's generator, so the data are computed.
inline at::Tensor wave(at::IntArrayRef shape, std::int64_t seed) {
  const at::Tensor index = at::arange(c10::multiply_integers(shape), at::kDouble) + 997 * seed;
  return index.square().sin().view(shape).to(at::kFloat);
}

/// What one rank has, and what it has seen. Catch2's assertions must stay on the main thread.
struct Rank {
  Rank() {
    std::int64_t seed = 0;
    for (const at::Tensor& each : model->parameters())
      each.detach().copy_(wave(each.sizes(), ++seed) / 4);
  }

  /// The replica checks every fifth step.
  RobustDataParallel& start(DataParallelOptions options = {}) {
    options.verify = {.every = 5};
    options.communicator.on_warning = [this](const Warning& warning) {
      if (warning.code != "late-rank") codes.push_back(warning.code);
    };
    return replica.emplace(model, group, std::move(options));
  }
  at::Tensor loss(std::int64_t batch) {
    const at::Tensor x = wave({64, 8}, kRanks * batch + number);
    return at::mse_loss(model->forward(x), x.slice(1, 0, 4));
  }
  at::Tensor weights() const {
    std::vector<at::Tensor> all = model->parameters();
    for (at::Tensor& each : all) each = each.detach().flatten();
    return at::cat(all);
  }
  bool has_heard(const std::string& code) const { return std::ranges::count(codes, code) > 0; }

  int number = 0;
  c10::intrusive_ptr<c10d::ProcessGroup> group;
  nn::Sequential model{nn::Linear(8, 8), nn::Linear(8, 8), nn::Linear(8, 4)};
  std::vector<std::string> codes;
  std::vector<double> seen;
  std::string error;
  std::optional<std::int64_t> clean;
  std::optional<RobustDataParallel> replica;
};

inline std::vector<Rank> on_ranks(const std::function<void(Rank&)>& body) {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  std::vector<Rank> ranks(kRanks);
  std::array<std::future<void>, kRanks> threads;
  for (int number = 0; number < kRanks; ++number) {
    threads.at(number) = std::async(std::launch::async, [&, number] {
      Rank& rank = ranks[number];
      rank.number = number;
      rank.group = make_process_group(store, number, kRanks, std::chrono::minutes(5));
      try {
        body(rank);
        if (rank.replica) rank.replica->close();
      } catch (const Error& error) {
        rank.error = error.what();
      }
      if (rank.replica) rank.clean = rank.replica->last_clean_step();
    });
  }
  for (auto& thread : threads) thread.get();
  return ranks;
}

inline void check_alike(const std::vector<Rank>& ranks) {
  for (const Rank& rank : ranks) {
    CAPTURE(rank.number, rank.error, ranks[0].codes);
    CHECK(rank.error.empty());
    CHECK(rank.weights().equal(ranks[0].weights()));
  }
}

}  // namespace byzccl::torch::small_job
