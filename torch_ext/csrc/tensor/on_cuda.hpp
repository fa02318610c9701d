// SPDX-License-Identifier: MIT
// The extension's functions for CUDA devices. cuda_part.cpp loads the library that implements them,
// on_cuda.cpp, which is the only file that uses CUDA. Without that library they throw a CudaError
// that gives the reason.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/digest.hpp>
#include <byzccl/report.hpp>
#include <cstdint>
#include <functional>
#include <span>
#include <string>
#include <vector>

#include "torch_ext/csrc/tensor/local_call.hpp"

struct CUstream_st;

namespace byzccl::torch {

/// The aggregate of a stack [n, ...] on a CUDA device, on its current stream; nothing synchronises.
/// @throws InvalidArgument, CudaError
at::Tensor aggregate_on_cuda(const at::Tensor& stack, const Rule& rule,
                             const CallerArguments& arguments);

/// Like aggregate_on_cuda(), but returns a function that reads the report. Any thread may call that
/// function, and only it blocks.
std::function<Report()> explain_on_cuda(const at::Tensor& stack, const Rule& rule,
                                        const CallerArguments& arguments);

/// byzccl::digests of vectors on a CUDA device, in the order of its current stream. Waits for it.
std::vector<std::uint64_t> digests_on_cuda(std::span<const VectorView> vectors, at::Device device);

/// Returns torch's current stream on a CUDA device.
CUstream_st* current_stream(at::Device device);

/// Whether a CUDA graph is capturing torch's current stream; false for the CPU.
bool is_capturing(at::Device device);

/// Ensures that, once the CUDA tensor is freed, its memory is not reused until the work queued on
/// the device's current stream by then has finished.
void record_current_stream(const at::Tensor& tensor);

/// Returns a CPU copy of a contiguous tensor that the device has finished writing. It waits for no
/// other work and does not disturb a capture. A CPU tensor is returned as it is.
at::Tensor read_finished(const at::Tensor& tensor);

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

}  // namespace byzccl::torch
