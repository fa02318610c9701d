// SPDX-License-Identifier: MIT
// Checks that a C++ loop has not asked for end with one warning if they break.

#include <ATen/ATen.h>
#include <torch/library.h>

#include <array>
#include <byzccl_data_parallel.hpp>
#include <future>
#include <new>
#include <string>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <vector>

#include "catch_beside_torch.hpp"

namespace byzccl::torch::default_checks_test {
namespace {

/// If it is not negative, only so many more calls of aten::erf succeed.
thread_local int calls_left = -1;

void scarce_erf(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
  if (calls_left == 0) throw std::bad_alloc();
  if (calls_left > 0) --calls_left;
  op.redispatchBoxed(keys.remove(c10::DispatchKey::BackendSelect), stack);
}

struct Trained {
  at::Tensor gradient;
  std::vector<std::string> warnings;
  std::int64_t checks = 0;
  bool has_skipped = false;
};

std::vector<Trained> train(int rank_without_memory) {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  const auto loop = [&](int rank) {
    Trained trained;
    const at::Tensor weight = at::ones({64}).requires_grad_();
    DataParallelOptions options;
    options.communicator.warn = [&](const std::string& text) {
      if (text.find(" late (") == std::string::npos) trained.warnings.push_back(text);
    };
    RobustDataParallel replica({{"weight", weight}}, {},
                               make_process_group(store, rank, 3, std::chrono::minutes(5)),
                               options);
    for (int step = 0; step < 103; ++step) {
      calls_left = rank == rank_without_memory && step == 0 ? 1 : -1;
      weight.mutable_grad().reset();
      // Threads share torch's generator, so the data are computed.
      const at::Tensor data = (at::arange(64, at::kDouble) + 64 * (3 * step + rank)).square().sin();
      replica.backward((weight.erf() * data).sum());
    }
    trained.gradient = weight.grad();
    trained.checks = replica.verified().steps;
    trained.has_skipped = replica.verified().skipped.contains("aten::erf");
    return trained;
  };
  std::array ranks{std::async(std::launch::async, loop, 0), std::async(std::launch::async, loop, 1),
                   std::async(std::launch::async, loop, 2)};
  return {ranks[0].get(), ranks[1].get(), ranks[2].get()};
}

TEST_CASE("a default check that lacks memory on one rank skips that call, and the checks go on") {
  ::torch::Library faults(::torch::Library::IMPL, "aten", c10::DispatchKey::BackendSelect, "", 0);
  faults.impl("erf", ::torch::CppFunction::makeFromBoxedFunction<&scarce_erf>());
  const std::vector<Trained> healthy = train(-1), scarce = train(1);
  for (int rank = 0; rank < 3; ++rank) {
    CHECK((healthy[rank].checks == 2 && healthy[rank].warnings.empty()));
    CHECK((scarce[rank].checks == 2 && scarce[rank].warnings.empty()));
    CHECK(scarce[rank].gradient.equal(healthy[rank].gradient));
    CHECK(scarce[rank].has_skipped == (rank == 1));
  }
}

}  // namespace
}  // namespace byzccl::torch::default_checks_test
