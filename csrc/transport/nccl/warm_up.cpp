// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/warm_up.hpp"

#include <cstdlib>
#include <memory>
#include <span>
#include <string_view>
#include <vector>

#include "csrc/path/resolve.hpp"
#include "csrc/transport/nccl/all_to_all.hpp"

namespace byzccl::nccl {
namespace {

// The bits of the byte that a rank sends to each peer.
constexpr std::byte kWantsConnection{1};
constexpr std::byte kWantsSelfTest{2};

/// Invalid options get any path, because the communicator's constructor refuses them.
Path path_of(const CommunicatorOptions& options, int ranks) {
  try {
    return resolve(options, {.ranks = ranks, .on_device = true});
  } catch (const InvalidArgument&) {
    return {};
  }
}

/// Whether a communicator on this path sends point-to-point messages between the two ranks. Only
/// checked messages are sent where NCCL has a collective.
bool exchanges_payload(int rank, int peer, int size, const Path& path) {
  const int stride = path.ranks_per_vector();
  if (rank / stride == peer / stride) return path.is_checked();
  if (path.algorithm == Algorithm::kSketched && !path.is_checked()) return false;
  const int distance = std::abs(rank - peer);
  if (path.algorithm == Algorithm::kRing) return distance == stride || distance == size - stride;
  return distance % stride == 0;
}

bool wants_self_test(const Transport& control, const Path& path) {
  for (int peer = 0; peer < control.size(); ++peer) {
    if (peer != control.rank() && !control.reaches(peer)) return false;
  }
  return path.may_fuse;
}

/// The FusedReducer keeps the outcome, which is the same on all ranks.
void run_self_test(Transport& control, Link& link, const Path& path) {
  std::vector<std::byte> gathered;
  cuda::self_test(*link.fused, path.timeout, [&](std::span<const std::byte> own) {
    gathered = all_gather(control, own, Clock::now() + link.timeout + cuda::self_test_limit());
    return std::span<const std::byte>(gathered);
  });
}

/// Exchanges one byte with each peer, for which NCCL allocates all buffers of the connection, and
/// runs a sum like the one that ends each exchange.
void connect(Link& link, const std::vector<int>& peers) {
  const cudaStream_t stream = link.streams->comm();
  const std::shared_ptr<void> memory = cuda::allocate(sizeof(double) + peers.size(), stream);
  auto* const bytes = static_cast<std::byte*>(memory.get());
  std::vector<Transfer> messages;
  for (std::size_t i = 0; i < peers.size(); ++i) {
    messages.push_back({false, peers[i], bytes + sizeof(double) + i, 1});
    messages.push_back({true, peers[i], bytes, 1});
  }
  try {
    cuda::check(cudaMemsetAsync(bytes, 0, sizeof(double), stream), "cudaMemsetAsync");
    if (!peers.empty()) link.comm->launch(messages, stream, Clock::now() + link.timeout);
    link.comm->sum(0, {bytes, bytes, 1, DType::kFloat64}, stream, Clock::now() + link.timeout);
    cuda::Event done;
    done.record(stream);
    for (const Deadline deadline = Clock::now() + link.timeout; !done.reached();) {
      link.comm->poll();
      if (Clock::now() > deadline) {
        throw PeerError(PeerError::kAny, true, "some rank did not connect in time");
      }
      pause_for(std::chrono::microseconds(100));
    }
  } catch (...) {
    link.ending->keep(memory);
    throw;
  }
}

void warn_if_blocking(const Path& path) {
  const char* const blocking = std::getenv("NCCL_COMM_BLOCKING");
  if (blocking == nullptr || std::string_view(blocking) != "1") return;
  path.warn(
      "NCCL_COMM_BLOCKING=1 makes NCCL's calls block, so byzccl's timeout does not apply while "
      "ranks connect, and a lost rank can hang the others: unset it");
}

}  // namespace

void warm_up(Transport& transport, Link& link, const CommunicatorOptions& options) {
  Transport& control = transport.control();
  const int rank = control.rank();
  const int size = control.size();
  const Path path = path_of(options, size);
  if (rank == 0) warn_if_blocking(path);
  try {
    std::vector<std::byte> own(static_cast<std::size_t>(size),
                               wants_self_test(control, path) ? kWantsSelfTest : std::byte{});
    for (int peer = 0; peer < size; ++peer) {
      if (peer != rank && control.reaches(peer) && exchanges_payload(rank, peer, size, path)) {
        own[peer] |= kWantsConnection;
      }
    }
    const std::vector<std::byte> theirs = all_to_all(control, own, Clock::now() + link.timeout);
    bool all_want_test = true;
    std::vector<int> peers;
    for (int peer = 0; peer < size; ++peer) {
      const std::byte both = own[peer] & theirs[peer];
      all_want_test = all_want_test && (both & kWantsSelfTest) != std::byte{};
      if ((both & kWantsConnection) != std::byte{}) peers.push_back(peer);
    }
    if (all_want_test) run_self_test(control, link, path);
    if (size > 1) connect(link, peers);
  } catch (...) {
    transport.abort();
    throw;
  }
}

}  // namespace byzccl::nccl
