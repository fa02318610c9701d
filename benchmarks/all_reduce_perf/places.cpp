// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/places.hpp"

#include <cuda_runtime_api.h>
#include <unistd.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/launcher.hpp>
#include <cstring>
#include <limits>
#include <set>
#include <string_view>
#include <utility>

#include "benchmarks/gpu/device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/transport/nccl/host_address.hpp"

namespace byzccl::bench {
namespace {

int choose_device(const Options& options, const Meeting& meeting, const Places& places) {
  int devices = 0;
  cuda::check(cudaGetDeviceCount(&devices), "cudaGetDeviceCount");
  if (options.first_device) {
    const long long device = static_cast<long long>(*options.first_device) + meeting.local_rank();
    BYZCCL_CHECK(device < devices, "NCCL_TESTS_DEVICE asks for device ", device, ", but only ",
                 devices, " are visible");
    return static_cast<int>(device);
  }
  if (const std::optional<int> process = options.launch.local_rank)
    return (*process * options.ranks_per_process() + meeting.local_rank()) % devices;
  const auto own = places.ranks.begin() + meeting.job_rank();
  const auto is_neighbour = [&](const Place& other) { return other.host == own->host; };
  return static_cast<int>(std::count_if(places.ranks.begin(), own, is_neighbour)) % devices;
}

}  // namespace

int Places::hosts() const {
  std::set<std::pair<std::string_view, std::uint64_t>> all;
  for (const Place& place : ranks) all.emplace(place.host.data(), place.loopback);
  return static_cast<int>(all.size());
}

int Places::gpus() const {
  std::set<std::pair<std::string_view, std::array<char, 16>>> all;
  for (const Place& place : ranks) all.emplace(place.host.data(), place.uuid);
  return static_cast<int>(all.size());
}

int Places::sharers(const Place& place) const {
  return static_cast<int>(std::ranges::count_if(ranks, [&](const Place& other) {
    return other.uuid == place.uuid && other.host == place.host;
  }));
}

std::int64_t Places::free_bytes_per_rank() const {
  std::int64_t least = std::numeric_limits<std::int64_t>::max();
  for (const Place& place : ranks) least = std::min(least, place.free_bytes / sharers(place));
  return least;
}

std::optional<Places> take_places(const Options& options, Meeting& meeting) {
  Place own{.loopback = nccl::loopback_id(), .pid = getpid(), .device = has_device() ? 0 : -1};
  gethostname(own.host.data(), own.host.size() - 1);
  Places places{meeting.gather(own)};
  if (std::ranges::count(places.ranks, -1, &Place::device) == options.job_ranks())
    return std::nullopt;
  if (own.device < 0) throw Error(concat("no GPU is visible on ", own.host.data()));

  own.device = choose_device(options, meeting, places);
  cuda::check(cudaSetDevice(own.device), "cudaSetDevice");
  cudaDeviceProp properties{};
  cuda::check(cudaGetDeviceProperties(&properties, own.device), "cudaGetDeviceProperties");
  std::memcpy(own.uuid.data(), properties.uuid.bytes, own.uuid.size());
  std::string_view(properties.name).copy(own.device_name.data(), own.device_name.size() - 1);
  own.free_bytes = static_cast<std::int64_t>(free_bytes());
  places.ranks = meeting.gather(own);

  const bool has_own_process = !options.as_threads || options.ranks_per_process() == 1;
  if (has_own_process && places.gpus() < options.job_ranks())
    pose_as_host(meeting.job_rank(), places.hosts() == 1);
  return places;
}

}  // namespace byzccl::bench
