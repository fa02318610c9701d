// SPDX-License-Identifier: MIT
// Ranks that are threads, each with a transport over the NCCL emulator and the device that it
// serves.

#pragma once

#include <byzccl/local_transport.hpp>
#include <byzccl/nccl.hpp>
#include <chrono>
#include <functional>
#include <memory>
#include <vector>

#include "csrc/communicator/device_of.hpp"
#include "support/ranks.hpp"

namespace byzccl::test {

/// Makes the calling thread a rank on a device; the emulator's are assigned round-robin. The
/// program aborts if this thread, or one that the library starts for it, creates a context on
/// another.
void become_rank(int number);

/// How the NCCL communicator is created.
enum class Way { kControl, kSplit, kId };

/// One rank. Host memory serves as the device's: the emulator's memory is the host's.
struct NcclRank {
  explicit NcclRank(std::shared_ptr<Transport> made)
      : transport(std::move(made)), device(device_of(*transport)) {}

  /// Gives the device work that takes a while.
  void keep_busy() {
    slow.resize(std::size_t{16} << 20);
    for (int i = 0; i < 4; ++i) device->clear(slow.data(), slow.size());
  }

  /// Of two ranks, each sends `out` and receives `got` in one batch. Later work of the device waits
  /// for both, but the host does not.
  void exchange(const void* out, void* got, std::size_t bytes) const;
  /// Exchanges a byte, so that later groups of the two ranks launch at once.
  void connect() const;

  std::shared_ptr<Transport> transport;
  std::shared_ptr<Device> device;
  Bytes slow;
};

/// Calls fn(rank) for each of n ranks on its own thread, assigning the emulator's devices
/// round-robin. No NCCL communicator may remain afterwards. `options` are passed to
/// nccl_transport().
void run_nccl(int n, const std::function<void(NcclRank&)>& fn, Way way = Way::kControl,
              std::chrono::milliseconds timeout = std::chrono::seconds(60),
              const CommunicatorOptions& options = {});

/// Like expected_of(), on one device that has all vectors.
Expected expected_on_device(const std::vector<Bytes>& x, std::int64_t d, DType dtype,
                            const Rule& rule, const Caller& caller = {});

/// Whether all NCCL communicators are gone soon. Library threads may still be destroying them.
bool communicators_end();

inline Deadline in(int ms) { return Clock::now() + std::chrono::milliseconds(ms); }

}  // namespace byzccl::test
