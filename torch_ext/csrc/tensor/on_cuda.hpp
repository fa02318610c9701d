// SPDX-License-Identifier: MIT
// The interface of libbyzccl_torch_cuda, the part of the extension that links to CUDA. on_cuda.cpp
// implements it, and is the only file that uses CUDA. cuda_part.cpp loads it on first use, so the
// rest can be imported without CUDA, for example with a CPU-only torch.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/digest.hpp>
#include <byzccl/fingerprint.hpp>
#include <byzccl/report.hpp>
#include <byzccl/update_guard.hpp>
#include <byzccl/verification.hpp>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/tensor/local_call.hpp"

struct CUstream_st;

namespace byzccl::torch {

/// This build's versions of CUDA and NCCL, as in byzccl::cuda::Build. A version is 0 if the build
/// lacks that library or the CUDA part cannot be loaded.
struct CudaBuild {
  int compiled_runtime = 0;
  int runtime = 0;
  int driver = 0;
  std::string architectures;
  int compiled_nccl = 0;
  int nccl = 0;
  std::string unloadable;  ///< why the CUDA part cannot be loaded, if it was built
};
CudaBuild cuda_build();

class CudaPart {
 public:
  virtual ~CudaPart() = default;

  /// The aggregate of the vectors, on their device's current stream; nothing synchronises.
  /// @throws InvalidArgument, CudaError
  virtual at::Tensor aggregate(const LocalCall& call, const Rule& rule) const = 0;
  /// Like aggregate(), but returns a function that reads the report. Any thread may call that
  /// function, and only it blocks.
  virtual std::function<Report()> explain(const LocalCall& call, const Rule& rule) const = 0;
  /// byzccl::digests of vectors on a device, in the order of its current stream. Waits for it.
  virtual std::vector<std::uint64_t> digests(std::span<const VectorView> vectors,
                                             at::Device device) const = 0;
  /// Likewise for byzccl::column_sums.
  virtual std::vector<float> column_sums(std::span<const VectorView> vectors,
                                         at::Device device) const = 0;
  /// As the functions of byzccl/update_guard.hpp, on the device's current stream.
  virtual GuardCounts& make_guard_counts(at::Device device) const = 0;
  virtual GuardCounts read_guard_counts(GuardCounts& counts) const = 0;
  virtual void guard_update(std::span<const GradientView> gradients, GuardCounts& counts,
                            GuardOptions options, at::Device device) const = 0;
  virtual std::vector<double> largest_magnitudes(std::span<const VectorView> vectors,
                                                 at::Device device) const = 0;
  /// As cuda_transport().
  virtual std::shared_ptr<Transport> transport(std::shared_ptr<Transport> control,
                                               at::Device device, std::chrono::milliseconds timeout,
                                               const CommunicatorOptions& options) const = 0;
  /// Returns torch's current stream.
  virtual CUstream_st* current_stream(at::Device device) const = 0;
  virtual bool is_capturing(at::Device device) const = 0;
  /// Ensures that, once the tensor is freed, its memory is not reused until the work queued on the
  /// device's current stream by then has finished.
  virtual void record_current_stream(const at::Tensor& tensor) const = 0;
  virtual at::Tensor read_finished(const at::Tensor& tensor) const = 0;
  virtual CudaBuild build() const = 0;
  /// Returns the device's name as `nvidia-smi -L` lists it, or "" if the driver does not tell it.
  virtual std::string uuid(at::Device device) const = 0;
  /// As the functions of byzccl/verification.hpp, on the current stream. The device is current.
  virtual void compare_all(std::span<const verification::Compared> pairs,
                           at::Device device) const = 0;
  virtual void copy_all(std::span<const verification::Copy> copies, at::Device device) const = 0;
  virtual void compute_references(const verification::Product& product,
                                  const verification::Difference* difference, int samples,
                                  verification::Reference* out, at::Device device) const = 0;
  /// Likewise, it adds the fingerprint of these pieces to `out`, which is in pinned memory.
  virtual void fingerprint(std::span<const verification::Piece> pieces,
                           verification::Fingerprint* out, at::Device device) const = 0;
};

/// @param device  is named in the error
/// @throws CudaError with the reason if the CUDA library is unavailable
const CudaPart& cuda_part(at::Device device);

/// Whether a CUDA graph is capturing torch's current stream; false for the CPU.
inline bool is_capturing(at::Device device) {
  return !device.is_cpu() && cuda_part(device).is_capturing(device);
}

/// Returns a CPU copy of a contiguous tensor that the device has finished writing. It waits for no
/// other work and does not disturb a capture. A CPU tensor is returned as it is.
inline at::Tensor read_finished(const at::Tensor& tensor) {
  return tensor.is_cpu() ? tensor : cuda_part(tensor.device()).read_finished(tensor);
}

}  // namespace byzccl::torch

/// The only export of the library. The result is never destroyed, because threads may use it at
/// exit.
extern "C" const byzccl::torch::CudaPart* byzccl_torch_cuda_part();
