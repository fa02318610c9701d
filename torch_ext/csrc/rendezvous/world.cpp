// SPDX-License-Identifier: MIT
#include <ATen/Context.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/Exception.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <torch/cuda.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <byzccl/launcher.hpp>
#include <cerrno>
#include <cstdint>
#include <exception>
#include <functional>
#include <string>
#include <system_error>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>
#include <vector>

#include "csrc/base/host_name.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/byzccl_world.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"
#include "torch_ext/csrc/tensor/has_cuda_part.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

/// Returns a socket for a TCPStore, which by itself would listen on all interfaces.
int listen_on_loopback(std::uint16_t port) {
  const auto address = std::bit_cast<sockaddr>(sockaddr_in{.sin_family = AF_INET,
                                                           .sin_port = htons(port),
                                                           .sin_addr = {htonl(INADDR_LOOPBACK)},
                                                           .sin_zero = {}});
  const int made = ::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
  const int on = 1;  // The closed connections of the previous run must not keep the port.
  if (made >= 0 && ::setsockopt(made, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on) == 0 &&
      ::bind(made, &address, sizeof address) == 0 && ::listen(made, SOMAXCONN) == 0)
    return made;
  const int reason = errno;
  if (made >= 0) ::close(made);
  throw std::system_error(reason, std::generic_category());
}

c10::intrusive_ptr<c10d::Store> connect_to_store(const Launch& launch,
                                                 std::chrono::milliseconds timeout) {
  if (launch.size == 1) return c10::make_intrusive<c10d::HashStore>();
  BYZCCL_CHECK(!launch.master_address.empty(),
               "set MASTER_ADDR to the host of rank 0, on all ranks. With mpirun, pass it by -x");
  c10d::TCPStoreOptions options;
  options.port = static_cast<std::uint16_t>(launch.master_port);
  options.isServer = launch.rank == 0 && !launch.launcher_has_store;
  options.waitWorkers = false;  // The rendezvous waits, and names a rank that does not arrive.
  options.timeout = timeout;
  try {
    if (options.isServer && launch.stays_on_loopback())
      options.masterListenFd = listen_on_loopback(options.port);
    return c10::make_intrusive<c10d::PrefixStore>(
        "byzccl/world", c10::make_intrusive<c10d::TCPStore>(launch.master_address, options));
  } catch (const std::exception& error) {
    throw TransportError(concat("rank ", launch.rank, " cannot ",
                                options.isServer ? "host" : "reach", " the store at ",
                                launch.master_address, ":", launch.master_port,
                                " (MASTER_ADDR and MASTER_PORT): ", message_of(error)));
  }
}

using WorldRow = std::vector<std::int64_t>;

/// Returns the `row` of each rank. All rows must have one length.
std::vector<WorldRow> gather_from_world(const World& world, const WorldRow& row) {
  std::vector<at::Tensor> own{at::tensor(row, at::kLong)};
  std::vector<std::vector<at::Tensor>> parts{
      at::empty({world.size, std::ssize(row)}, at::kLong).unbind()};
  try {
    world.group->allgather(parts, own)->wait();
  } catch (const std::exception& error) {
    throw TransportError(concat("the ranks could not choose their devices: ", message_of(error)));
  }
  std::vector<WorldRow> rows;
  for (const at::Tensor& part : parts.front()) {
    const auto* const values = part.const_data_ptr<std::int64_t>();
    rows.emplace_back(values, values + row.size());
  }
  return rows;
}

enum class CudaObstacle : std::uint8_t { kNone, kNoTorchCuda, kNoGpu, kNoSupport };

/// What a rank knows before it has heard of the others' GPUs.
struct RankWithGpus {
  CudaObstacle obstacle = CudaObstacle::kNone;
  std::int64_t gpus = 0;
  int local_rank = 0;
  /// Whether its user has reason to expect GPUs.
  bool expects_gpus = false;
  bool may_share = false;
};

std::vector<RankWithGpus> ranks_with_gpus(const Launch& launch, const World& world) {
  const int gpus = static_cast<unsigned char>(::torch::cuda::device_count());
  CudaObstacle obstacle = CudaObstacle::kNone;
  if (!at::Context::hasCUDART()) {
    obstacle = CudaObstacle::kNoTorchCuda;
  } else if (gpus == 0) {
    obstacle = CudaObstacle::kNoGpu;
  } else if (!supports_cuda()) {
    obstacle = CudaObstacle::kNoSupport;
  }
  // Without its CUDA library, torch counts no GPU on any machine.
  const bool expects_gpus = gpus > 0 || (obstacle == CudaObstacle::kNoTorchCuda && has_cuda_part());
  const WorldRow own{static_cast<std::int64_t>(obstacle), gpus, launch.local_rank.value_or(0),
                     expects_gpus ? 1 : 0, may_share_gpus() ? 1 : 0};
  std::vector<RankWithGpus> ranks;
  for (const WorldRow& row : gather_from_world(world, own))
    ranks.push_back({static_cast<CudaObstacle>(row[0]), row[1], static_cast<int>(row[2]),
                     row[3] != 0, row[4] != 0});
  return ranks;
}

