// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/table.hpp"

#include <cuda_runtime_api.h>
#include <nccl.h>

#include <algorithm>
#include <byzccl/communicator.hpp>
#include <byzccl/error.hpp>
#include <cstdio>
#include <cstdlib>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <string_view>

#include "benchmarks/gpu/device.hpp"
#include "csrc/device/cuda/owners.hpp"

namespace byzccl::bench {

namespace {

using Json = nlohmann::ordered_json;

int device_count() {
  int count = 0;
  cuda::check(cudaGetDeviceCount(&count), "cudaGetDeviceCount");
  return count;
}

bool allows_nvls() {
  const char* const setting = std::getenv("NCCL_NVLS_ENABLE");
  return setting == nullptr || std::string_view(setting) != "0";
}

std::string time_utc() {
  const std::time_t seconds = std::time(nullptr);
  std::tm parts{};
  gmtime_r(&seconds, &parts);
  char text[32];
  return {text, std::strftime(text, sizeof text, "%Y-%m-%d %H:%M UTC", &parts)};
}

/// The target on H200-class GPUs from 64 MiB, as a multiple of the time of NCCL's sum in the same
/// run. With NVLS the switches reduce for NCCL's sum, which they cannot do for a robust rule.
std::optional<double> goal_ratio(const Options& options, int gpus, bool nvls, std::int64_t bytes) {
  if (gpus == 1 || gpus != options.ranks() || bytes < std::int64_t{64} << 20) return std::nullopt;
  if (options.scatters || options.against) return std::nullopt;
  if (options.way() == "fused") return nvls ? 1.35 : 1.1;
  if (options.way() == "sharded" && !nvls) return 1.25;
  return std::nullopt;
}

}  // namespace

Table::Table(const Options& options)
    : options_(options), gpus_(std::min(options.ranks(), device_count())), nvls_(allows_nvls()) {
  Json machine;
  for (const auto& [key, fact] : device_facts()) {
    machine[key] = std::visit([](const auto& held) { return Json(held); }, fact);
  }
  machine["time"] = time_utc();
  int version = 0;
  if (ncclGetVersion(&version) != ncclSuccess) throw Error("ncclGetVersion failed");
  machine["nccl"] = version;
  if (!options.commit.empty()) machine["commit"] = options.commit;
  const auto add_fact = [&](const char* key, const Json& value) {
    facts_ += concat("\"", key, "\": ", value.dump(), ",\n");
  };
  add_fact("machine", machine);
  add_fact("ranks", options.ranks());
  add_fact("byzantine", options.byzantine);
  add_fact("attack", options.attack);
  add_fact("algorithm", std::string(to_text(options.algorithm)));
  add_fact("fused", std::string(to_text(options.fused)));
  add_fact("registered", options.registered);
  add_fact("integrity", std::string(to_text(options.integrity)));
  const std::string against(options.against ? to_text(*options.against) : "");
  if (options.against) add_fact("against", against);
  std::printf("# %s%s%s\n", options.collective(), options.against ? " against " : "",
              against.c_str());
  std::printf("# %d ranks on %d x %s, %s, NCCL %s NVLS, %d of them %s\n", options.ranks(), gpus_,
              machine["device"].get<std::string>().c_str(), options.way().c_str(),
              nvls_ ? "with" : "without", options.byzantine, options.attack.c_str());
  std::printf("# %10s %12s %9s %29s | %10s %8s %8s %7s | %10s %8s %8s | %6s\n", "size", "count",
              "type", "rule", "time", "algbw", "busbw", "#wrong", "sum: time", "algbw", "busbw",
              "ratio");
  std::printf("# %10s %12s %9s %29s | %10s %8s %8s %7s | %10s %8s %8s |\n", "(B)", "(elements)", "",
              "", "(us)", "(GB/s)", "(GB/s)", "", "(us)", "(GB/s)", "(GB/s)");
}

void Table::add(std::int64_t bytes, const Meeting::Note& note) {
  const std::int64_t element = static_cast<std::int64_t>(size_of(options_.dtype));
  const std::int64_t d = options_.elements(bytes);
  const double n = options_.ranks();
  const double per_bus = (options_.scatters ? 1 : 2) * (n - 1) / n;  // as in nccl-tests
  const auto rate = [&](double seconds) {
    return static_cast<double>(d * element) / seconds / 1e9;
  };
  const std::string type(to_text(options_.dtype));
  std::printf(
      "  %10lld %12lld %9s %29s | %10.1f %8.2f %8.2f %7s | %10.1f %8.2f %8.2f | %6.2f\n",
      static_cast<long long>(d * element), static_cast<long long>(d), type.c_str(),
      options_.rule.c_str(), note.seconds * 1e6, rate(note.seconds), rate(note.seconds) * per_bus,
      options_.check ? std::to_string(note.wrong).c_str() : "N/A", note.sum_seconds * 1e6,
      rate(note.sum_seconds), rate(note.sum_seconds) * per_bus, note.seconds / note.sum_seconds);
  std::fflush(stdout);
  Json figure{{"step", options_.collective()},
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
  if (const auto most = goal_ratio(options_, gpus_, nvls_, d * element)) {
    figure["goal"] = {{"key", "ratio"}, {"most", *most}};
    figure["met"] = note.seconds / note.sum_seconds <= *most;
  }
  figures_ += (figures_.empty() ? "" : ",\n") + figure.dump();
  save();
}

void Table::save() const {
  if (options_.json.empty()) return;
  const std::string unfinished = options_.json + ".part";
  std::ofstream file(unfinished);
  file << "{\n" << facts_ << "\"figures\": [\n" << figures_ << "\n]\n}\n";
  BYZCCL_CHECK(file.flush().good(), "cannot write ", unfinished);
  std::filesystem::rename(unfinished, options_.json);
}

}  // namespace byzccl::bench
