// SPDX-License-Identifier: MIT
// The interface of libbyzccl_torch_cuda, the part of the extension that links to CUDA. It is loaded
// on first use, so the rest can be imported without CUDA, for example with a CPU-only torch.

#pragma once

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {

/// The exports of the library, as byzccl_torch_cuda_part: the functions of on_cuda.hpp, and
/// cuda_transport().
struct CudaPart {
  at::Tensor (*aggregate)(const at::Tensor& stack, const Rule& rule,
                          const CallerArguments& arguments);
  std::function<Report()> (*explain)(const at::Tensor& stack, const Rule& rule,
                                     const CallerArguments& arguments);
  std::vector<std::uint64_t> (*digests)(std::span<const VectorView> vectors, at::Device device);
  CUstream_st* (*current_stream)(at::Device device);
  bool (*is_capturing)(at::Device device);
  void (*record_current_stream)(const at::Tensor& tensor);
  at::Tensor (*read_finished)(const at::Tensor& tensor);
  std::shared_ptr<Transport> (*transport)(std::shared_ptr<Transport> control, at::Device device,
                                          std::chrono::milliseconds timeout,
                                          const CommunicatorOptions& options);
  CudaBuild (*build)();
};

}  // namespace byzccl::torch

extern "C" const byzccl::torch::CudaPart byzccl_torch_cuda_part;
