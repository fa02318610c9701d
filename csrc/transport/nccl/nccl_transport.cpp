// SPDX-License-Identifier: MIT
// A batch of sends and receives is one NCCL group, so their order cannot deadlock. ncclAlltoAll is
// not used, because shards differ in size.
//
// The work that is enqueued is watched by the executor. After a timeout, an error of NCCL or a
// peer's fault report, the ranks agree on whom to blame and abort. The last kernel of each exchange
// then fills the result with NaN (kernels/fill_nan.hpp), the caller's stream continues, and the
// next call throws. Memory that the device may still access is never freed.
//
// What this folder assumes of NCCL rests on the sources of 2.28.9 and 2.30.7. Of 2.31.2, the code
// for aborts, launches and tuning was compared, and of 2.32.7 only the header and parts of the
// binary. Two differences matter: ncclCommFinalize waits for the node's other ranks, and a
// premultiplied reduce-scatter can lose its factor.

#include "csrc/transport/nccl/nccl_transport.hpp"

#include <functional>
#include <map>
#include <utility>

#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/faults/peer_errors.hpp"
#include "csrc/transport/endpoint.hpp"
#include "csrc/transport/sum_factors.hpp"

namespace byzccl::nccl {
namespace {

using Overlap = PlainSum::Overlap;

/// From 2.31 on, NCCL may give a ncclRedOpCreatePreMulSum reduce-scatter among single GPUs to the
/// algorithm PAT, which does not multiply (its src/tuning/pat.cc). An outlier would count in full.
bool applies_factors() {
  int version = 0;
  return ncclGetVersion(&version) == ncclSuccess && version < 23100;
}

/// Waiting does not block the host: the compute stream is ordered after the whole batch.
class BatchWork final : public Work {
 public:
  BatchWork(std::shared_ptr<Link> link, std::shared_ptr<Batch> batch)
      : link_(std::move(link)), batch_(std::move(batch)) {}

  void wait(Deadline) override {
    BYZCCL_CHECK(batch_->launched, "a message was waited for inside its batch");
    link_->comm->poll();
    if (batch_->held) return;
    batch_->done.hold(link_->streams->compute());
    batch_->held = true;
  }

 private:
  const std::shared_ptr<Link> link_;
  const std::shared_ptr<Batch> batch_;
};

/// The collectives of one of the link's NCCL communicators.
class NcclCollectives final : public Collectives {
 public:
  /// @param number  as Comm::split() returns it
  NcclCollectives(std::shared_ptr<Link> link, int number, int rank, int size)
      : link_(std::move(link)), number_(number), rank_(rank), size_(size) {}

  void sum(const PlainSum& sum) override {
    BYZCCL_CHECK(sum.factor == nullptr || applies_factors(), "this NCCL may ignore a sum's factor");
    const std::size_t bytes = static_cast<std::size_t>(sum.count) * size_of(sum.dtype);
    const auto launch = [&](const void* x, void* out, cudaStream_t stream, Deadline deadline) {
      PlainSum staged = sum;
      staged.x = x;
      staged.out = out;
      link_->comm->sum(number_, staged, stream, deadline);
    };
    run(sum.x, sum.scatters ? bytes * size_ : bytes, sum.out, bytes, sum.overlap, launch);
  }
  void all_gather(void* table, std::size_t row_bytes) override {
    const std::byte* const own = static_cast<std::byte*>(table) + rank_ * row_bytes;
    const auto launch = [&](const void* x, void* out, cudaStream_t stream, Deadline deadline) {
      link_->comm->all_gather(number_, x, out, row_bytes, stream, deadline);
    };
    run(own, row_bytes, table, row_bytes * size_, Overlap::kNothing, launch);
  }

