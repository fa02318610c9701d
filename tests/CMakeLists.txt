# SPDX-License-Identifier: MIT
find_package(Catch2 QUIET)  # 2.13 and 3 both serve: cpp/support/catch.hpp includes what is there
find_path(NLOHMANN_JSON_INCLUDE_DIR nlohmann/json.hpp)
if(NOT Catch2_FOUND OR NOT NLOHMANN_JSON_INCLUDE_DIR)
  if(BYZCCL_TESTS STREQUAL "ON")
    message(FATAL_ERROR "BYZCCL_TESTS is ON, but Catch2 or nlohmann-json was not found; "
                        "Debian has them as catch2 and nlohmann-json3-dev")
  endif()
  message(STATUS "No Catch2 or no nlohmann-json: the C++ tests are not built")
  return()
endif()

# All of it ends in programs: one way of compiling, so that one precompiled header serves them.
unset(CMAKE_POSITION_INDEPENDENT_CODE)
# Most tests take longer to compile than to run. The library keeps its own level.
add_compile_options($<$<CONFIG:Release>:-O1>)

# The threads of the CUDA emulator and of simulations.
add_library(fibers STATIC emulators/cuda_on_cpu/fiber.cpp)
target_include_directories(fibers PUBLIC emulators)
target_link_libraries(fibers PRIVATE byzccl_flags)

