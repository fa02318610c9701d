// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/table.hpp"

#include <nccl.h>
#include <unistd.h>

#include <byzccl/communicator.hpp>
#include <byzccl/error.hpp>
#include <cstdio>
#include <cstdlib>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "benchmarks/gpu/device.hpp"

namespace byzccl::bench {
namespace {

using Json = nlohmann::ordered_json;

bool allows_nvls() {
  const char* const setting = std::getenv("NCCL_NVLS_ENABLE");
  return setting == nullptr || std::string_view(setting) != "0";
}

int version_of_nccl() {
  int version = 0;
  if (ncclGetVersion(&version) != ncclSuccess) throw Error("ncclGetVersion failed");
  return version;
}

std::string format_now(std::tm* (*split)(const std::time_t*, std::tm*), bool is_utc) {
  const std::time_t seconds = std::time(nullptr);
  std::tm parts{};
  split(&seconds, &parts);
  char text[32];
  return {text, std::strftime(text, sizeof text,
                              is_utc ? "%Y-%m-%d %H:%M UTC" : "%Y-%m-%d %H:%M:%S", &parts)};
}

std::string time_utc() { return format_now(gmtime_r, true); }
std::string timestamp() { return format_now(localtime_r, false); }

const char* nccl_name(DType dtype) {
  if (dtype == DType::kFloat16) return "half";
  if (dtype == DType::kFloat32) return "float";
  return dtype == DType::kFloat64 ? "double" : "bfloat16";
}

/// The target on H200-class GPUs of one host from 64 MiB, as a multiple of the time of NCCL's sum
/// in the same run. With NVLS the switches reduce for NCCL's sum, which they cannot do for a robust
/// rule.
std::optional<double> goal_ratio(const Options& options, int gpus, bool nvls, std::int64_t bytes) {
  if (gpus == 1 || gpus != options.ranks() || bytes < std::int64_t{64} << 20) return std::nullopt;
  if (options.scatters || options.against) return std::nullopt;
  if (options.way() == "fused") return nvls ? 1.35 : 1.1;
  if (options.way() == "sharded" && !nvls) return 1.25;
  return std::nullopt;
}

/// Returns the file of --json before its first figure.
Json begin_json(const Options& options, int hosts) {
  Json machine;
  for (const auto& [key, fact] : device_facts()) {
    machine[key] = std::visit([](const auto& held) { return Json(held); }, fact);
  }
  machine["time"] = time_utc();
  machine["nccl"] = version_of_nccl();
  if (!options.commit.empty()) machine["commit"] = options.commit;
  Json file{{"machine", machine},
            {"ranks", options.ranks()},
            {"hosts", hosts},
            {"byzantine", options.byzantine},
            {"attack", options.attack},
            {"algorithm", to_text(options.algorithm)},
            {"fused", to_text(options.fused)},
            {"registered", options.registration > 0},
            {"integrity", to_text(options.integrity)}};
  if (options.against) file["against"] = to_text(*options.against);
  file["figures"] = Json::array();
  return file;
}

/// Returns the file of -J before its first result. The other variables could hold secrets.
Json begin_nccl_json(const Options& options, const Places& places) {
  Json variables = Json::array();
  for (char** entry = environ; *entry != nullptr; ++entry) {
    const std::string_view text = *entry;
    if (text.starts_with("NCCL_") || text.starts_with("BYZCCL_")) variables.push_back(*entry);
  }
  Json config{{"nthreads", options.threads},
              {"ngpus", options.gpus},
              {"minimum_bytes", options.min_bytes},
              {"maximum_bytes", options.max_bytes},
              {"warmup_iters", options.warmup},
              {"iterations", options.iterations},
              {"aggregated_iterations", options.calls_per_iteration},
              {"validation", options.checks},
              {"graph", options.graph_launches},
              {"blocking_collectives", options.blocking != Blocking::kNone}};
  if (options.factor > 1) {
    config["step_factor"] = options.factor;
  } else {
    config["step_bytes"] = options.step_bytes;
  }
  for (int rank = 0; rank < options.job_ranks(); ++rank) {
    const Place& place = places.ranks[rank];
    config["devices"].push_back({{"rank", rank},
                                 {"group", options.group_of(rank)},
                                 {"pid", place.pid},
                                 {"hostname", place.host.data()},
                                 {"device", place.device},
                                 {"device_info", place.device_name.data()}});
  }
  return {{"version", 3},
          {"start_time", timestamp()},
          {"args", options.arguments},
          {"env", variables},
          {"nccl_version", version_of_nccl()},
          {"config", config},
          {"results", Json::array()}};
}

/// Returns the name of the program of nccl-tests that this run stands for.
std::string nccl_test(const Options& options) { return concat(options.collective(), "_perf"); }

/// Prints the two lines with which nccl-tests begins.
void print_nccl_opening(const Options& options) {
  const std::string step = options.factor > 1 ? concat(options.factor, "(factor)")
                                              : concat(options.step_bytes, "(bytes)");
  std::printf("# Collective test starting: %s\n", nccl_test(options).c_str());
  std::printf(
      "# nThread %d nGpus %d minBytes %lld maxBytes %lld step: %s warmup iters: %d "
      "iters: %d agg iters: %d validation: %d graph: %d\n",
      options.threads, options.gpus, static_cast<long long>(options.min_bytes),
      static_cast<long long>(options.max_bytes), step.c_str(), options.warmup, options.iterations,
      options.calls_per_iteration, options.checks, options.graph_launches);
}

/// Replaces a file atomically. A device, a pipe or a link is written through instead.
void write_file(const std::string& name, const Json& json) {
  const std::string text = json.dump(1, ' ', false, Json::error_handler_t::replace) + "\n";
  const std::filesystem::file_status status = std::filesystem::symlink_status(name);
  const bool replaces = !exists(status) || is_regular_file(status);
  const std::string written = replaces ? name + ".part" : name;
  std::ofstream file(written);
  if (!(file << text).flush()) throw Error("cannot write " + written);
  if (replaces) std::filesystem::rename(written, name);
}

}  // namespace

struct Table::Row {
  const Options& options;
  DType dtype;
  long long d;
  const Measurement& measured;

