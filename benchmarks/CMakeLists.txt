# SPDX-License-Identifier: MIT
find_package(Threads REQUIRED)
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/benchmarks)

function(byzccl_leave_out programs missing)
  if(BYZCCL_BENCHMARKS STREQUAL "ON")
    message(FATAL_ERROR "BYZCCL_BENCHMARKS=ON needs ${missing}")
  endif()
  message(STATUS "Not building ${programs} without ${missing}")
endfunction()

# These tests show that a program runs and checks its results, not how fast it is.
function(byzccl_benchmark_test name)
  add_test(NAME ${name} COMMAND ${ARGN})
  set_tests_properties(${name} PROPERTIES TIMEOUT 360 LABELS benchmarks)
endfunction()

add_library(bench_machine STATIC EXCLUDE_FROM_ALL common/machine.cpp)
target_include_directories(bench_machine PUBLIC ${PROJECT_SOURCE_DIR})
target_link_libraries(bench_machine PUBLIC byzccl::byzccl Threads::Threads PRIVATE byzccl_flags)

add_subdirectory(all_reduce_perf)

find_package(benchmark 1.6.1 QUIET)
if(NOT benchmark_FOUND)
  byzccl_leave_out("the kernel benchmarks" "Google Benchmark 1.6.1 or later (libbenchmark-dev)")
  return()
endif()

add_library(bench_harness STATIC common/cases.cpp common/floors.cpp common/harness.cpp)
target_link_libraries(bench_harness PUBLIC bench_machine benchmark::benchmark PRIVATE byzccl_flags)
# Nothing in these two libraries is timed.
target_compile_options(bench_machine PRIVATE -O0)
target_compile_options(bench_harness PRIVATE -O0)

add_executable(byzccl_kernels_bench cpu/kernels.cpp cpu/rates.cpp cpu/selection_cost.cpp cpu/suite.cpp)
target_include_directories(byzccl_kernels_bench SYSTEM PRIVATE ${HWY_INCLUDE_DIR})
target_link_libraries(byzccl_kernels_bench PRIVATE bench_harness byzccl_flags ${HWY_LIBRARY})
byzccl_unity_build(16 bench_harness byzccl_kernels_bench)
# Highway includes this file once for each instruction set.
set_source_files_properties(cpu/rates.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)

set(gpu_bench_sources device.cpp goals.cpp kernels.cpp steps.cpp timer.cpp)
list(TRANSFORM gpu_bench_sources PREPEND ${CMAKE_CURRENT_SOURCE_DIR}/gpu/)
if(TARGET byzccl_cuda)
  add_subdirectory(gpu)
endif()

if(with_tests)
  byzccl_benchmark_test(kernels_bench byzccl_kernels_bench --benchmark_min_time=0
    "--benchmark_filter=/n:(4|7)/d:1000/|^(sketch|digests)/.*/d:1000/")
  # The GPU's benchmarks, on the CUDA emulator, where times mean nothing.
  add_library(bench_loops_on_cpu OBJECT gpu/loops.cu)
  set_source_files_properties(gpu/loops.cu PROPERTIES LANGUAGE CXX)
  target_link_libraries(bench_loops_on_cpu PRIVATE gpu_on_cpu byzccl_flags)
  add_executable(gpu_bench_on_cpu ${gpu_bench_sources}
    ${PROJECT_SOURCE_DIR}/tests/cuda/support/rank_streams.cpp)
  target_link_libraries(gpu_bench_on_cpu PRIVATE
    bench_loops_on_cpu gpu_on_cpu bench_harness byzccl_flags)
  byzccl_unity_build(16 gpu_bench_on_cpu)
  target_compile_options(gpu_bench_on_cpu PRIVATE -O0)
  byzccl_benchmark_test(gpu_bench_on_cpu gpu_bench_on_cpu --benchmark_min_time=0
    "--benchmark_filter=/float32/n:3/d:300/|^(peer|fused).*/float32/n:7/d:300/")
endif()
