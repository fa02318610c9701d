// SPDX-License-Identifier: MIT
// A C++ program preloads this library, which does for it what sitecustomize.py does for Python.

#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>

namespace {

void* load(const char* path, int flags) {
  void* const library = path != nullptr ? dlopen(path, RTLD_NOW | flags) : nullptr;
  if (library != nullptr) return library;
  std::fprintf(stderr, "torch_on_cpu: cannot load %s\n", path != nullptr ? path : "without `run`");
  std::abort();
}

[[gnu::constructor]] void put_emulator_under_torch() {
  load("libtorch_cuda.so", RTLD_NOLOAD);  // The program must link it, as it must for a GPU.
  void* const operators = load(std::getenv("TORCH_ON_CPU_OPERATORS"), RTLD_LOCAL);
  reinterpret_cast<void (*)()>(dlsym(operators, "torch_on_cpu_replace_kernels"))();
  reinterpret_cast<void (*)()>(dlsym(operators, "torch_on_cpu_avoid_libraries"))();
  load(std::getenv("TORCH_ON_CPU_CUDA_PART"), RTLD_GLOBAL);
  unsetenv("LD_PRELOAD");  // The program may start others that have no torch.
}

}  // namespace
