// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/windows.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <chrono>
#include <utility>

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
constexpr std::chrono::seconds kPatience{10};

/// A communicator that is used only for windows. The one that carries messages can be aborted while
/// kernels still use the memory, which would destroy its windows.
struct WindowComm {
  explicit WindowComm(ncclComm_t made) : comm(made) {}
  ~WindowComm() { ncclCommAbort(comm); }  // waits for no peer
  WindowComm(const WindowComm&) = delete;
  WindowComm& operator=(const WindowComm&) = delete;

  const ncclComm_t comm;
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
  explicit Windows(const std::shared_ptr<Link>& link) : link_(link) {}

  std::shared_ptr<void> allocate(std::size_t bytes) override {
    const cuda::BesideCaptures beside;
    void* memory = nullptr;
    check(ncclMemAlloc(&memory, bytes), "ncclMemAlloc");
    return {memory, [](void* last) {
              const cuda::BesideCaptures also_beside;
              ncclMemFree(last);
            }};
  }

  std::vector<std::shared_ptr<void>> open(std::shared_ptr<void> memory,
                                          std::size_t bytes) override {
    const cuda::BesideCaptures beside;
    const std::shared_ptr<Link> link = link_.lock();
    if (!link) throw NcclError("the transport is gone");
    const Deadline deadline =
        Clock::now() + std::min<std::chrono::milliseconds>(link->timeout / 2, kPatience);
    auto opened = std::make_shared<OpenWindow>();
    opened->comm = comm_.lock();
    if (!opened->comm) {
      opened->comm = std::make_shared<WindowComm>(link->comm->split(deadline));
      comm_ = opened->comm;
    }
    const ncclComm_t comm = opened->comm->comm;
    opened->window = open_window(comm, memory.get(), bytes, deadline);
    opened->memory = std::move(memory);
    int rank = 0;
    int size = 0;
    check(ncclCommUserRank(comm, &rank), "ncclCommUserRank", comm);
    check(ncclCommCount(comm, &size), "ncclCommCount", comm);
    std::vector<std::shared_ptr<void>> all;
    for (int peer = 0; peer < size; ++peer) {
      void* at = opened->memory.get();  // the local address, not the window's alias of it
      if (peer != rank) {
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
    check(ncclCommWindowRegister(comm, memory, bytes, &window, NCCL_WIN_COLL_SYMMETRIC), call,
          comm);
    await(comm, call, {deadline});
    if (window == nullptr) throw NcclError("NCCL has no symmetric windows among these ranks");
    return window;
  }

  const std::weak_ptr<Link> link_;
  std::weak_ptr<WindowComm> comm_;
};

bool has_windows() {
  return ncclMemAlloc != nullptr && ncclMemFree != nullptr && ncclCommWindowRegister != nullptr &&
         ncclCommWindowDeregister != nullptr && ncclGetPeerDevicePointer != nullptr;
}

}  // namespace

std::shared_ptr<cuda::PeerWindows> make_windows(const std::shared_ptr<Link>& link) {
  return has_windows() ? std::make_shared<Windows>(link) : nullptr;
}

}  // namespace byzccl::nccl

#else

std::shared_ptr<byzccl::cuda::PeerWindows> byzccl::nccl::make_windows(
    const std::shared_ptr<Link>&) {
  return nullptr;
}

#endif
