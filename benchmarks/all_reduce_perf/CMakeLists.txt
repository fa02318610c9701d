# SPDX-License-Identifier: MIT
find_path(CLI11_INCLUDE_DIR CLI/CLI.hpp)
if(NOT CLI11_INCLUDE_DIR)
  byzccl_leave_out(byzccl_all_reduce_perf "CLI11 (libcli11-dev)")
  return()
endif()

# The program for GPUs and the one for the emulator share these files, which know neither CUDA nor
# NCCL. CLI11 is slow to optimize.
add_library(all_reduce_perf_host STATIC EXCLUDE_FROM_ALL
  groups.cpp options.cpp processes_over_mpi.cpp vectors.cpp)
set_source_files_properties(options.cpp PROPERTIES COMPILE_OPTIONS -O0)
target_include_directories(all_reduce_perf_host SYSTEM PUBLIC ${CLI11_INCLUDE_DIR})
target_link_libraries(all_reduce_perf_host PUBLIC bench_machine nlohmann_json::nlohmann_json
  PRIVATE byzccl_flags)

set(BYZCCL_MPI AUTO CACHE STRING "Let byzccl_all_reduce_perf use MPI: AUTO, ON or OFF")
if(NOT BYZCCL_MPI STREQUAL "OFF")
  set(MPI_CXX_SKIP_MPICXX ON)  # the C++ bindings, which MPI 3 has removed
  find_package(MPI QUIET COMPONENTS CXX)
  if(MPI_CXX_FOUND)
    set_source_files_properties(processes_over_mpi.cpp PROPERTIES COMPILE_DEFINITIONS BYZCCL_WITH_MPI)
    target_link_libraries(all_reduce_perf_host PRIVATE MPI::MPI_CXX)
  elseif(BYZCCL_MPI STREQUAL "ON")
    message(FATAL_ERROR "BYZCCL_MPI=ON needs MPI (libopenmpi-dev); MPI_HOME can name its prefix")
  else()
    message(STATUS "No MPI: the processes of byzccl_all_reduce_perf will meet at MASTER_ADDR")
  endif()
endif()

set(sources all_reduce_perf.cpp meeting.cpp places.cpp processes_over_tcp.cpp rank.cpp run.cpp
  table.cpp watchdog.cpp ../gpu/device.cpp)

if(TARGET byzccl_cuda AND TARGET NCCL::NCCL)
  add_executable(byzccl_all_reduce_perf ${sources})
  target_link_libraries(byzccl_all_reduce_perf PRIVATE
    all_reduce_perf_host byzccl_cuda CUDA::cudart NCCL::NCCL byzccl_flags)
  byzccl_unity_build(16 byzccl_all_reduce_perf)
  file(RELATIVE_PATH lib_from_bin ${CMAKE_INSTALL_FULL_BINDIR} ${CMAKE_INSTALL_FULL_LIBDIR})
  set_target_properties(byzccl_all_reduce_perf PROPERTIES INSTALL_RPATH $ORIGIN/${lib_from_bin})
  install(TARGETS byzccl_all_reduce_perf)
endif()

if(NOT with_tests OR NOT TARGET gpu_on_cpu)
  return()
endif()
# The same sources on the emulators, where times mean nothing. Only the NCCL of torch_on_cpu connects
# processes, and these files of it need no torch.
set(nccl_among_processes collectives.cpp communicator.cpp mesh.cpp)
list(TRANSFORM nccl_among_processes PREPEND ${PROJECT_SOURCE_DIR}/tests/emulators/torch_on_cpu/)
add_library(nccl_among_processes OBJECT ${nccl_among_processes})
target_include_directories(nccl_among_processes PRIVATE ${PROJECT_SOURCE_DIR}/include)
target_link_libraries(nccl_among_processes PUBLIC cuda_on_cpu PRIVATE byzccl_flags)
add_executable(all_reduce_perf_on_cpu ${sources} $<TARGET_OBJECTS:gpu_on_cpu>)
target_link_libraries(all_reduce_perf_on_cpu PRIVATE
  all_reduce_perf_host nccl_among_processes byzccl_flags)
foreach(target all_reduce_perf_on_cpu nccl_among_processes)
  byzccl_unity_build(16 ${target})
  target_compile_options(${target} PRIVATE -O0)
endforeach()

add_executable(all_reduce_perf_vectors_test ${PROJECT_SOURCE_DIR}/tests/benchmarks/vectors_test.cpp)
target_link_libraries(all_reduce_perf_vectors_test PRIVATE all_reduce_perf_host test_main byzccl_flags)
target_compile_options(all_reduce_perf_vectors_test PRIVATE -O0)
byzccl_benchmark_test(all_reduce_perf_vectors_test all_reduce_perf_vectors_test)

# tests/install/test_benchmark.py has the launchers and the flags of nccl-tests.
set(run all_reduce_perf_on_cpu --as-threads -w 0)
foreach(threat faults attackers)
  set(recipe ${run} -g 4 -b 4 -e 16K -f 2501 -n 2 --byzantine 1 --against ${threat})
  byzccl_benchmark_test(all_reduce_perf_on_cpu_${threat} ${recipe})
  byzccl_benchmark_test(all_reduce_perf_on_cpu_${threat}_scatter ${recipe} --reduce-scatter -d bfloat16)
endforeach()
foreach(algorithm sharded ring sketched fused)
  byzccl_benchmark_test(all_reduce_perf_on_cpu_${algorithm} ${run}
    -g 4 -b 4 -e 8K -f 2000 -n 1 --byzantine 1 --algorithm ${algorithm})
  set_tests_properties(all_reduce_perf_on_cpu_${algorithm} PROPERTIES ENVIRONMENT CUDA_ON_CPU_DEVICES=4)
endforeach()
byzccl_benchmark_test(all_reduce_perf_on_cpu_registered ${run}
  -g 3 -b 1K -e 512K -f 512 -n 1 --algorithm fused -R 1 --rule "bulyan(f=0)")
set_tests_properties(all_reduce_perf_on_cpu_registered PROPERTIES ENVIRONMENT CUDA_ON_CPU_DEVICES=3)
byzccl_benchmark_test(all_reduce_perf_on_cpu_checked ${run} -g 3 -b 4 -e 8K -f 2000 -n 1 --integrity audited)
byzccl_benchmark_test(all_reduce_perf_on_cpu_graph ${run} -g 3 -b 1K -e 1K -n 2 -G 2)
# The devices and the CPU round the distances to the attacker differently, and so the weights.
byzccl_benchmark_test(all_reduce_perf_on_cpu_weights ${run}
  -g 7 -b 100K -e 100K -n 1 --byzantine 1 --rule geometric_median)
# Each path is taken, and the file says which one to take.
byzccl_benchmark_test(all_reduce_perf_on_cpu_tune ${run}
  -g 3 -b 1K -e 512K -f 512 -n 1 --tune ${CMAKE_CURRENT_BINARY_DIR}/paths)
set_tests_properties(all_reduce_perf_on_cpu_tune PROPERTIES ENVIRONMENT CUDA_ON_CPU_DEVICES=3
  PASS_REGULAR_EXPRESSION "\n3 sharded 0 [mok]" FAIL_REGULAR_EXPRESSION "cannot be one kernel;were wrong")
