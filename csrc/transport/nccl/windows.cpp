// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/windows.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <chrono>
#include <utility>

#include "csrc/transport/nccl/comm.hpp"

#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 27, 0)

// These symbols are weak, so that the library also loads with an NCCL that lacks them. The address
// of a peer's window is queried from NCCL, because the layout of windows differs between versions.
#pragma weak ncclMemAlloc
#pragma weak ncclMemFree
#pragma weak ncclCommWindowRegister
#pragma weak ncclCommWindowDeregister
extern "C" __attribute__((weak)) ncclResult_t ncclGetPeerDevicePointer(ncclWindow_t window,
                                                                       std::size_t offset, int peer,
                                                                       void** pointer);

namespace byzccl::nccl {
namespace {

/// The longest wait for the peers. It is shorter than they would wait for this rank if it fails.
constexpr std::chrono::seconds kLongestWindowWait{10};

static_assert(sizeof(cuda::PeerWindows::Id) == sizeof(ncclUniqueId));

/// A communicator that is used only for windows. The one that carries messages can be aborted while
/// kernels still use the memory, which would destroy its windows. It is not split from that one
/// either, because NCCL stores the error of a failed split in the parent.
struct WindowComm {
  WindowComm() = default;
  ~WindowComm() {
    if (comm != nullptr) release(comm, device, ncclCommAbort);
  }
  WindowComm(const WindowComm&) = delete;
  WindowComm& operator=(const WindowComm&) = delete;

  void join(const cuda::PeerWindows::Id& id, int rank, int size, Deadline deadline) {
    const char* const call = "ncclCommInitRankConfig";
    ncclConfig_t config = non_blocking();
    check(ncclCommInitRankConfig(&comm, size, std::bit_cast<ncclUniqueId>(id), rank, &config),
          call);
    await(comm, call, {deadline});
  }

  const int device = cuda::current_device();
  ncclComm_t comm = nullptr;
};

/// Keeps the memory of all ranks mapped for as long as any pointer to it exists.
struct OpenWindow {
  ~OpenWindow() {
    const cuda::BesideCaptures beside;
    if (window != nullptr) ncclCommWindowDeregister(comm->comm, window);
  }

  std::shared_ptr<void> memory;  // destroyed last
  std::shared_ptr<WindowComm> comm;
  ncclWindow_t window = nullptr;
};

class Windows final : public cuda::PeerWindows {
 public:
  Windows(int rank, int size, std::chrono::milliseconds timeout)
      : rank_(rank),
        size_(size),
        patience_(std::min<std::chrono::milliseconds>(timeout / 2, kLongestWindowWait)) {}

  std::shared_ptr<void> allocate(std::size_t bytes) override {
    const cuda::BesideCaptures beside;
    void* memory = nullptr;
    check(ncclMemAlloc(&memory, bytes), "ncclMemAlloc");
    return {memory, [](void* last) {
              const cuda::BesideCaptures also_beside;
              ncclMemFree(last);
            }};
  }

  Id make_id() override {
    ncclUniqueId id{};
    if (rank_ == 0 && comm_.expired()) check(ncclGetUniqueId(&id), "ncclGetUniqueId");
    return std::bit_cast<Id>(id);
  }

  std::vector<std::shared_ptr<void>> open(std::shared_ptr<void> memory, std::size_t bytes,
                                          const Id& id) override {
    const cuda::BesideCaptures beside;
    const Deadline deadline = Clock::now() + patience_;
    auto opened = std::make_shared<OpenWindow>();
    opened->comm = comm_.lock();
    if (!opened->comm) {
      opened->comm = std::make_shared<WindowComm>();
      opened->comm->join(id, rank_, size_, deadline);
      comm_ = opened->comm;
    }
    opened->window = open_window(opened->comm->comm, memory.get(), bytes, deadline);
    opened->memory = std::move(memory);
    std::vector<std::shared_ptr<void>> all;
    for (int peer = 0; peer < size_; ++peer) {
      void* at = opened->memory.get();  // the local address, not the window's alias of it
      if (peer != rank_) {
        check(ncclGetPeerDevicePointer(opened->window, 0, peer, &at), "ncclGetPeerDevicePointer");
      }
      if (at == nullptr) throw NcclError(concat("NCCL does not reach the memory of rank ", peer));
      all.emplace_back(opened, at);
    }
    return all;
  }

 private:
  static ncclWindow_t open_window(ncclComm_t comm, void* memory, std::size_t bytes,
                                  Deadline deadline) {
    ncclWindow_t& window = lasting_place<ncclWindow_t>();
    const char* const call = "ncclCommWindowRegister";
    // NCCL_WIN_COLL_SYMMETRIC would also set up NCCL's own symmetric kernels, which are not used.
    check(ncclCommWindowRegister(comm, memory, bytes, &window, NCCL_WIN_DEFAULT), call, comm);
    await(comm, call, {deadline});
    if (window == nullptr) throw NcclError("NCCL has no symmetric windows among these ranks");
    return window;
  }

  const int rank_;
  const int size_;
  const std::chrono::milliseconds patience_;
  std::weak_ptr<WindowComm> comm_;
};

bool has_windows() {
  return ncclMemAlloc != nullptr && ncclMemFree != nullptr && ncclCommWindowRegister != nullptr &&
         ncclCommWindowDeregister != nullptr && ncclGetPeerDevicePointer != nullptr;
}

}  // namespace

std::shared_ptr<cuda::PeerWindows> make_windows(int rank, int size,
                                                std::chrono::milliseconds timeout) {
  return has_windows() ? std::make_shared<Windows>(rank, size, timeout) : nullptr;
}

}  // namespace byzccl::nccl

#else

std::shared_ptr<byzccl::cuda::PeerWindows> byzccl::nccl::make_windows(int, int,
                                                                      std::chrono::milliseconds) {
  return nullptr;
}

#endif