 private:
  template <class Launch>
  void run(const void* x, std::size_t x_bytes, void* out, std::size_t out_bytes, Overlap overlap,
           const Launch& launch) {
    cuda::StreamPair& streams = *link_->streams;
    const cuda::DeviceScope scope(streams.device());
    const Transfer buffers[] = {{.sends = true, .data = const_cast<void*>(x), .bytes = x_bytes},
                                {.data = out, .bytes = out_bytes}};
    // The sum overtakes nothing, since that would need a second communicator and its memory.
    if (overlap == Overlap::kEarlierSums) streams.comm_after_compute();
    // The device stays at most one sum ahead, so that its progress shows that the sums move.
    if (overlap == Overlap::kLaterWork) streams.await_sums();
    streams.begin_sum();
    link_->graph_staging->run(buffers, streams.comm(), [&](std::span<const Transfer> staged) {
      launch(staged[0].data, staged[1].data, streams.comm(), Clock::now() + link_->timeout);
    });
    if (overlap != Overlap::kLaterWork) streams.await_sums();
  }

  const std::shared_ptr<Link> link_;
  const int number_;
  const int rank_;
  const int size_;
};

class NcclTransport final : public Transport {
 public:
  NcclTransport(std::shared_ptr<Link> link, std::shared_ptr<Transport> control)
      : link_(std::move(link)),
        control_(std::move(control)),
        batches_(link_, link_->of_all),
        of_all_(link_, link_->of_all, control_->rank(), control_->size()) {}

  int rank() const override { return control_->rank(); }
  int size() const override { return control_->size(); }
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes, Channel) override {
    return post({true, peer, const_cast<void*>(data), bytes});
  }
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel) override {
    return post({false, peer, data, bytes});
  }
  void start_batch() override { batches_.start(); }
  void end_batch() override { batches_.end(); }

  bool has_sum() const override { return true; }
  void sum(const PlainSum& sum) override { of_all_.sum(sum); }
  void all_gather(void* table, std::size_t row_bytes) override {
    of_all_.all_gather(table, row_bytes);
  }
  std::shared_ptr<Collectives> split(int first, int stride, int size) override {
    std::shared_ptr<Collectives>& known = splits_[{stride, size}];
    if (known) return known;
    const cuda::DeviceScope scope(link_->streams->device());
    int channels = stride == 1 ? link_->channels.within_vector : link_->channels.across_vectors;
    if (stride == link_->subgroup_stride) channels = 1;
    const int number = link_->comm->split(first, rank(), channels, Clock::now() + link_->timeout);
    known = std::make_shared<NcclCollectives>(link_, number, (rank() - first) / stride, size);
    return known;
  }

  Transport& control() override { return *control_; }
  Store& store() override { return control_->store(); }

  void await_device() override { link_->streams->comm_after_compute(); }

  void poll() override {
    link_->poll();
    const auto fault = link_->streams->peer_kernels()->fault(rank());
    // A kernel gives up before the timeout has passed, so the error must not quote that.
    if (fault) throw collective::InterruptedError(fault->rank, fault->text);
  }
  void interrupt_by(std::function<void()> check) override {
    link_->comm->interrupt_by(std::move(check));
  }
  void abort() noexcept override {
    // The other two wait for the streams, which a fused kernel may be holding.
    link_->streams->peer_kernels()->abort();
    control_->abort();  // This wakes any thread that waits for a header.
    link_->comm->abort();
  }
  bool let_go() const noexcept override { return link_->comm->let_go(); }

 private:
  std::shared_ptr<Device> make_device() override { return cuda::make_device(link_->streams); }

  std::unique_ptr<Work> post(const Transfer& message) {
    transport::check_peer(message.peer, rank(), size());
    if (message.bytes == 0) return std::make_unique<transport::NoMessage>();
    return std::make_unique<BatchWork>(link_, batches_.add(message));
  }

  const std::shared_ptr<Link> link_;
  const std::shared_ptr<Transport> control_;
  Batches batches_;
  NcclCollectives of_all_;
  std::map<std::pair<int, int>, std::shared_ptr<Collectives>> splits_;  // by stride and size
};

}  // namespace

std::shared_ptr<Transport> make_transport(std::shared_ptr<Link> link,
                                          std::shared_ptr<Transport> control) {
  transport::sums_take_factors = applies_factors();
  return std::make_shared<NcclTransport>(std::move(link), std::move(control));
}

}  // namespace byzccl::nccl
