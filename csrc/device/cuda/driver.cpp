// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/driver.hpp"

#include <dlfcn.h>

namespace byzccl::cuda {
namespace {

Driver load_driver() {
  Driver functions;
  void* const library = dlopen("libcuda.so.1", RTLD_NOW | RTLD_LOCAL);  // It is never closed.
  if (library == nullptr) return functions;
  const auto find = [&]<class Function>(Function& function, const char* name) {
    function = reinterpret_cast<Function>(dlsym(library, name));
  };
  find(functions.version, "cuDriverGetVersion");
  find(functions.primary_context_state, "cuDevicePrimaryCtxGetState");
  return functions;
}

}  // namespace

Driver& driver() {
  static Driver functions = load_driver();
  return functions;
}

bool has_context(int device) noexcept {
  const auto get_state = driver().primary_context_state;
  unsigned flags = 0;
  int is_active = 0;
  return get_state == nullptr || get_state(device, &flags, &is_active) != 0 || is_active != 0;
}

}  // namespace byzccl::cuda
