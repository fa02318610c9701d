// SPDX-License-Identifier: MIT
// A program written against what 0.7.0 added. Never change it to follow the library.
//
// The parts and their macros work as in old_0_2_0.cpp.

#include <array>
#include <atomic>
#include <byzccl/byzccl.hpp>
#include <byzccl/column_sums.hpp>
#include <byzccl/sights.hpp>
#include <byzccl/subgroups.hpp>
#include <byzccl/update_guard.hpp>
#include <chrono>
#include <cmath>
#include <cstdio>
#include <functional>
#include <thread>
#include <vector>

#ifdef WITH_TORCH
#include <torch/nn/modules/linear.h>

#include <byzccl_data_parallel.hpp>
#include <byzccl_verifier.hpp>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#endif

using namespace byzccl;
using namespace std::chrono_literals;

namespace {

std::atomic<int> failures = 0;
#define EXPECT(condition) \
  if (!(condition)) ++failures, std::printf("line %d: %s\n", __LINE__, #condition)

constexpr int kRanks = 4;
constexpr float kValues[kRanks] = {1.0f, 1.1f, 1.2f, -1e6f};  // The last rank is bad.

void attempt(const std::function<void()>& body) {
  try {
    body();
  } catch (const std::exception& error) {
    ++failures, std::printf("%s\n", error.what());
  }
}

void on_ranks(const std::function<void(int)>& body) {
  std::vector<std::jthread> threads;
  for (int rank = 0; rank < kRanks; ++rank) {
    threads.emplace_back([&, rank] { attempt([&] { body(rank); }); });
  }
}

std::vector<void (*)()> parts;
bool add(void (*body)()) { return parts.push_back(body), true; }

}  // namespace

#ifndef WITHOUT_guard
void guard_part() {
  std::vector<float> sound{1, -3};
  std::vector<float> damaged{1, NAN};
  const std::array gradients{GradientView{sound.data(), 2, DType::kFloat32},
                             GradientView{damaged.data(), 2, DType::kFloat32}};
  GuardCounts counts;
  guard_update(gradients, counts, {.enforce = false, .begins_update = true});
  EXPECT(counts.non_finite == 1 && counts.is_non_finite == 1 && std::isnan(damaged[1]));
  guard_update(gradients, counts);
  EXPECT(counts.non_finite == 2 && counts.run == 2);
  EXPECT(damaged == std::vector<float>(2, 0) && sound[1] == -3);
  guard_update(gradients, counts);
  EXPECT(counts.non_finite == 2 && counts.is_non_finite == 0);

  const std::array vectors{VectorView{sound.data(), 2, DType::kFloat32}};
  EXPECT(largest_magnitudes(vectors) == std::vector<double>{3});
  const std::vector<float> sums = column_sums(vectors);
  EXPECT(std::ssize(sums) == kSummedColumns && sums[0] == 1 && sums[1] == -3);
}
const bool guard_runs = add(guard_part);
#endif

#ifndef WITHOUT_subgroups
void subgroups_part() {
  EXPECT(count_subgroups(256) == 1 && count_subgroups(512) == 8);
  const SubgroupLayout layout{.voters = 11, .subgroups = 3};
  EXPECT(layout.subgroup_of(10) == 1 && layout.place_of(10) == 3 && layout.size_of(2) == 3);
  EXPECT(layout.rows() == 3 && layout.first_in_row(10) == 6 && layout.row_size(10) == 5);
  EXPECT(layout.ring_order().size() == 11);
  EXPECT(subgroups_of({.algorithm = Algorithm::kSketched}, 512).subgroups == 8);
}
const bool subgroups_runs = add(subgroups_part);
#endif

#ifndef WITHOUT_sights
void sights_part() {
  const auto transports = local_transports(kRanks);
  on_ranks([&](int rank) {
    Communicator communicator(transports[rank], {.max_channels = 4});
    std::vector<float> x(1000, kValues[rank]);
    Pending pending = communicator.all_reduce(x.data(), std::ssize(x), DType::kFloat32,
                                              Rule::parse("guarded_mean(f=1)"));
    pending.wait();
    EXPECT(pending.discard_flag() == nullptr);
    Pending::prefetch_reports({pending});
    const Report report = pending.report();
    const std::array<const Report*, 1> reports{&report};
    const watch::StepSights sights = watch::see_step(reports, 9);
    EXPECT(sights.is_measured && sights.unusual == std::vector{3} && sights.absent.empty());
    EXPECT(sights.ranks.at(3).flagged && sights.ranks.at(3).finite && sights.zeros.empty());
    EXPECT(watch::worst_reduction(reports, 3) == 0 && watch::equal_pairs(reports)->empty());
    EXPECT(std::ssize(watch::total_waits(reports)) == kRanks);
  });
}
const bool sights_runs = add(sights_part);
#endif

#if defined(WITH_CUDA) && !defined(WITHOUT_cuda)
void only_compiled_for_cuda(std::span<const GradientView> gradients,
                            std::span<const VectorView> vectors, CUstream_st* stream) {
  GuardCounts& counts = cuda::make_guard_counts();
  cuda::guard_update(gradients, counts, stream, {.enforce = true});
  EXPECT(cuda::read_guard_counts(counts).is_zero == 0);
  EXPECT(cuda::largest_magnitudes(vectors, stream).size() == vectors.size());
  EXPECT(!cuda::column_sums(vectors, stream).empty());
}
#endif

#if defined(WITH_TORCH) && !defined(WITHOUT_torch)
namespace bt = byzccl::torch;

void only_compiled(bt::Verifier& verifier, bt::Pending& pending) {
  const bt::MergeDetails merge = [](std::int64_t, const std::map<int, std::string>& by_rank,
                                    const bt::FetchDetails& fetch) {
    return std::string(fetch(0).value_or(by_rank.at(0)));
  };
  verifier.attach_with_details("text", "details");
  const bt::VerifierResults results = verifier.collect_with_details(0, {}, merge);
  EXPECT(results.improbable_sums.empty() && results.own_messages.empty());
  bt::Pending::prefetch_reports({pending});
  EXPECT(pending.discard_flag().defined());
}

void data_parallel_part() {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  on_ranks([&](int rank) {
    const auto group = bt::make_process_group(store, rank, kRanks, 60s);
    ::torch::nn::Linear model(4, 1);
    auto options = bt::DataParallelOptions::against(Threat::kFaults, *model, group);
    options.verify = bt::VerifierOptions{.every = 2, .most_waiting_ranks = 64};
    bt::RobustDataParallel replica(*model, group, options);
    for (int step = 0; step < 3; ++step) {
      model->zero_grad();
      replica.backward(model(at::ones({4})).sum() * kValues[rank]);
      if (step == 2) model->weight.mutable_grad().fill_(NAN);
      EXPECT(replica.guard_update() == (step == 2 ? 1 : 0));
    }
    EXPECT(!model->weight.grad().any().item<bool>() && model->bias.grad().any().item<bool>());
    bt::forget(group);
  });
}
const bool torch_runs = add(data_parallel_part);
#endif

int main() {
  for (const auto part : parts) attempt(part);
  return failures == 0 ? 0 : 1;
}
