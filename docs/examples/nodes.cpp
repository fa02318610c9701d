// SPDX-License-Identifier: MIT
// Five nodes, one of them Byzantine, without torch: each sends its gradient to all others, goes on
// with the first four that it has, and aggregates them. They are threads here; over processes only
// the transport is another. docs/guide/lab.md describes Node.

#include <byzccl/aggregate.hpp>
#include <byzccl/local_transport.hpp>
#include <byzccl/node.hpp>
#include <byzccl/threat.hpp>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <future>
#include <memory>
#include <vector>

namespace {

constexpr int kNodes = 5;
constexpr int kByzantine = 1;
constexpr std::int64_t kCount = 1000;
enum Kind : int { kGradient };

/// One step of one node: the update [kCount] that it would apply to its model.
std::vector<float> find_update(const std::shared_ptr<byzccl::Transport>& transport) {
  const int rank = transport->rank();
  const bool lies = rank >= kNodes - kByzantine;
  const std::vector<float> gradient(kCount, lies ? -1e6F : 1 + 0.1F * static_cast<float>(rank));
  std::vector<float> update(kCount);
  std::vector<int> others;
  for (int other = 0; other < kNodes; ++other) {
    if (other != rank) others.push_back(other);
  }
  const std::int64_t step = 0;
  const byzccl::Deadline deadline = byzccl::Clock::now() + std::chrono::seconds(60);

  byzccl::Node node(transport, kCount, byzccl::DType::kFloat32);
  node.publish(kGradient, step, gradient.data(), others);  // copies it once, and returns
  const byzccl::Collected heard = node.collect(            // the first q, in the order of ranks
      {.kind = kGradient, .step = step, .q = kNodes - kByzantine, .own = gradient.data()},
      deadline);
  const auto rule = byzccl::rule_against(byzccl::Threat::kAttackers, kNodes - kByzantine);
  byzccl::aggregate(heard.rows, kCount, node.dtype(), rule, update.data());

  node.flush(deadline);  // what has not left when a node ends is dropped
  return update;
}

}  // namespace

int main() {
  std::vector<std::future<std::vector<float>>> updates;
  for (const auto& transport : byzccl::local_transports(kNodes)) {
    updates.push_back(std::async(std::launch::async, find_update, transport));
  }
  bool good = true;
  for (int rank = 0; rank < kNodes; ++rank) {
    const float value = updates[static_cast<std::size_t>(rank)].get().front();
    std::printf("node %d: %g\n", rank, static_cast<double>(value));
    // The liar hears its own vector for certain, and may go where it likes.
    if (rank < kNodes - kByzantine) good = good && value >= 1 && value <= 1.3F;
  }
  return good ? EXIT_SUCCESS : EXIT_FAILURE;
}
