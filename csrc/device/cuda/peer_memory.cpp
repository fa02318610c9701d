// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/peer_memory.hpp"

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <map>
#include <mutex>
#include <random>
#include <span>
#include <string_view>
#include <utility>

#include "csrc/device/cuda/nvlink.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/cuda/shared_blocks.hpp"

namespace byzccl::cuda {
namespace {

/// Fixed-size text that ranks can send to each other.
template <std::size_t size>
struct Text {
  char letters[size] = {};

  void write(const std::string& text) {
    std::copy_n(text.begin(), std::min(text.size(), size), letters);
  }
  /// Sanitizes the text, because another rank may have sent anything.
  std::string read() const {
    std::string text(letters, std::find(letters, letters + size, '\0'));
    std::replace_if(text.begin(), text.end(), [](char c) { return c < ' ' || c > '~'; }, '?');
    return text;
  }
};

/// One rank's side of a barrier on the host for those ranks of a group that are threads of this
/// process. A rank whose object is gone is no longer waited for.
///
/// With peer access between the devices of one process, a call such as cudaMalloc() may wait for
/// the kernels of all of them. If a faster rank has already launched a kernel that waits for the
/// caller, neither ends. No rank may therefore launch one until all of its process have made such
/// calls.
class ThreadBarrier {
 public:
  /// It is random, so that a name from another process is not found in this one.
  using Name = std::array<std::uint32_t, 4>;

  ThreadBarrier() {
    std::random_device random;
    for (std::uint32_t& word : name_) word = random();
    const std::lock_guard lock(arrivals().mutex);
    arrivals().counts[name_] = 0;
  }
  ~ThreadBarrier() {
    const std::lock_guard lock(arrivals().mutex);
    arrivals().counts.erase(name_);
    arrivals().changed.notify_all();
  }
  ThreadBarrier(const ThreadBarrier&) = delete;
  ThreadBarrier& operator=(const ThreadBarrier&) = delete;

  const Name& name() const { return name_; }

  /// Waits until those of `ranks` that are in this process have called it equally often. It returns
  /// after `limit` in any case, and leaves it to the caller's next message to find a missing rank.
  void pass(std::span<const Name> ranks, std::chrono::milliseconds limit) {
    constexpr std::chrono::milliseconds kLongest = std::chrono::hours(24);  // avoids an overflow
    Arrivals& all = arrivals();
    std::unique_lock lock(all.mutex);
    const int count = ++all.counts.at(name_);
    all.changed.notify_all();
    const auto has_come = [&](const Name& rank) {
      const auto found = all.counts.find(rank);
      return found == all.counts.end() || found->second >= count;
    };
    all.changed.wait_for(lock, std::min(limit, kLongest),
                         [&] { return std::ranges::all_of(ranks, has_come); });
  }

 private:
  struct Arrivals {
    std::mutex mutex;
    std::condition_variable changed;
    std::map<Name, int> counts;
  };

  static Arrivals& arrivals() {
    static auto& the_arrivals = *new Arrivals;  // never destroyed: threads may outlive main
    return the_arrivals;
  }

