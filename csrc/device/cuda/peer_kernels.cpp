// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/peer_kernels.hpp"

#include <byzccl/error.hpp>
#include <utility>

#include "csrc/device/cuda/host_words.hpp"
#include "csrc/device/cuda/stream_event.hpp"
#include "kernels/fused/launch_fused.hpp"

namespace byzccl::cuda {
namespace {

const char* what_it_missed(kernels::WaitPoint phase) {
  switch (phase) {
    case kernels::WaitPoint::kReady:
      return "to the start of a fused all-reduce";
    case kernels::WaitPoint::kPass:
      return "with its part of a fused ring";
    case kernels::WaitPoint::kSums:
      return "with its sums for a fused all-reduce";
    case kernels::WaitPoint::kDone:
      break;
  }
  return "with its part of the output of a fused all-reduce";
}

}  // namespace

/// An event that also checks the fault word written by the kernels before it.
class PeerKernels::End final : public StreamEvent {
 public:
  End(std::shared_ptr<PeerKernels> owner, unsigned* found, cudaStream_t stream)
      : StreamEvent(stream), owner_(std::move(owner)), found_(found) {}
  ~End() override {
    if (has_ended()) give_back_host_words(found_);  // else the copy may still write it
  }
  End(const End&) = delete;
  End& operator=(const End&) = delete;

  bool reached() const override {
    if (!StreamEvent::reached()) return false;
    if (*found_ == 0) return true;
    owner_->note_fault(*found_);
    return false;
  }

 private:
  bool has_ended() const noexcept {
    try {
      return StreamEvent::reached();
    } catch (const CudaError&) {
      return false;
    }
  }

  const std::shared_ptr<PeerKernels> owner_;
  unsigned* const found_;
};

PeerKernels::PeerKernels() : abort_(take_host_words()) {}

PeerKernels::~PeerKernels() { give_back_host_words(abort_); }

void PeerKernels::abort() noexcept { std::atomic_ref(*abort_).store(1, std::memory_order_relaxed); }

const unsigned* PeerKernels::fault_word() const {
  return control_ ? kernels::fault_word(control_.get()) : nullptr;
}

std::shared_ptr<const StreamEvent> PeerKernels::record_end(cudaStream_t stream) {
  if (!control_) return std::make_shared<StreamEvent>(stream);
  unsigned* const fault = take_host_words();
  check(cudaMemcpyAsync(fault, fault_word(), sizeof *fault, cudaMemcpyDeviceToHost, stream),
        "cudaMemcpyAsync");
  return std::make_shared<End>(shared_from_this(), fault, stream);
}

std::optional<PeerKernels::MissingRank> PeerKernels::fault(int own_rank) const {
  const unsigned word = fault_;
  if (word == 0) return std::nullopt;
  const kernels::Fault fault = kernels::Fault::of(word);
  // A rank that aborted reports its own reason. A late rank cannot know whom the others awaited.
  if (fault.aborted || fault.rank == own_rank) {
    return MissingRank{-1, "another rank has given up a fused all-reduce"};
  }
  return MissingRank{fault.rank,
                     concat("rank ", fault.rank, " did not come ", what_it_missed(fault.phase))};
}

}  // namespace byzccl::cuda
