// SPDX-License-Identifier: MIT
// The LibTorch interface of byzccl: tensors instead of pointers, and rendezvous through a
// c10d::Store. This header does not depend on Python.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/communicator.hpp>
#include <byzccl/node.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

#include "byzccl_quorum.hpp"

namespace byzccl::recovery {
struct Members;
class Survival;
}  // namespace byzccl::recovery

namespace byzccl::torch {

enum class ReductionKind;

/// Creates a transport that uses the send and recv of `backend` for messages, and `store` as its
/// store.
///
/// Gloo closes every connection of a group when one wait times out, and abort() uses that to notify
/// the peers. The backend must therefore be dedicated to this transport.
///
/// `store_host` is the rank whose process hosts the store, or -1 if there is none or it is unknown.
/// That rank is blamed when the store is unreachable.
///
/// @throws TransportError if the store cannot be reached
std::shared_ptr<Transport> c10d_transport(c10::intrusive_ptr<c10d::Backend> backend,
                                          const c10::intrusive_ptr<c10d::Store>& store,
                                          int store_host = -1);

/// Whether this byzccl can reduce CUDA tensors among ranks: it was built with CUDA and NCCL, and
/// their libraries load. The answer does not depend on whether the machine has a GPU.
bool supports_cuda();

/// Creates a transport for tensors on the CUDA device `device`, with its own NCCL communicator.
/// `control` connects the same ranks and carries all messages in host memory. All ranks must call
/// this together. A rank that keeps the others waiting for longer than `timeout` is blamed.
/// `options` are as in nccl_transport().
///
/// @throws InvalidArgument if `device` is not a CUDA device, CudaError if this build lacks CUDA or
///         NCCL, TransportError, NcclError; `control` is aborted in each case
std::shared_ptr<Transport> cuda_transport(std::shared_ptr<Transport> control, at::Device device,
                                          std::chrono::milliseconds timeout,
                                          const CommunicatorOptions& options = {});

/// Wraps `inner` and delays every outgoing message by `delay`. This simulates a slow network for
/// tests and experiments.
std::shared_ptr<Transport> delayed_transport(std::shared_ptr<Transport> inner,
                                             std::chrono::milliseconds delay);

/// Wraps the CPU transport `inner` and calls `before_message` before each send, with the number of
/// messages sent so far. If the callback throws, the rank fails with that exception.
std::shared_ptr<Transport> reporting_transport(
    std::shared_ptr<Transport> inner, std::function<void(std::int64_t sent)> before_message);

/// A reduction that may still be in flight. It keeps its tensors alive.
class Pending {
 public:
  struct InFlight;
  explicit Pending(std::shared_ptr<InFlight> flight) : flight_(std::move(flight)) {}
  /// Waits for the reduction. On a CUDA device this works like c10d::Work::wait: torch's current
  /// stream is ordered after the reduction, and the host blocks on the device only if the result
  /// has an integrity check.
  void wait();
  /// Like wait(), but it leaves out Tensor::record_stream(), after which torch's allocator holds a
  /// freed tensor until the device has caught up. As after any operator on the current stream, the
  /// caller must protect the tensors that were allocated on other streams.
  void wait_without_recording();
  /// Like wait(), but also waits for the device. Afterwards this rank has the result, and the
  /// reduction can no longer fail.
  /// @throws as wait(); CudaError instead of TransportError if the device may still write to the
  ///         tensors, because this rank cannot continue then
  Report await_result();
  /// As byzccl::Pending::wait_for.
  bool wait_for(std::chrono::milliseconds time) const;
  /// Whether the reduction has ended. On a CUDA device this includes the work on the device.
  bool done() const;
  Report report();
  /// As byzccl::Pending::take_replay_reports.
  std::vector<Report> take_replay_reports();
  /// As byzccl::Pending::discard_flag: a scalar of int32 that must not be written, or undefined.
  at::Tensor discard_flag() const;
  /// As byzccl::Pending::prefetch_reports.
  static void prefetch_reports(const std::vector<Pending>& reductions);