  Name name_{};
};

/// The machine and device on which a rank runs.
struct Place {
  Text<160> failure;  ///< why the device cannot take part
  Text<40> machine;   ///< the boot id, which all processes of a machine share
  cudaUUID_t device{};
  ThreadBarrier::Name barrier{};
};

/// One rank's block, described to the others.
struct Card {
  Text<160> failure;  ///< why there is no block
  Text<40> machine;   ///< as Place::machine
  SharedBlock::Name name{};
  cudaIpcMemHandle_t handle{};
};

/// The error text if `work` fails, else empty.
template <class Work>
std::string failure_of(const Work& work) {
  try {
    work();
    return "";
  } catch (const Error& error) {
    return error.what();
  }
}

std::string machine() {
  std::string id;
  std::getline(std::ifstream("/proc/sys/kernel/random/boot_id"), id);
  return id;
}

/// Users set these where the driver reports peer access that does not work.
/// @throws Error if the environment forbids NCCL to use peer access
void check_peer_access_allowed() {
  for (const auto& [name, off] :
       {std::pair{"NCCL_P2P_DISABLE", "1"}, {"NCCL_P2P_LEVEL", "LOC"}, {"NCCL_P2P_LEVEL", "0"}}) {
    const char* const value = std::getenv(name);
    if (value != nullptr && std::string_view(value) == off) throw Error(concat(name, " is ", off));
  }
}

Place find_place(const ThreadBarrier::Name& barrier = {}) {
  Place place;
  place.barrier = barrier;
  place.machine.write(machine());
  place.failure.write(failure_of([&] {
    check_peer_access_allowed();
    cudaDeviceProp properties{};
    check(cudaGetDeviceProperties(&properties, current_device()), "cudaGetDeviceProperties");
    place.device = properties.uuid;
  }));
  return place;
}

/// Why these ranks cannot share memory; empty if they may be able to. IPC handles work only within
/// one machine.
std::string why_not_shared(const std::vector<Place>& places, const Gather& gather) {
  for (std::size_t rank = 0; rank < places.size(); ++rank) {
    const std::string failure = places[rank].failure.read();
    if (!failure.empty()) return concat("rank ", gather.job_rank_of(rank), ": ", failure);
    for (std::size_t other = 0; other < rank; ++other) {
      if (std::memcmp(&places[rank].device, &places[other].device, sizeof(cudaUUID_t)) == 0) {
        return concat("ranks ", gather.job_rank_of(other), " and ", gather.job_rank_of(rank),
                      " share a device");
      }
    }
  }
  const std::string first = places.front().machine.read();
  for (std::size_t rank = 1; rank < places.size(); ++rank) {
    if (first.empty() || places[rank].machine.read() != first) {
      return concat("ranks ", gather.job_rank_of(0), " and ", gather.job_rank_of(rank),
                    " are on different machines");
    }
  }
  return "";
}

/// Lets kernels of the current device access memory that cudaMalloc() allocated on `other`.
void reach(int other) {
  const int own = current_device();
  int reaches = 0;
  check(cudaDeviceCanAccessPeer(&reaches, own, other), "cudaDeviceCanAccessPeer");
  if (reaches == 0) throw CudaError(concat("device ", own, " cannot reach device ", other));
  const cudaError_t error = cudaDeviceEnablePeerAccess(other, 0);
  if (error == cudaErrorPeerAccessAlreadyEnabled) {
    cudaGetLastError();  // clear it, so that the next error check does not find it
    return;
  }
  check(error, "cudaDeviceEnablePeerAccess");
}

/// Maps a peer's block: directly if it belongs to this process, otherwise through its IPC handle.
std::shared_ptr<void> open(const Card& card) {
  const BesideCaptures beside;
  if (const auto block = find_block(card.name)) {
    reach(block->device);
    return {block, block->memory};
  }
  // On another machine, the handle could refer to unrelated memory.
  if (card.machine.read() != machine()) throw CudaError("a block is on another machine");
  const int device = current_device();
  void* memory = nullptr;
  check(cudaIpcOpenMemHandle(&memory, card.handle, cudaIpcMemLazyEnablePeerAccess),
        "cudaIpcOpenMemHandle");
  return {memory, [device](void* opened) {
            const BesideCaptures also_beside(device);
            cudaIpcCloseMemHandle(opened);
          }};
}

}  // namespace

std::string first_failure(const std::string& own, const Gather& gather) {
  Text<160> text;
  text.write(own);
  const std::vector<Text<160>> all = gather_all(text, gather);
  for (std::size_t rank = 0; rank < all.size(); ++rank) {
    const std::string failure = all[rank].read();
    if (!failure.empty()) return concat("rank ", gather.job_rank_of(rank), ": ", failure);
  }
  return "";
}

PeerMemory open_blocks(int rank, const std::shared_ptr<const SharedBlock>& own,
                       const std::string& failure, const Gather& gather) {
  Card card;
  card.machine.write(machine());
  if (own) {
    card.name = own->name;
    card.failure.write(failure_of(
        [&] { check(cudaIpcGetMemHandle(&card.handle, own->memory), "cudaIpcGetMemHandle"); }));
  } else {
    card.failure.write(failure);
  }
  const std::vector<Card> cards = gather_all(card, gather);
  for (std::size_t peer = 0; peer < cards.size(); ++peer) {
    const std::string text = cards[peer].failure.read();
    if (!text.empty()) return {.reason = concat("rank ", gather.job_rank_of(peer), ": ", text)};
  }

  PeerMemory shared{.bytes = own->bytes};
  const std::string unreached = failure_of([&] {
    for (std::size_t peer = 0; peer < cards.size(); ++peer) {
      const bool is_own = peer == static_cast<std::size_t>(rank);
      shared.of.push_back(is_own ? std::shared_ptr<void>(own, own->memory) : open(cards[peer]));
    }
  });
  shared.reason = first_failure(unreached, gather);
  if (!shared.reason.empty()) shared.of.clear();
  return shared;
}

PeerMemory share_memory(int rank, std::size_t bytes, std::chrono::milliseconds rest,
                        cudaStream_t stream, const Gather& gather) {
  ThreadBarrier barrier;
  // This gather goes first, because its wait for the device is the only one with a deadline.
  const std::vector<Place> places = gather_all(find_place(barrier.name()), gather);
  const std::string reason = why_not_shared(places, gather);
  if (!reason.empty()) return {.reason = reason};
  std::shared_ptr<const SharedBlock> own;
  const std::string failure = failure_of([&] {
    auto taken = take_block(bytes, rest);
    check(cudaMemsetAsync(taken->memory, 0, taken->bytes, stream), "cudaMemsetAsync");
    synchronize(stream);  // The zeros must be there before any peer writes.
    own = std::move(taken);
  });
  // A gather may be a kernel of NCCL, and each one below follows an allocation or a mapping.
  std::vector<ThreadBarrier::Name> ranks(places.size());
  std::ranges::transform(places, ranks.begin(), &Place::barrier);
  const auto after_barrier = [&](std::span<const std::byte> part) {
    barrier.pass(ranks, rest);
    return gather(part);
  };
  return open_blocks(rank, own, failure, {after_barrier, gather.job_ranks()});
}

std::string find_missing_nvlink(int rank, const Gather& gather) {
  const std::vector<Place> places = gather_all(find_place(), gather);
  if (std::string reason = why_not_shared(places, gather); !reason.empty()) return reason;
  const std::string failure = failure_of([&] {
    for (int peer = rank + 1; peer < std::ssize(places); ++peer) {
      if (!has_nvlink(places[rank].device, places[peer].device)) {
        throw Error(concat("its GPU has no NVLink to that of rank ", gather.job_rank_of(peer)));
      }
    }
  });
  return first_failure(failure, gather);
}

}  // namespace byzccl::cuda
