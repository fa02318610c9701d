# SPDX-License-Identifier: MIT
# By nvcc; ../CMakeLists.txt has the same sources on the CUDA emulator, by the host compiler.
add_library(gpu_bench_loops OBJECT loops.cu)
target_include_directories(gpu_bench_loops PRIVATE ${PROJECT_SOURCE_DIR})
target_link_libraries(gpu_bench_loops PRIVATE byzccl_kernels byzccl_kernel_flags)
add_executable(byzccl_gpu_bench ${gpu_bench_sources}
  ${PROJECT_SOURCE_DIR}/tests/cuda/gpu/rank_streams.cpp)
target_link_libraries(byzccl_gpu_bench PRIVATE
  gpu_bench_loops byzccl_cuda CUDA::cudart bench_harness byzccl_flags)
byzccl_unity_build(16 byzccl_gpu_bench)
target_compile_features(byzccl_gpu_bench PRIVATE cuda_std_20)  # Otherwise CMake asks nvcc for C++23.
set_target_properties(byzccl_gpu_bench PROPERTIES LINKER_LANGUAGE CXX CUDA_RESOLVE_DEVICE_SYMBOLS OFF)
