// SPDX-License-Identifier: MIT
#include <ATen/ops/empty.h>
#include <ATen/ops/tensor.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <torch/cuda.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <byzccl/launcher.hpp>
#include <byzccl/nodes.hpp>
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

#include "csrc/environment.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/byzccl_world.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"

namespace byzccl::torch {
namespace {

/// The address alone does not tell, because the ranks of other hosts may have another one.
bool stays_on_loopback(const Launch& launch) {
  return launch.local_size == launch.size &&
         (launch.master_address == "127.0.0.1" || launch.master_address == "localhost");
}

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
    if (options.isServer && stays_on_loopback(launch))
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

/// Returns the `value` of each rank.
std::vector<std::int64_t> gather_from_world(const World& world, std::int64_t value) {
  std::vector<at::Tensor> own{at::tensor(value, at::kLong)};
  const at::Tensor all = at::empty({world.size}, at::kLong);
  std::vector<std::vector<at::Tensor>> parts{all.split(1)};
  try {
    world.group->allgather(parts, own)->wait();
  } catch (const std::exception& error) {
    throw TransportError(concat("the ranks could not choose their devices: ", message_of(error)));
  }
  const auto* const values = all.const_data_ptr<std::int64_t>();
  return {values, values + world.size};
}

/// Returns the index of the GPU that this rank would use. All ranks must call it.
int own_gpu_index(const Launch& launch, const World& world, int gpus) {
  const auto node = static_cast<std::int64_t>(std::hash<std::string>()(node_of(launch.rank)));
  const std::vector<std::int64_t> nodes = gather_from_world(world, node);
  // With --gpus-per-task, Slurm shows each process only its own GPUs.
  const bool sees_only_own = launch.launcher == Launcher::kSlurm && gpus > 0 &&
                             !environment_variable("SLURM_GPUS_PER_TASK").empty();
  if (sees_only_own) return 0;
  const auto earlier = std::count(nodes.begin(), nodes.begin() + world.rank, node);
  return launch.local_rank.value_or(static_cast<int>(earlier));
}

enum class CudaObstacle : std::uint8_t { kNone, kNoGpu, kNoSupport };

/// Gives `world` this rank's GPU, or else the reason why the ranks cannot all have one.
void choose_gpu(const Launch& launch, World& world) {
  const int gpus = static_cast<unsigned char>(::torch::cuda::device_count());
  const int index = own_gpu_index(launch, world, gpus);
  CudaObstacle own = CudaObstacle::kNone;
  if (index >= gpus) {
    own = CudaObstacle::kNoGpu;
  } else if (!supports_cuda()) {
    own = CudaObstacle::kNoSupport;
  }
  const std::vector<std::int64_t> all = gather_from_world(world, static_cast<std::int64_t>(own));
  for (int rank = 0; rank < world.size; ++rank) {
    const auto obstacle = static_cast<CudaObstacle>(all[rank]);
    if (obstacle == CudaObstacle::kNone) continue;
    world.why_not_cuda = obstacle == CudaObstacle::kNoGpu
                             ? concat("rank ", rank, " has no GPU of its own")
                             : concat("this byzccl has no CUDA support on rank ", rank);
    return;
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
  if (type == c10::DeviceType::CUDA) choose_gpu(launch, world);
  BYZCCL_CHECK(!options.device || world.why_not_cuda.empty(), "CUDA was requested, but ",
               world.why_not_cuda);
  return world;
}

}  // namespace byzccl::torch
