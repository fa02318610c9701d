// SPDX-License-Identifier: MIT
// Calls the CUDA library, or explains why it is unavailable: either the build has none, or its
// dependencies are missing.

#include "torch_ext/csrc/tensor/cuda_part.hpp"

#include <dlfcn.h>

#include <byzccl/error.hpp>
#include <string>

#include "torch_ext/csrc/tensor/has_cuda_part.hpp"

namespace byzccl::torch {
namespace {

/// The loaded CUDA library, or the reason why it is unavailable.
struct Found {
  const CudaPart* part = nullptr;
  std::string reason;
  bool was_built = true;
};

/// Loads the CUDA library from the directory of this library, unless the process already has one.
/// It is never unloaded.
Found load() {
  constexpr const char* kSymbol = "byzccl_torch_cuda_part";
  if (const void* const part = dlsym(RTLD_DEFAULT, kSymbol))
    return {static_cast<const CudaPart*>(part), ""};
  if (!has_cuda_part()) {
    return {nullptr,
            "this byzccl was built without CUDA. With nvcc and a torch that has CUDA: pip install "
            "--no-build-isolation --config-settings=cmake.define.BYZCCL_CUDA=ON . "
            "(docs/guide/install.md)",
            false};
  }
  Dl_info self{};
  if (dladdr(reinterpret_cast<const void*>(&load), &self) == 0) return {nullptr, dlerror()};
  const std::string path(self.dli_fname);
  const std::string folder = path.substr(0, path.find_last_of('/') + 1);
  void* const library = dlopen((folder + "libbyzccl_torch_cuda.so").c_str(), RTLD_NOW | RTLD_LOCAL);
  const void* const part = library ? dlsym(library, kSymbol) : nullptr;
  if (part) return {static_cast<const CudaPart*>(part), ""};
  return {nullptr,
          concat("this byzccl was built with CUDA, which cannot be loaded here: ", dlerror(),
                 ". It needs a torch that has CUDA, of the same major version")};
}

const Found& found() {
  static const Found once = load();
  return once;
}

/// @throws CudaError if the CUDA library is unavailable
const CudaPart& part_for(at::Device device) {
  const auto& [part, reason, was_built] = found();
  if (part) return *part;
  throw CudaError(concat("the tensor is on ", device.str(), ", and ", reason,
                         "; or move the tensor with .cpu()"));
}

}  // namespace

at::Tensor aggregate_on_cuda(const at::Tensor& stack, const Rule& rule,
                             const CallerArguments& arguments) {
  check_devices(stack, arguments);
  return part_for(stack.device()).aggregate(stack, rule, arguments);
}

std::function<Report()> explain_on_cuda(const at::Tensor& stack, const Rule& rule,
                                        const CallerArguments& arguments) {
  check_devices(stack, arguments);
  return part_for(stack.device()).explain(stack, rule, arguments);
}

std::vector<std::uint64_t> digests_on_cuda(std::span<const VectorView> vectors, at::Device device) {
  return part_for(device).digests(vectors, device);
}

std::shared_ptr<Transport> cuda_transport(std::shared_ptr<Transport> control, at::Device device,
                                          std::chrono::milliseconds timeout,
                                          const CommunicatorOptions& options) {
  try {
    BYZCCL_CHECK(device.is_cuda(), "cuda_transport needs a CUDA device, got ", device.str());
    return part_for(device).transport(control, device, timeout, options);
  } catch (...) {
    control->abort();  // notifies the other ranks immediately
    throw;
  }
}

CUstream_st* current_stream(at::Device device) { return part_for(device).current_stream(device); }

bool is_capturing(at::Device device) {
  return !device.is_cpu() && part_for(device).is_capturing(device);
}

void record_current_stream(const at::Tensor& tensor) {
  part_for(tensor.device()).record_current_stream(tensor);
}

at::Tensor read_finished(const at::Tensor& tensor) {
  return tensor.is_cpu() ? tensor : part_for(tensor.device()).read_finished(tensor);
}

CudaBuild cuda_build() {
  const auto& [part, reason, was_built] = found();
  if (part) return part->build();
  CudaBuild none;
  if (was_built) none.unloadable = reason;
  return none;
}

}  // namespace byzccl::torch