/// Returns "" if nothing is in the way.
std::string obstacle_text(CudaObstacle obstacle, int rank) {
  switch (obstacle) {
    case CudaObstacle::kNoTorchCuda:
      return concat("the program of rank ", rank, " does not link torch's libtorch_cuda.so");
    case CudaObstacle::kNoGpu:
      return concat("rank ", rank, " sees no GPU");
    case CudaObstacle::kNoSupport:
      return concat("this byzccl has no CUDA support on rank ", rank);
    case CudaObstacle::kNone:
      break;
  }
  return "";
}

/// Returns the GPUs of each rank. Like NCCL, it tells them apart by the host and the device.
std::vector<VisibleGpus> visible_gpus(const World& world, const std::vector<RankWithGpus>& ranks) {
  WorldRow own(std::ranges::max(ranks, {}, &RankWithGpus::gpus).gpus);
  for (int index = 0; index < ranks[world.rank].gpus; ++index) {
    const c10::Device device(c10::DeviceType::CUDA, static_cast<c10::DeviceIndex>(index));
    const std::string uuid = cuda_part(device).uuid(device);
    const std::string id = concat(host_name(), " ", uuid.empty() ? device.str() : uuid);
    own[index] = static_cast<std::int64_t>(std::hash<std::string>()(id));
  }
  const std::vector<WorldRow> rows = gather_from_world(world, own);
  std::vector<VisibleGpus> visible(ranks.size());
  for (int rank = 0; rank < world.size; ++rank) {
    visible[rank].local_rank = ranks[rank].local_rank;
    for (int index = 0; index < ranks[rank].gpus; ++index)
      visible[rank].ids.push_back(std::to_string(rows[rank][index]));
  }
  return visible;
}

/// Gives `world` this rank's GPU, or else the reason why the ranks cannot all have one.
void choose_gpu(const Launch& launch, const std::vector<RankWithGpus>& ranks, World& world) {
  for (int rank = 0; rank < world.size; ++rank) {
    world.why_not_cuda = obstacle_text(ranks[rank].obstacle, rank);
    if (!world.why_not_cuda.empty()) return;
  }
  const std::vector<int> indices = assign_gpus(visible_gpus(world, ranks));
  std::int64_t index = indices[world.rank];
  if (const auto without = std::ranges::find(indices, -1); without != indices.end()) {
    if (!std::ranges::all_of(ranks, &RankWithGpus::may_share)) {
      world.why_not_cuda = concat("rank ", without - indices.begin(),
                                  " has no GPU of its own, and BYZCCL_SHARE_GPUS=1 is not set");
      return;
    }
    pose_as_host(world.rank, launch.local_size == launch.size);
    index = launch.local_rank.value_or(world.rank) % ranks[world.rank].gpus;
  }
  world.device = c10::Device(c10::DeviceType::CUDA, static_cast<c10::DeviceIndex>(index));
}

}  // namespace

World init_process_group(const WorldOptions& options) {
  const c10::DeviceType type = options.device.value_or(c10::DeviceType::CUDA);
  BYZCCL_CHECK(type == c10::DeviceType::CPU || type == c10::DeviceType::CUDA,
               "the device must be the CPU or CUDA, got ", c10::DeviceTypeName(type));
  const Launch launch = read_launch();
  const auto store = connect_to_store(launch, options.timeout);
  const MeetingResult met =
      meet({store, launch.rank, launch.size, options.timeout, "cpu", nullptr});
  // torchrun's store keeps the keys of earlier attempts, and its hosts count restarts differently.
  World world{.group = process_group_of(met, store_of_attempt(store, met.attempt)),
              .rank = launch.rank,
              .size = launch.size};
  if (type == c10::DeviceType::CPU) return world;
  const std::vector<RankWithGpus> ranks = ranks_with_gpus(launch, world);
  choose_gpu(launch, ranks, world);
  if (world.why_not_cuda.empty()) {
    // Otherwise torch's events would create a context on GPU 0.
    c10::impl::VirtualGuardImpl(c10::DeviceType::CUDA).setDevice(world.device);
    return world;
  }
  BYZCCL_CHECK(!options.device, "CUDA was requested, but ", world.why_not_cuda);
  if (world.rank == 0 && std::ranges::any_of(ranks, &RankWithGpus::expects_gpus)) {
    TORCH_WARN("byzccl: all ranks use the CPU, because ", world.why_not_cuda,
               ". If you intend that, give init_process_group() {.device = at::kCPU}.");
  }
  return world;
}

}  // namespace byzccl::torch