file(GLOB_RECURSE test_sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS cpp/*_test.cpp)
file(GLOB support_sources CONFIGURE_DEPENDS cpp/support/*.cpp)
add_library(test_support STATIC ${support_sources})
target_include_directories(test_support PUBLIC cpp ${PROJECT_SOURCE_DIR})
target_link_libraries(test_support PUBLIC byzccl::byzccl byzccl_flags PRIVATE fibers)
if(Catch2_VERSION VERSION_LESS 3)
  target_link_libraries(test_support PUBLIC Catch2::Catch2)
else()
  target_link_libraries(test_support PUBLIC Catch2::Catch2WithMain)
  target_compile_definitions(test_support PUBLIC BYZCCL_CATCH2_V3)
endif()
# Reading Catch2 takes longer than compiling what most tests say.
target_precompile_headers(test_support PRIVATE
  <algorithm> <chrono> <cmath> <functional> <memory> <string> <thread> <vector>
  ${CMAKE_CURRENT_SOURCE_DIR}/cpp/support/catch.hpp)
byzccl_unity_build(16 test_support)
# device_support replaces this file's functions, so they need an object of their own.
set_source_files_properties(cpp/support/checked_ranks.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
set_source_files_properties(cpp/support/main.cpp cpp/support/checkout.cpp PROPERTIES
  SKIP_PRECOMPILE_HEADERS ON SKIP_UNITY_BUILD_INCLUSION ON)
# One file alone knows where the checkout is: a compiler cache serves the others in any folder.
set_source_files_properties(cpp/support/checkout.cpp PROPERTIES
  COMPILE_DEFINITIONS BYZCCL_CHECKOUT="${PROJECT_SOURCE_DIR}")
# gcc forgets that precompiled headers are the system's, and tells us of its own false alarms about
# std::string.
target_compile_options(test_support PUBLIC
  $<$<CXX_COMPILER_ID:GNU>:-Wno-array-bounds -Wno-stringop-overflow -Wno-stringop-overread -Wno-restrict>)

# Instrumented programs take many times longer to run and to build. Three are left out there: one reads
# sources, the others run code that other tests run as well.
set(test_seconds 300)
if(BYZCCL_SANITIZE)
  set(test_seconds 1200)
  list(FILTER test_sources EXCLUDE REGEX "(layers|conformance|message_count)_test")
  set_source_files_properties(cpp/support/main.cpp PROPERTIES  # it holds all of Catch2
    COMPILE_OPTIONS "-fno-sanitize=all;-g0")
  # Only the library and the kernels read vectors at odd addresses.
  add_library(test_flags INTERFACE)
  target_compile_options(test_flags INTERFACE -fno-sanitize=alignment)
  target_link_libraries(test_support PUBLIC test_flags)  # after byzccl_flags
endif()
# An emulator takes ten times longer, too. It runs what could come out differently on another
# processor: numbers, and ranks that exchange them; no texts, plans, attacks or failures.
if(CMAKE_CROSSCOMPILING)
  set(test_seconds 1800)
  set(on_emulator aggregate centered_clipping collective columns combine_columns conformance dtype
    exchange far_distances float_mode hostile_distances instruction_sets mda mixed_dtypes node
    pairwise_distances pre_aggregate previous_output rule_properties rules scale select
    select_reference sha256 shared_mixes sketch weighted_sum)
  list(JOIN on_emulator "|" on_emulator)
  list(FILTER test_sources INCLUDE REGEX "/(${on_emulator})_test")
endif()

include(QuickTests.cmake)

# One program per test file, named alike unless NAME says otherwise. CASES: those that ctest runs.
function(add_test_program source)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "NAME;CASES" LIBRARIES)
  cmake_path(GET source STEM name)
  if(arg_NAME)
    set(name ${arg_NAME})
  endif()
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE ${arg_LIBRARIES} test_support)
  target_precompile_headers(${name} REUSE_FROM test_support)
  # A test's own code compiles in about half the time of -O1. The libraries do most of the work.
  set_source_files_properties(${source} PROPERTIES COMPILE_OPTIONS -Og)
  add_test(NAME ${name} COMMAND ${name} ${arg_CASES})
  set_tests_properties(${name} PROPERTIES TIMEOUT ${test_seconds})
  label_if_quick(${name} ${name})
endfunction()
foreach(source ${test_sources})
  add_test_program(${source})
endforeach()
if(TARGET layers_test)  # With -Og, gcc 12 has false alarms inside std::regex.
  target_compile_options(layers_test PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-maybe-uninitialized>)
endif()
target_include_directories(instruction_sets_test SYSTEM PRIVATE ${HWY_INCLUDE_DIR})
target_link_libraries(instruction_sets_test PRIVATE ${HWY_LIBRARY})

# Examples without torch; docs/examples/CMakeLists.txt has the others.
set(examples ${PROJECT_SOURCE_DIR}/docs/examples)
add_executable(cpp_threads ${examples}/cpp_threads.cpp)
target_link_libraries(cpp_threads PRIVATE byzccl::byzccl byzccl_flags)
add_test(NAME example_cpp_threads COMMAND cpp_threads)
set_tests_properties(example_cpp_threads PROPERTIES TIMEOUT 120)
label_if_quick(example_cpp_threads cpp_threads)

if(CMAKE_CROSSCOMPILING)
  return()  # what kernels for a GPU give does not depend on the processor
endif()

# Bad ranks in every phase of a collective, on virtual time: `make simulate`.
file(GLOB simulator_sources CONFIGURE_DEPENDS tools/simulator/*.cpp)
list(FILTER simulator_sources EXCLUDE REGEX "(_test|/simulate)\\.cpp$")
add_library(simulator STATIC ${simulator_sources})
target_link_libraries(simulator PUBLIC test_support)
target_precompile_headers(simulator REUSE_FROM test_support)
byzccl_unity_build(16 simulator)
add_executable(simulate tools/simulator/simulate.cpp)
target_link_libraries(simulate PRIVATE simulator)
# Each range takes all cores, so nothing runs beside it. `make nightly` plays many more seeds.
cmake_host_system_information(RESULT cores QUERY NUMBER_OF_LOGICAL_CORES)
set(ranges 3)
set(seeds 4000)
set(loss_seeds 2000)
if(BYZCCL_SANITIZE)
  set(ranges 1)
  set(seeds 100)
  set(loss_seeds 100)
endif()
foreach(range RANGE 1 ${ranges})
  math(EXPR last "${range} * ${seeds}")
  math(EXPR first "${last} - ${seeds}")
  add_test(NAME simulate_${range} COMMAND simulate ${first}:${last})
  set_tests_properties(simulate_${range} PROPERTIES TIMEOUT ${test_seconds} PROCESSORS ${cores})
  label_if_quick(simulate_${range} simulate)
endforeach()
# The last range has two ranks on each node, so that sketched sums take their other path.
set_tests_properties(simulate_${ranges} PROPERTIES ENVIRONMENT LOCAL_WORLD_SIZE=2)

# Groups that go on without lost ranks: `make simulate-losses`. The extension's own code, by which
# ranks meet and agree, runs here without torch.
file(GLOB losses_sources CONFIGURE_DEPENDS tools/simulator/losses/*.cpp emulators/c10d_on_threads/*.cpp)
list(FILTER losses_sources EXCLUDE REGEX "(_test|/simulate_losses)\\.cpp$")
set(survival_sources elastic/membership.cpp rendezvous/descriptors.cpp rendezvous/meeting.cpp
  rendezvous/rendezvous_store.cpp)
list(TRANSFORM survival_sources PREPEND ${PROJECT_SOURCE_DIR}/torch_ext/csrc/)
add_library(losses STATIC ${losses_sources} ${survival_sources})
target_link_libraries(losses PUBLIC simulator)
target_include_directories(losses PUBLIC emulators)
target_include_directories(losses SYSTEM PUBLIC emulators/c10d_on_threads/include)
target_precompile_headers(losses REUSE_FROM test_support)
byzccl_unity_build(16 losses)
add_executable(simulate_losses tools/simulator/losses/simulate_losses.cpp)
target_link_libraries(simulate_losses PRIVATE losses)
add_test(NAME simulate_losses COMMAND simulate_losses 0:${loss_seeds})
set_tests_properties(simulate_losses PROPERTIES TIMEOUT ${test_seconds})
label_if_quick(simulate_losses simulate_losses)

file(GLOB simulator_tests RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS
  tools/simulator/*_test.cpp)
foreach(source ${simulator_tests})
  add_test_program(${source} LIBRARIES simulator)
endforeach()
add_test_program(tools/simulator/losses/losses_test.cpp LIBRARIES losses)
add_test_program(tools/simulator/losses/membership_test.cpp LIBRARIES losses)
add_test_program(tools/simulator/losses/progress_test.cpp LIBRARIES losses)
add_test_program(tools/simulator/losses/state_sources_test.cpp LIBRARIES losses)

# Tests of the CUDA code, on the CUDA emulator. Its lanes are fibers, which ASan is told of, or threads
# under TSan. support/sanitizers.hpp lets tests run fewer cases under both.
add_subdirectory(emulators/cuda_on_cpu)
file(GLOB device_sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS cuda/*_test.cpp)
if(BYZCCL_SANITIZE)
  list(FILTER device_sources EXCLUDE REGEX golden_bits)  # half a minute, for what others run as well
endif()
file(GLOB device_support CONFIGURE_DEPENDS cuda/support/*.cpp)
add_library(device_support OBJECT ${device_support})
target_link_libraries(device_support PUBLIC test_support gpu_on_cpu)
foreach(source ${device_sources})
  add_test_program(${source} LIBRARIES gpu_on_cpu device_support)
endforeach()
target_link_libraries(c_api_test PRIVATE c_api_on_cpu)

# The LibTorch extension as it was built, with the emulator as a device of torch. The two sources are
# compiled as one, because torch's headers take most of the time.
if(TARGET byzccl_torch)
  add_executable(torch_planned_test cuda/torch/planned_test.cpp cuda/torch/emulated_device.cpp)
  target_link_libraries(torch_planned_test PRIVATE gpu_on_cpu device_support byzccl_torch)
  target_compile_options(torch_planned_test PRIVATE -O0)
  byzccl_unity_build(2 torch_planned_test)
  add_test(NAME torch_planned_test COMMAND torch_planned_test)
  set_tests_properties(torch_planned_test PROPERTIES TIMEOUT ${test_seconds})
endif()

# The bad links and liars of the host's tests once more: device_support has ranks with devices for
# them.
if(NOT BYZCCL_SANITIZE)
  foreach(test altered_messages audited checked_liars checked_parts healing)
    add_test_program(cpp/integrity/${test}_test.cpp NAME ${test}_on_device LIBRARIES gpu_on_cpu device_support)
  endforeach()
endif()

# The same sources against the CUDA runtime and the kernels themselves, where nvcc built these. They
# compile everywhere; without a GPU they run nothing, and end with 77.
if(TARGET byzccl_cuda)
  add_library(gpu_test_main OBJECT
    cuda/gpu/main.cpp cuda/gpu/rank_streams.cpp cuda/support/processes.cpp)
  target_link_libraries(gpu_test_main PRIVATE test_support byzccl_cuda CUDA::cudart)
  set(gpu_tests aggregate_cuda digest golden_bits integrity_kernels pairwise_kernels cuda_device
    graph_capture fused_all_reduce fused_measure fused_mixes fused_processes sketch_kernels)
  foreach(test ${gpu_tests})
    cmake_path(GET test FILENAME name)
    add_test_program(cuda/${test}_test.cpp NAME ${name}_gpu
      LIBRARIES gpu_test_main byzccl_cuda CUDA::cudart)
    set_tests_properties(${name}_gpu PROPERTIES SKIP_RETURN_CODE 77)
  endforeach()
  add_subdirectory(emulators/ptx_on_cpu)
endif()

# NCCL's example runs among four ranks of the emulator, and on the GPUs that there are.
add_executable(cpp_nccl_on_cpu ${examples}/cpp_nccl.cpp)
target_link_libraries(cpp_nccl_on_cpu PRIVATE gpu_on_cpu byzccl_flags)
add_test(NAME example_cpp_nccl_on_cpu COMMAND cpp_nccl_on_cpu 4)
set_tests_properties(example_cpp_nccl_on_cpu PROPERTIES TIMEOUT 120)
label_if_quick(example_cpp_nccl_on_cpu cpp_nccl_on_cpu)
if(TARGET NCCL::NCCL)
  add_executable(cpp_nccl ${examples}/cpp_nccl.cpp)
  target_link_libraries(cpp_nccl PRIVATE byzccl::cuda CUDA::cudart byzccl_flags)
  add_test(NAME example_cpp_nccl COMMAND cpp_nccl)
  set_tests_properties(example_cpp_nccl PROPERTIES TIMEOUT 120 SKIP_RETURN_CODE 77)
endif()

# The emulator's headers are C++, so the C example is compiled as C++ here. In docs/examples it is
# compiled as C, against NCCL's own header.
set_source_files_properties(${examples}/c_train.c PROPERTIES LANGUAGE CXX)
add_executable(c_train_on_cpu ${examples}/c_train.c)
target_link_libraries(c_train_on_cpu PRIVATE c_api_on_cpu gpu_on_cpu byzccl_flags)
add_test(NAME example_c_train_on_cpu COMMAND c_train_on_cpu)
set_tests_properties(example_c_train_on_cpu PROPERTIES TIMEOUT 120 ENVIRONMENT CUDA_ON_CPU_DEVICES=4)
