// SPDX-License-Identifier: MIT
// Loads the CUDA library, or explains why it is unavailable: either the build has none, or its
// dependencies are missing.

#include <dlfcn.h>

#include <byzccl/error.hpp>
#include <string>

#include "torch_ext/csrc/tensor/has_cuda_part.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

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
  using Make = decltype(&byzccl_torch_cuda_part);
  constexpr const char* kSymbol = "byzccl_torch_cuda_part";
  if (void* const make = dlsym(RTLD_DEFAULT, kSymbol)) return {reinterpret_cast<Make>(make)(), ""};
  if (!has_cuda_part()) {
    return {nullptr,
            "this byzccl was built without CUDA. In its clone, run `pip install torch numpy "
            "'cuda-toolkit[nvcc,cccl,crt,nvvm]'` to get nvcc, and then `BYZCCL_CUDA=ON pip "
            "install .` or `make build` (docs/guide/install.md)",
            false};
  }
  Dl_info self{};
  if (dladdr(reinterpret_cast<const void*>(&load), &self) == 0) return {nullptr, dlerror()};
  const std::string path(self.dli_fname);
  const std::string folder = path.substr(0, path.find_last_of('/') + 1);
  void* const library = dlopen((folder + "libbyzccl_torch_cuda.so").c_str(), RTLD_NOW | RTLD_LOCAL);
  void* const make = library ? dlsym(library, kSymbol) : nullptr;
  if (make) return {reinterpret_cast<Make>(make)(), ""};
  return {nullptr,
          concat("this byzccl was built with CUDA, which cannot be loaded here: ", dlerror(),
                 ". It needs a torch that has CUDA, of the same major version")};
}

const Found& found() {
  static const Found once = load();
  return once;
}

}  // namespace

const CudaPart& cuda_part(at::Device device) {
  const auto& [part, reason, was_built] = found();
  if (part) return *part;
  throw CudaError(concat("the tensor is on ", device.str(), ", and ", reason,
                         "; or move the tensor with .cpu()"));
}

std::shared_ptr<Transport> cuda_transport(std::shared_ptr<Transport> control, at::Device device,
                                          std::chrono::milliseconds timeout,
                                          const CommunicatorOptions& options) {
  try {
    BYZCCL_CHECK(device.is_cuda(), "cuda_transport needs a CUDA device, got ", device.str());
    return cuda_part(device).transport(control, device, timeout, options);
  } catch (...) {
    control->abort();  // notifies the other ranks immediately
    throw;
  }
}

bool supports_cuda() { return cuda_build().compiled_nccl != 0; }

CudaBuild cuda_build() {
  const auto& [part, reason, was_built] = found();
  if (part) return part->build();
  CudaBuild none;
  if (was_built) none.unloadable = reason;
  return none;
}

}  // namespace byzccl::torch
