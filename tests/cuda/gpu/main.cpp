// SPDX-License-Identifier: MIT
// main() for the tests that need a GPU. Without one, it prints a notice and exits with kNothingRun,
// which ctest counts as "not run". With BYZCCL_REQUIRE_GPU in the environment, it fails instead.

#include <cuda_runtime_api.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>

#include "support/catch.hpp"

namespace {

constexpr int kNothingRun = 77;

/// Checks in a child process, because a process that has used CUDA cannot use it in its forks.
bool has_device() {
  std::fflush(nullptr);
  const pid_t process = fork();
  if (process == 0) {
    int devices = 0;
    const cudaError_t error = cudaGetDeviceCount(&devices);
    if (error == cudaSuccess && devices > 0) _exit(0);
    std::printf("no GPU: nothing run (%s)\n",
                error == cudaSuccess ? "no device" : cudaGetErrorString(error));
    std::fflush(nullptr);
    _exit(1);
  }
  int status = -1;
  return waitpid(process, &status, 0) == process && status == 0;
}

}  // namespace

int main(int argc, char** argv) {
  // Kernels of ranks that share the device wait for each other. So give each stream its own
  // hardware queue (the default is 8), and load kernels eagerly: a running kernel may wait for an
  // unloaded one.
  setenv("CUDA_DEVICE_MAX_CONNECTIONS", "32", 0);
  setenv("CUDA_MODULE_LOADING", "EAGER", 1);
  if (!has_device()) return std::getenv("BYZCCL_REQUIRE_GPU") ? EXIT_FAILURE : kNothingRun;
  return byzccl::test::run_tests(argc, argv);
}
