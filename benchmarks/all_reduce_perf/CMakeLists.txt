# SPDX-License-Identifier: MIT
find_path(CLI11_INCLUDE_DIR CLI/CLI.hpp)
find_path(NLOHMANN_JSON_INCLUDE_DIR nlohmann/json.hpp)
if(NOT CLI11_INCLUDE_DIR OR NOT NLOHMANN_JSON_INCLUDE_DIR)
  byzccl_leave_out(byzccl_all_reduce_perf "CLI11 (libcli11-dev) and nlohmann-json (nlohmann-json3-dev)")
  return()
endif()

# The program for GPUs and the one for the emulator share the parser. CLI11 is slow to optimize.
add_library(all_reduce_perf_options OBJECT EXCLUDE_FROM_ALL options.cpp)
target_compile_options(all_reduce_perf_options PRIVATE -O0)
target_include_directories(all_reduce_perf_options SYSTEM PUBLIC
  ${CLI11_INCLUDE_DIR} ${NLOHMANN_JSON_INCLUDE_DIR})
target_link_libraries(all_reduce_perf_options PUBLIC bench_machine PRIVATE byzccl_flags)
set(sources all_reduce_perf.cpp meeting.cpp rank.cpp table.cpp vectors.cpp ../gpu/device.cpp)

if(TARGET byzccl_cuda AND TARGET NCCL::NCCL)
  add_executable(byzccl_all_reduce_perf ${sources})
  target_link_libraries(byzccl_all_reduce_perf PRIVATE
    all_reduce_perf_options byzccl_cuda CUDA::cudart NCCL::NCCL byzccl_flags)
  byzccl_unity_build(16 byzccl_all_reduce_perf)
  file(RELATIVE_PATH lib_from_bin ${CMAKE_INSTALL_FULL_BINDIR} ${CMAKE_INSTALL_FULL_LIBDIR})
  set_target_properties(byzccl_all_reduce_perf PROPERTIES INSTALL_RPATH $ORIGIN/${lib_from_bin})
  install(TARGETS byzccl_all_reduce_perf)
endif()

if(NOT with_tests)
  return()
endif()
# The same sources on the emulators, where times mean nothing.
add_executable(all_reduce_perf_on_cpu ${sources})
target_link_libraries(all_reduce_perf_on_cpu PRIVATE all_reduce_perf_options gpu_on_cpu byzccl_flags)
byzccl_unity_build(16 all_reduce_perf_on_cpu)
target_compile_options(all_reduce_perf_on_cpu PRIVATE -O0)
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
# Each path is taken, and the file says which one to take.
byzccl_benchmark_test(all_reduce_perf_on_cpu_tune ${run}
  -g 3 -b 1K -e 512K -f 512 -n 1 --tune ${CMAKE_CURRENT_BINARY_DIR}/paths)
set_tests_properties(all_reduce_perf_on_cpu_tune PROPERTIES ENVIRONMENT CUDA_ON_CPU_DEVICES=3
  PASS_REGULAR_EXPRESSION "\n3 sharded 0 [mok]" FAIL_REGULAR_EXPRESSION "cannot be one kernel;were wrong")
