// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/table.hpp"

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <algorithm>
#include <byzccl/communicator.hpp>
#include <byzccl/error.hpp>
#include <cstdio>
#include <cstdlib>
#include <string>
#include <string_view>
#include <utility>

#include "benchmarks/gpu/device.hpp"
#include "benchmarks/gpu/goals.hpp"
#include "csrc/device/cuda/owners.hpp"

namespace byzccl::bench {

namespace {

int device_count() {
  int count = 0;
  cuda::check(cudaGetDeviceCount(&count), "cudaGetDeviceCount");
  return count;
}

bool allows_nvls() {
  const char* const setting = std::getenv("NCCL_NVLS_ENABLE");
  return setting == nullptr || std::string_view(setting) != "0";
}

}  // namespace

Table::Table(const Options& options)
    : options_(options),
      gpus_(std::min(options.ranks(), device_count())),
      nvls_(allows_nvls()),
      record_(options.json) {
  Json machine = device_facts();
  int version = 0;
  if (ncclGetVersion(&version) != ncclSuccess) throw Error("ncclGetVersion failed");
  machine["nccl"] = version;
  if (!options.commit.empty()) machine["commit"] = options.commit;
  record_.set("machine", machine);
  record_.set("ranks", options.ranks());
  record_.set("byzantine", options.byzantine);
  record_.set("attack", options.attack);
  record_.set("algorithm", std::string(to_text(options.algorithm)));
  record_.set("fused", std::string(to_text(options.fused)));
  record_.set("registered", options.registered);
  record_.set("integrity", std::string(to_text(options.integrity)));
  std::printf("# %d ranks on %d x %s, %s, NCCL %s NVLS, %d of them %s\n", options.ranks(), gpus_,
              machine["device"].get<std::string>().c_str(), options.way().c_str(),
              nvls_ ? "with" : "without", options.byzantine, options.attack.c_str());
  std::printf("# %10s %12s %9s %20s | %10s %8s %8s %7s | %10s %8s %8s | %6s\n", "size", "count",
              "type", "rule", "time", "algbw", "busbw", "#wrong", "sum: time", "algbw", "busbw",
              "ratio");
  std::printf("# %10s %12s %9s %20s | %10s %8s %8s %7s | %10s %8s %8s |\n", "(B)", "(elements)", "",
              "", "(us)", "(GB/s)", "(GB/s)", "", "(us)", "(GB/s)", "(GB/s)");
}

void Table::add(std::int64_t bytes, const Meeting::Note& note) {
  const std::int64_t element = static_cast<std::int64_t>(size_of(options_.dtype));
  const std::int64_t d = bytes / element;
  const double n = options_.ranks();
  const double per_bus = 2 * (n - 1) / n;  // the bus bandwidth factor of nccl-tests
  const auto rate = [&](double seconds) {
    return static_cast<double>(d * element) / seconds / 1e9;
  };
  const std::string type(to_text(options_.dtype));
  std::printf(
      "  %10lld %12lld %9s %20s | %10.1f %8.2f %8.2f %7s | %10.1f %8.2f %8.2f | %6.2f\n",
      static_cast<long long>(d * element), static_cast<long long>(d), type.c_str(),
      options_.rule.c_str(), note.seconds * 1e6, rate(note.seconds), rate(note.seconds) * per_bus,
      options_.check ? std::to_string(note.wrong).c_str() : "N/A", note.sum_seconds * 1e6,
      rate(note.sum_seconds), rate(note.sum_seconds) * per_bus, note.seconds / note.sum_seconds);
  std::fflush(stdout);
  Json figure{{"step", "all_reduce"},
              {"rule", options_.rule},
              {"n", options_.ranks()},
              {"d", d},
              {"dtype", type},
              {"bytes", d * element},
              {"algorithm", options_.way()},
              {"gpus", gpus_},
              {"nvls", nvls_},
              {"seconds", note.seconds},
              {"sum_seconds", note.sum_seconds},
              {"ratio", note.seconds / note.sum_seconds}};
  if (options_.check) figure["wrong"] = note.wrong;
  add_goal(figure);
  record_.add(std::move(figure));
  record_.save();
}

}  // namespace byzccl::bench
