// SPDX-License-Identifier: MIT
#include "tests/cuda/support/nccl_ranks.hpp"

#include <nccl.h>

#include <atomic>
#include <byzccl/cuda.hpp>
#include <map>
#include <mutex>
#include <stdexcept>
#include <thread>
#include <utility>

#include "csrc/device/cuda/owners.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "cuda_on_cpu/runtime.hpp"

namespace byzccl::test {
namespace {

/// A blocking NCCL communicator, such as a caller may provide.
class Parent {
 public:
  Parent(const ncclUniqueId& id, int rank, int size) {
    ncclCommInitRankConfig(&comm_, size, id, rank, nullptr);
  }
  ~Parent() { ncclCommDestroy(comm_); }
  Parent(const Parent&) = delete;
  Parent& operator=(const Parent&) = delete;
  ncclComm_t get() const { return comm_; }

 private:
  ncclComm_t comm_ = nullptr;
};

/// The operating system's scheduler, except that new threads belong to the rank that starts them.
class RankScheduler final : public Scheduler {
 public:
  explicit RankScheduler(int device) : device_(device) {}

  void enter() {
    Scheduler::use(this);
    cuda_on_cpu::join_rank(device_);
  }
  Deadline now() noexcept override { return system_.now(); }
  void wait(Condition& condition, std::unique_lock<std::mutex>& lock, Deadline deadline) override {
    system_.wait(condition, lock, deadline);
  }
  void notify_all(Condition& condition) noexcept override { system_.notify_all(condition); }
  std::uint64_t draw_secret() override { return system_.draw_secret(); }
  std::unique_ptr<Started> start(std::function<void()> run) override {
    return system_.start([this, body = std::move(run)] {
      enter();
      body();
    });
  }

 private:
  Scheduler& system_ = Scheduler::current();
  const int device_;
};

}  // namespace

void become_rank(int number) {
  static std::mutex mutex;
  static auto& schedulers = *new std::map<int, RankScheduler>;  // An abort may end after main.
  const int device = number % cuda_on_cpu::machine().devices;
  const std::lock_guard lock(mutex);
  schedulers.try_emplace(device, device).first->second.enter();
  cudaSetDevice(device);
}

void NcclRank::exchange(const void* out, void* got, std::size_t bytes) const {
  const int peer = 1 - transport->rank();
  transport->start_batch();
  const auto received = transport->recv(peer, got, bytes);
  const auto sent = transport->send(peer, out, bytes);
  transport->end_batch();
  received->wait(in(0));
  sent->wait(in(0));
}

void NcclRank::connect() const {
  const std::byte out{1};
  std::byte got{0};
  exchange(&out, &got, 1);
  device->record_event()->wait();
}

void run_nccl(int n, const std::function<void(NcclRank&)>& fn, Way way,
              std::chrono::milliseconds timeout, const CommunicatorOptions& options) {
  auto ends = local_transports(n);
  const UniqueId id = unique_id();
  ncclUniqueId parents;
  ncclGetUniqueId(&parents);
  static std::atomic<int> groups = 0;  // Of groups that run side by side, the last one checks.
  ++groups;
  std::shared_ptr<void> running(nullptr, [](void*) { --groups; });
  run(n, [&](int number) {
    become_rank(number);
    std::shared_ptr<Transport> control = std::move(ends[static_cast<std::size_t>(number)]);
    std::shared_ptr<Transport> transport;
    if (way == Way::kControl) transport = nccl_transport(std::move(control), timeout, options);
    if (way == Way::kId) transport = nccl_transport(id, number, n, timeout, options);
    if (way == Way::kSplit) {
      const Parent parent(parents, number, n);
      transport = nccl_transport(parent.get(), std::move(control), timeout, options);
    }
    NcclRank rank(std::move(transport));
    fn(rank);
  });
  running.reset();
  if (groups == 0 && !communicators_end()) {
    throw std::runtime_error("a communicator was neither destroyed nor aborted");
  }
}

Expected expected_on_device(const std::vector<Bytes>& x, std::int64_t d, DType dtype,
                            const Rule& rule, const Caller& caller) {
  const cuda::Stream stream;
  std::vector<const void*> rows(x.size());
  for (std::size_t i = 0; i < x.size(); ++i) rows[i] = x[i].data();
  Expected expected{Bytes(static_cast<std::size_t>(d) * size_of(dtype)), {}};
  expected.report =
      cuda::explain(rows, d, dtype, rule, expected.out.data(), stream.get(), caller).read();
  return expected;
}

bool communicators_end() {
  const Deadline deadline = in(30'000);
  while (cuda_on_cpu::nccl_communicators() != 0 && Clock::now() < deadline) {
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
  return cuda_on_cpu::nccl_communicators() == 0;
}

}  // namespace byzccl::test
