# SPDX-License-Identifier: MIT
# The tests of the kernels once more, against the CUDA runtime and the code that nvcc built. They
# compile everywhere; without a GPU they run nothing, and end with 77.
set(files aggregate_cuda cuda_device digest fused_all_reduce fused_measure fused_mixes fused_processes
  fingerprint golden_bits graph_capture integrity_kernels pairwise_kernels result_check_kernels
  sketch_kernels update_guard)
list(TRANSFORM files REPLACE ".+" "../\\0_test.cpp")
set(gpu_files ${files} PARENT_SCOPE)

add_library(gpu_test_main OBJECT main.cpp rank_streams.cpp ../support/processes.cpp)
target_link_libraries(gpu_test_main PRIVATE test_support byzccl_cuda CUDA::cudart)
target_compile_options(gpu_test_main PRIVATE -O0)
add_executable(gpu_tests ${files})
compile_as_tests(gpu_tests gpu_test_main byzccl_cuda CUDA::cudart)
add_dependencies(quick_tests gpu_tests)
add_file_tests(gpu_tests SUFFIX _gpu FILES ${files} LABELS gpu
  PROPERTIES TIMEOUT 120 SKIP_RETURN_CODE 77 ENVIRONMENT BYZCCL_ALL_CASES=1)