 private:
  std::shared_ptr<InFlight> flight_;
};

/// One reduction over several buckets; see byzccl::Exchange.
class Exchange {
 public:
  Exchange(std::shared_ptr<Pending::InFlight> flight, byzccl::Exchange core)
      : flight_(std::move(flight)), core_(std::move(core)) {}
  /// Starts to exchange the tensor and returns. finish() overwrites it with the result. `previous`
  /// has the same size and dtype, and is for rules that need their previous output.
  void add(at::Tensor tensor, std::optional<at::Tensor> previous = std::nullopt);
  /// As byzccl::Exchange::add_with_callback.
  void add_with_callback(at::Tensor tensor, std::optional<at::Tensor> previous, OnResult on_result);
  /// Replaces an add() that a usage error prevents, so that the other ranks fail and do not wait.
  void refuse(const std::string& mistake);
  Pending finish();

 private:
  std::shared_ptr<Pending::InFlight> flight_;
  byzccl::Exchange core_;  // not in `flight_`, which the communicator keeps alive
};

/// byzccl::Communicator for tensors. They must be dense, contiguous, on its device, and of dtype
/// float32, float16, bfloat16 or float64; otherwise a call throws InvalidArgument. Tensors in
/// flight are kept alive. Threads may share a communicator, its exchanges and its reductions, but
/// the caller must ensure that all ranks make the same calls in the same order.
///
/// On a CUDA device each call is ordered on torch's current stream. A CUDA graph can capture a
/// repeated call if the option `planned` is set.
class Communicator {
 public:
  /// `device` holds the transport's buffers: the CPU, or the device given to cuda_transport().
  explicit Communicator(std::shared_ptr<Transport> transport, CommunicatorOptions options = {},
                        at::Device device = at::kCPU);
  ~Communicator();
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

  int rank() const { return rank_; }
  int size() const { return size_; }
  const CommunicatorOptions& options() const { return options_; }
  Algorithm algorithm() const { return options_.algorithm; }
  at::Device device() const { return device_; }

  /// Replaces `tensor` with the aggregate of all ranks. `previous` is as in Exchange::add.
  ///
  /// After survive() the call returns only when all ranks have the result. If ranks are lost, the
  /// others repeat the reduction without them. The rule must then have f, and `previous` must be
  /// absent.
  /// @throws QuorumLostError  after survive(), if too few ranks remain
  Pending all_reduce(at::Tensor tensor, const Rule& rule,
                     std::optional<at::Tensor> previous = std::nullopt, const Ballot& ballot = {});
  /// all_reduce() without recovery, even after survive(): a lost rank causes a TransportError.
  Pending all_reduce_once(at::Tensor tensor, const Rule& rule,
                          std::optional<at::Tensor> previous = std::nullopt,
                          const Ballot& ballot = {});
  Pending reduce(at::Tensor tensor, const Rule& rule, int root);
  /// `out` has 1/n of the elements of `in`. It has the same dtype, or float32 if `in` has 16 bits.
  Pending reduce_scatter(at::Tensor out, at::Tensor in, const Rule& rule,
                         const Ballot& ballot = {});
  Exchange begin(const Rule& rule, const Ballot& ballot = {});
  /// Returns a contiguous, uninitialised tensor in memory from byzccl::Communicator::allocate().
  at::Tensor empty_like(const at::Tensor& tensor) const;
  /// Replaces a call that a usage error prevents, so that the other ranks fail and do not wait.
  void refuse(std::string_view mistake) noexcept;

  std::int64_t bytes_received() const { return core()->bytes_received(); }
  std::int64_t bytes_sent() const { return core()->bytes_sent(); }
  /// As byzccl::Communicator::calls(). go_on() restarts the count.
  std::int64_t calls() const { return core()->calls(); }
  /// As byzccl::Communicator::poll().
  void poll() const { core()->poll(); }
  void abort(std::string_view reason) noexcept { core()->abort(reason); }

