// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/run.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstdio>
#include <exception>
#include <fstream>
#include <functional>
#include <iterator>
#include <optional>
#include <string>
#include <vector>

#include "benchmarks/all_reduce_perf/places.hpp"
#include "benchmarks/all_reduce_perf/rank.hpp"
#include "benchmarks/all_reduce_perf/table.hpp"
#include "benchmarks/all_reduce_perf/tuning.hpp"
#include "kernels/fused/peer_control.hpp"

namespace byzccl::bench {
namespace {

int vectors_per_call(const Options& options) {
  return options.scatters || options.has_both_placements() ? 2 : 1;
}

/// The copies of a vector that a rank's GPU holds at most, by docs/reference/tuning.md.
int copies_on_device(const Options& options) {
  int copies = vectors_per_call(options) * options.calls_per_iteration;
  if (options.algorithm == Algorithm::kRing) {
    copies += options.ranks();
  } else if (options.algorithm == Algorithm::kSharded || options.scatters) {
    copies += 1;
  }
  if (options.integrity == Integrity::kAudited) copies += 1;
  if (options.planned) copies += 1;
  if (options.fused == Fused::kRequire || !options.tune.empty()) copies += 2;
  if (options.graph_launches > 0) copies += 2;
  return copies;
}

std::int64_t usable_bytes(const Places& places) {
  constexpr std::int64_t kMostForNccl = std::int64_t{5} << 30;
  const std::int64_t free = places.free_bytes_per_rank();
  return free - std::min(free / 4, kMostForNccl);
}

/// Returns the memory for further inputs. With 1 GiB, the pauses that refill them are rare enough.
std::int64_t spare_bytes(const Options& options, const Places& places) {
  const std::int64_t left =
      usable_bytes(places) - copies_on_device(options) * options.sizes().back();
  return std::clamp(left / vectors_per_call(options), std::int64_t{0}, std::int64_t{1} << 30);
}

/// Lowers the sizes to what every GPU can hold, as nccl-tests does.
Options fit_to_memory(Options options, const Places& places, bool prints) {
  constexpr std::int64_t kUnit = 1 << 20;
  const std::int64_t most =
      std::max(kUnit, usable_bytes(places) / copies_on_device(options) / kUnit * kUnit);
  if (options.sizes().back() <= most) return options;
  options.max_bytes = most;
  options.min_bytes = std::min(options.min_bytes, most);
  if (prints) {
    std::printf("# Reducing maxBytes to %lld due to memory limitation\n",
                static_cast<long long>(most));
  }
  return options;
}

using OnMeasurement = std::function<void(const Measurement&)>;

/// Prints one table, and returns whether its summary has passed.
bool measure_table(const Options& options, Meeting& meeting, const Places& places,
                   const OnMeasurement& on_measurement) {
  Rank rank(options, meeting, spare_bytes(options, places));
  try {
    std::optional<Table> table;
    if (meeting.job_rank() == 0) table.emplace(options, places, meeting.medium());
    for (const DType dtype : options.dtypes) {
      for (long long cycle = 0; options.cycles == 0 || cycle < options.cycles; ++cycle) {
        for (const std::int64_t bytes : options.sizes()) {
          const Measurement measurement = rank.measure(bytes, dtype);
          if (table) table->add(bytes, dtype, measurement);
          on_measurement(measurement);
        }
      }
    }
    return meeting.gather(static_cast<int>(table && table->finish())).front() != 0;
  } catch (const InvalidArgument& error) {
    if (options.tune.empty()) meeting.fail(error.what());
    throw;
  } catch (const std::exception& error) {
    meeting.fail(error.what());  // The communicators' destructors could wait for a lost rank.
  }
}

/// Returns an empty table if the file does not exist.
FusedTable read_table(const std::string& name) {
  std::ifstream file(name);
  return FusedTable::parse(std::string(std::istreambuf_iterator<char>(file), {}), name);
}

bool tune(const Options& options, Meeting& meeting, const Places& places) {
  const bool prints = meeting.job_rank() == 0;
  FusedTable table = prints ? read_table(options.tune) : FusedTable();
  std::vector<TimedPaths> sizes;
  for (const std::int64_t bytes : options.sizes()) sizes.push_back({bytes, {}});
  for (const FusedPath path : {FusedPath::kMessages, FusedPath::kOneShot, FusedPath::kKernel}) {
    const bool one_shot = path == FusedPath::kOneShot;
    Options way = options;
    way.fused = path == FusedPath::kMessages ? Fused::kNever : Fused::kRequire;
    way.fused_table =
        concat(options.ranks(), " ", to_text(options.algorithm), " 0 ", to_text(path));
    const auto most = static_cast<std::int64_t>(kernels::kOneShotBytes);
    if (one_shot && (options.algorithm == Algorithm::kRing || options.min_bytes > most)) continue;
    if (one_shot) way.max_bytes = std::min(options.max_bytes, most);
    if (prints) std::printf("# path: %s\n", std::string(to_text(path)).c_str());
    auto size = sizes.begin();
    const auto note = [&](const Measurement& measurement) {
      (size++)->seconds[path] = measurement.in_place.seconds;
    };
    try {
      if (!measure_table(way, meeting, places, note)) return false;
    } catch (const InvalidArgument& error) {  // thrown on every rank
      if (path == FusedPath::kMessages) throw;
      if (prints) std::printf("# %s\n", error.what());
    }
  }
  if (!prints) return true;
  table.replace(fastest_paths(options.ranks(), options.algorithm, sizes));
  std::ofstream file(options.tune);
  file << "# by byzccl_all_reduce_perf --tune, with " << options.rule << "\n" << table.text();
  if (!file.flush()) throw Error(concat("cannot write ", options.tune));
  std::printf("# %s:\n%s", options.tune.c_str(), table.text().c_str());
  return true;
}

}  // namespace

int run_as_rank(const Options& options, Meeting& meeting) {
  const bool prints = meeting.job_rank() == 0;
  // A driver that is not kept loaded takes seconds for each GPU.
  meeting.watchdog().expect("the set-up of CUDA", 120.0 + options.timeout_seconds);
  const std::optional<Places> places = take_places(options, meeting);
  if (!places) {
    if (prints) std::printf("No GPU: nothing was measured.\n");
    return kNothingRun;
  }
  const Options fitted = fit_to_memory(options, *places, prints);
  const bool has_passed = fitted.tune.empty()
                              ? measure_table(fitted, meeting, *places, [](const Measurement&) {})
                              : tune(fitted, meeting, *places);
  return has_passed ? 0 : 1;
}

}  // namespace byzccl::bench