  long long bytes() const { return d * static_cast<long long>(size_of(dtype)); }
  double microseconds(const Figures& figures) const {
    return 1e6 * (options.shows_cpu_time ? figures.cpu_seconds : figures.seconds);
  }
  double algbw(const Figures& figures) const {
    return static_cast<double>(bytes()) / figures.seconds / 1e9;
  }
  double busbw(const Figures& figures) const {
    const double n = options.ranks();
    return algbw(figures) * (options.scatters ? 1 : 2) * (n - 1) / n;  // as in nccl-tests
  }
  double ratio() const { return measured.usual(options).seconds / measured.sum.seconds; }
  /// In nccl-tests, a reduce-scatter counts the elements of one rank's result.
  long long nccl_count() const { return options.scatters ? d / options.ranks() : d; }
  /// Scripts expect the name of one of NCCL's operations, so this is the baseline's.
  const char* redop() const { return options.baseline_averages ? "avg" : "sum"; }
};

Table::Table(const Options& options, const Places& places, const std::string& medium)
    : options_(options),
      gpus_(places.gpus()),
      hosts_(places.hosts()),
      nvls_(allows_nvls()),
      json_(begin_json(options, hosts_)),
      nccl_json_(begin_nccl_json(options, places)) {
  print_heading(places, medium);
  print_column_names();
}

/// Scripts take the first line with the word "bandwidth" for the summary.
void Table::print_heading(const Places& places, const std::string& medium) const {
  const std::string against =
      options_.against ? concat(" against ", to_text(*options_.against)) : "";
  if (options_.nccl_columns) print_nccl_opening(options_);
  const std::string rule = options_.nccl_columns ? " with the rule " + options_.rule : "";
  std::printf("# %s%s%s\n", options_.collective(), against.c_str(), rule.c_str());
  std::printf("# %d ranks on %d x %s, %s, NCCL %s NVLS, %d of them %s\n", options_.job_ranks(),
              gpus_, places.ranks.front().device_name.data(), options_.way().c_str(),
              nvls_ ? "with" : "without", options_.byzantine, options_.attack.c_str());
  if (!medium.empty()) {
    std::printf("# %d processes on %d %s met over %s\n", options_.launch.size, hosts_,
                hosts_ == 1 ? "host" : "hosts", medium.c_str());
  }
  if (options_.ranks() < options_.job_ranks()) {
    std::printf("# %d groups of %d ranks reduce at the same time; the rates are those of one\n",
                options_.job_ranks() / options_.ranks(), options_.ranks());
  }
  if (options_.registration > 1)
    std::printf("# -R %d acts as -R 1: no symmetric window is registered\n", options_.registration);
  if (medium.empty() && !options_.nccl_columns) return;
  std::printf("# Using devices\n");
  for (int rank = 0; rank < options_.job_ranks(); ++rank) {
    const Place& place = places.ranks[rank];
    std::printf("#  Rank %2d Group %2d Pid %6d on %10s device %2d %s\n", rank,
                options_.group_of(rank), place.pid, place.host.data(), place.device,
                place.device_name.data());
  }
}

void Table::print_column_names() const {
  const char* const time = options_.shows_cpu_time ? "cputime" : "time";
  const char* const last = options_.shows_timestamps ? "            timestamp" : "";
  if (!options_.nccl_columns) {
    std::printf("# %10s %12s %9s %29s | %10s %8s %8s %7s | %10s %8s %8s | %6s%s\n", "size", "count",
                "type", "rule", time, "algbw", "busbw", "#wrong", concat("sum: ", time).c_str(),
                "algbw", "busbw", "ratio", last);
    std::printf("# %10s %12s %9s %29s | %10s %8s %8s %7s | %10s %8s %8s |\n", "(B)", "(elements)",
                "", "", "(us)", "(GB/s)", "(GB/s)", "", "(us)", "(GB/s)", "(GB/s)");
    return;
  }
  std::printf("#\n# %48s %26s %34s\n", "", "out-of-place", "in-place");
  std::printf("# %10s %12s %9s %7s %6s %10s %8s %8s %7s %10s %8s %8s %7s%s\n", "size", "count",
              "type", "redop", "root", time, "algbw", "busbw", "#wrong", time, "algbw", "busbw",
              "#wrong", last);
  std::printf("# %10s %12s %24s %10s %8s %8s %7s %10s %8s %8s\n", "(B)", "(elements)", "", "(us)",
              "(GB/s)", "(GB/s)", "", "(us)", "(GB/s)", "(GB/s)");
}

void Table::print_row(const Row& row) const {
  const auto cells = [&](const Figures& figures) {
    char text[128];
    std::snprintf(text, sizeof text, "%10.1f %8.2f %8.2f", row.microseconds(figures),
                  row.algbw(figures), row.busbw(figures));
    return std::string(text);
  };
  const auto wrong = [](const Figures& figures) {
    return figures.checks > 0 ? std::to_string(figures.wrong) : "N/A";
  };
  const std::string last = options_.shows_timestamps ? "  " + timestamp() : "";
  const Measurement& measured = row.measured;
  if (options_.nccl_columns) {
    std::printf("  %10lld %12lld %9s %7s %6d %s %7s %s %7s%s\n", row.bytes(), row.nccl_count(),
                nccl_name(row.dtype), row.redop(), -1, cells(measured.out_of_place).c_str(),
                wrong(measured.out_of_place).c_str(), cells(measured.in_place).c_str(),
                wrong(measured.in_place).c_str(), last.c_str());
    return;
  }
  const Figures& usual = measured.usual(options_);
  std::printf("  %10lld %12lld %9s %29s | %s %7s | %s | %6.2f%s\n", row.bytes(), row.d,
              std::string(to_text(row.dtype)).c_str(), options_.rule.c_str(), cells(usual).c_str(),
              wrong(usual).c_str(), cells(measured.sum).c_str(), row.ratio(), last.c_str());
}

void Table::add_figure(const Row& row) {
  const Figures& usual = row.measured.usual(options_);
  Json figure{{"step", options_.collective()},
              {"rule", options_.rule},
              {"n", options_.ranks()},
              {"d", row.d},
              {"dtype", std::string(to_text(row.dtype))},
              {"bytes", row.bytes()},
              {"algorithm", options_.way()},
              {"gpus", gpus_},
              {"nvls", nvls_},
              {"seconds", usual.seconds},
              {"sum_seconds", row.measured.sum.seconds},
              {"ratio", row.ratio()},
              {"algbw", row.algbw(usual)},
              {"busbw", row.busbw(usual)},
              {"checks", usual.checks}};
  if (usual.checks > 0) figure["wrong"] = usual.wrong;
  if (usual.outliers) figure["outliers"] = *usual.outliers;
  if (const auto most = goal_ratio(options_, gpus_, nvls_, row.bytes()); most && hosts_ == 1) {
    figure["goal"] = {{"key", "ratio"}, {"most", *most}};
    figure["met"] = row.ratio() <= *most;
  }
  json_["figures"].push_back(std::move(figure));
}

void Table::add_nccl_result(const Row& row) {
  const auto object = [&](const Figures& figures) {
    return Json{{options_.shows_cpu_time ? "cpu_time" : "time", row.microseconds(figures)},
                {"alg_bw", row.algbw(figures)},
                {"bus_bw", row.busbw(figures)},
                {"nwrong", figures.checks > 0 ? Json(figures.wrong) : Json()}};
  };
  nccl_json_["results"].push_back({{"size", row.bytes()},
                                   {"count", row.nccl_count()},
                                   {"type", nccl_name(row.dtype)},
                                   {"redop", row.redop()},
                                   {"rule", options_.rule},
                                   {"root", "-1"},
                                   {"out_of_place", object(row.measured.out_of_place)},
                                   {"in_place", object(row.measured.in_place)},
                                   {"actual_iterations", options_.iterations},
                                   {"experiment_name", ""}});
}

void Table::add(std::int64_t bytes, DType dtype, const Measurement& measurement) {
  const Row row{options_, dtype, options_.elements(bytes, dtype), measurement};
  print_row(row);
  wrong_ += measurement.in_place.wrong + measurement.out_of_place.wrong;
  if (options_.nccl_columns) {
    bandwidth_sum_ += row.busbw(measurement.in_place) + row.busbw(measurement.out_of_place);
    bandwidths_ += 2;
  } else {
    bandwidth_sum_ += row.busbw(measurement.usual(options_));
    bandwidths_ += 1;
  }
  if (!options_.json.empty()) add_figure(row);
  if (!options_.nccl_json.empty()) add_nccl_result(row);
  save();
}

bool Table::finish() {
  const double bandwidth = bandwidth_sum_ / static_cast<double>(bandwidths_);
  const std::optional<double> least = options_.min_bandwidth;
  const bool is_fast = bandwidth >= 0.9 * least.value_or(0);  // the margin of nccl-tests
  const auto verdict = [](bool has_passed) { return has_passed ? "OK" : "FAILED"; };
  std::printf("# Out of bounds values : %lld %s\n", wrong_, verdict(wrong_ == 0));
  std::printf("# Avg bus bandwidth    : %g %s\n#\n", bandwidth, least ? verdict(is_fast) : "");
  if (options_.nccl_columns)
    std::printf("# Collective test concluded: %s\n", nccl_test(options_).c_str());
  if (wrong_ > 0) std::fprintf(stderr, "%lld elements were wrong\n", wrong_);
  nccl_json_["out_of_bounds"] = {{"count", wrong_}, {"okay", wrong_ == 0}};
  nccl_json_["average_bus_bandwidth"] = {{"bandwidth", bandwidth},
                                         {"okay", least ? Json(is_fast) : Json("unchecked")}};
  nccl_json_["end_time"] = timestamp();
  save();
  return wrong_ == 0 && is_fast;
}

void Table::save() const {
  if (!options_.json.empty()) write_file(options_.json, json_);
  if (!options_.nccl_json.empty()) write_file(options_.nccl_json, nccl_json_);
}

}  // namespace byzccl::bench