  /// The surviving ranks and the lost ranks, in ascending order. Only survive() marks ranks as
  /// lost.
  std::vector<int> left() const;
  std::vector<int> lost() const;
  /// The current membership, which go_on() changes.
  std::shared_ptr<const recovery::Members> members() const;
  /// Continues with the ranks in `left`, over a transport that connects only them. Ranks keep their
  /// numbers, and lost ranks no longer participate. Afterwards all_reduce() and begin() are the
  /// only supported collectives.
  /// @param first_step  as in CommunicatorOptions
  void go_on(recovery::Members left, std::shared_ptr<Transport> transport, std::int64_t first_step);
  /// Turns CommunicatorOptions::prefers_plans off, for a user whose ranks may stay out of any call.
  /// All ranks must call it together, while no reduction is in flight.
  void forgo_plans();
  /// Lets exchanges survive the loss of ranks; null unless set. Set it before the first call.
  const std::shared_ptr<recovery::Survival>& survival() const { return survival_; }
  void set_survival(std::shared_ptr<recovery::Survival> survival) {
    survival_ = std::move(survival);
  }

 private:
  std::shared_ptr<byzccl::Communicator> core() const;
  void check_complete() const;
  std::shared_ptr<Pending::InFlight> launch(ReductionKind kind, const Ballot& ballot = {});
  void drop_ended();
  /// Runs `checks`. A usage error that they find is sent to the other ranks before it is thrown.
  template <class F>
  void check(F&& checks);

  const at::Device device_;
  CommunicatorOptions options_;
  const int rank_;
  const int size_;
  std::shared_ptr<recovery::Survival> survival_;
  const std::shared_ptr<std::mutex> turn_ = std::make_shared<std::mutex>();
  // Either mutex allows reading `core_`, because abort() must not wait for a call that blocks.
  mutable std::mutex core_mutex_;
  // Guarded by `turn_`:
  std::shared_ptr<const recovery::Members> members_;
  std::weak_ptr<Transport> transport_;
  std::list<std::shared_ptr<Pending::InFlight>> flights_;  // keeps tensors in use alive
  std::shared_ptr<byzccl::Communicator> core_;             // destroyed before `flights_`
};

/// Creates a communicator of `size` ranks, which rendezvous in `store` and use a dedicated Gloo
/// backend; CUDA tensors are sent over NCCL. To call this again with the same store, wrap it in a
/// new c10d::PrefixStore each time.
std::unique_ptr<Communicator> make_communicator(const c10::intrusive_ptr<c10d::Store>& store,
                                                int rank, int size,
                                                CommunicatorOptions options = {},
                                                at::Device device = at::kCPU);

/// The processes that train together, some of which may be missing. Each has a permanent number in
/// the job, while every group that they form numbers its ranks from 0.
struct Job {
  /// A process that wants to join writes a heartbeat to "waiting/<its number>" several times a
  /// second.
  c10::intrusive_ptr<c10d::Store> store;
  int size = 0;
  std::vector<int> ranks;  ///< the process number of each rank of the group

  Job(c10::intrusive_ptr<c10d::Store> place, int n, std::vector<int> numbers)
      : store(std::move(place)), size(n), ranks(std::move(numbers)) {}
};

/// Makes all_reduce() and training hooks on `communicator` continue without lost ranks: the
/// survivors rendezvous again in `store`, which only this communicator's ranks may use, and repeat
/// the failed exchange. Call it on all ranks before the first collective. On a CUDA device each
/// exchange then waits for the device.
/// @throws InvalidArgument if the communicator has several ranks per voter
/// @param job  the group's job, if any; the ranks then also agree on who is waiting to join
void survive(const std::shared_ptr<Communicator>& communicator,
             const c10::intrusive_ptr<c10d::Store>& store, std::optional<Job> job = std::nullopt);

/// The ranks that rendezvous to create a Node.
struct NodeGroup {
  c10::intrusive_ptr<c10d::Store> store;
  int rank = 0;
  int size = 1;
  /// How long one rank may keep the others waiting, first to arrive and then to connect.
  std::chrono::milliseconds timeout{300'000};
};

/// Creates this rank's Node. The ranks rendezvous in a store as in make_communicator(), and use a
/// dedicated Gloo backend. The store is not used after the rendezvous.
/// @throws InvalidArgument, TransportError
std::unique_ptr<Node> make_node(const NodeGroup& group, std::int64_t count, DType dtype,
                                NodeOptions options = {});

}  // namespace byzccl::torch
