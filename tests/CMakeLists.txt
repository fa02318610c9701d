# SPDX-License-Identifier: MIT
find_package(Catch2 QUIET)  # 2.13 and 3 both serve: cpp/support/catch.hpp includes what is there
if(NOT Catch2_FOUND)
  if(BYZCCL_TESTS STREQUAL "ON")
    message(FATAL_ERROR "BYZCCL_TESTS is ON, but Catch2 was not found; Debian has it as catch2")
  endif()
  message(STATUS "No Catch2: the C++ tests are not built")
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

# It has none of the flags that differ between builds, so a compiler cache serves all of them.
add_library(test_main STATIC cpp/support/main.cpp)
target_link_libraries(test_main PUBLIC Catch2::Catch2)
target_compile_options(test_main PRIVATE -O0)
if(Catch2_VERSION VERSION_GREATER_EQUAL 3)
  target_compile_definitions(test_main PUBLIC BYZCCL_CATCH2_V3)
endif()

file(GLOB support_sources CONFIGURE_DEPENDS cpp/support/*.cpp)
list(FILTER support_sources EXCLUDE REGEX "/main\\.cpp$")
add_library(test_support STATIC ${support_sources})
target_include_directories(test_support PUBLIC cpp ${PROJECT_SOURCE_DIR})
target_link_libraries(test_support PUBLIC byzccl::byzccl byzccl_flags nlohmann_json::nlohmann_json test_main
  PRIVATE fibers)
# Reading Catch2 takes longer than compiling what most tests say.
target_precompile_headers(test_support PRIVATE
  <algorithm> <chrono> <cmath> <functional> <memory> <string> <thread> <vector>
  ${CMAKE_CURRENT_SOURCE_DIR}/cpp/support/catch.hpp)
byzccl_unity_build(32 test_support)
# device_support replaces this file's functions, so they need an object of their own.
set_source_files_properties(cpp/support/checked_ranks.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
# It changes with the options, unlike the references of the rules in the same folder.
set_source_files_properties(cpp/support/contracts.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
set_source_files_properties(cpp/support/checkout.cpp PROPERTIES
  SKIP_PRECOMPILE_HEADERS ON SKIP_UNITY_BUILD_INCLUSION ON)
# One file alone knows where the checkout is: a compiler cache serves the others in any folder.
set_source_files_properties(cpp/support/checkout.cpp PROPERTIES
  COMPILE_DEFINITIONS BYZCCL_CHECKOUT="${PROJECT_SOURCE_DIR}")
# gcc forgets that precompiled headers are the system's, and tells us of its own false alarms about
# std::string.
target_compile_options(test_support PUBLIC
  $<$<CXX_COMPILER_ID:GNU>:-Wno-array-bounds -Wno-stringop-overflow -Wno-stringop-overread -Wno-restrict>)

set(test_seconds 300)
if(BYZCCL_SANITIZE)
  set(test_seconds 1200)
  # Only the library and the kernels read vectors at odd addresses. Tracking the scopes of the
  # temporaries in Catch2's macros would take a third of the compile time.
  add_library(test_flags INTERFACE)
  target_compile_options(test_flags INTERFACE -fno-sanitize=alignment -fno-sanitize-address-use-after-scope)
  target_link_libraries(test_support PUBLIC test_flags)  # after byzccl_flags
elseif(CMAKE_CROSSCOMPILING)
  set(test_seconds 1800)
endif()

include(SelectTests.cmake)

# Compiles the test files of `target` in batches, which is why each file has a namespace of its own.
function(compile_as_tests target)
  target_link_libraries(${target} PRIVATE ${ARGN} test_support)
  target_precompile_headers(${target} REUSE_FROM test_support)
  # A test's own code compiles in about half the time of -O1. The libraries do most of the work.
  target_compile_options(${target} PRIVATE -Og)
  byzccl_unity_build(32 ${target})
endfunction()

# Gives ctest one test for each of the FILES, which runs its cases in a process of its own, except
# the hidden ones and those with the tag WITHOUT. SUFFIX replaces the "_test" in the file's name.
function(add_file_tests program)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "SUFFIX;WITHOUT" "FILES;LABELS;PROPERTIES")
  if(Catch2_VERSION VERSION_LESS 3)
    set(require_a_case --warn NoTests)  # version 3 does so by default
  endif()
  set(filter "~[.]")
  if(arg_WITHOUT)
    string(APPEND filter "~[${arg_WITHOUT}]")
  endif()
  foreach(file IN LISTS arg_FILES)
    cmake_path(GET file STEM stem)
    set(name ${stem})
    if(arg_SUFFIX)
      string(REGEX REPLACE "_test$" ${arg_SUFFIX} name ${stem})
    endif()
    add_test(NAME ${name} COMMAND ${program} --filenames-as-tags ${require_a_case} "[#${stem}]${filter}")
    set_tests_properties(${name} PROPERTIES TIMEOUT ${test_seconds} ${arg_PROPERTIES})
    set_property(TEST ${name} APPEND PROPERTY LABELS ${arg_LABELS})
  endforeach()
endfunction()

# `make test` builds only this target, and `make ci` the rest. The tests of all other programs need
# the label `slow`.
add_custom_target(quick_tests)

# Moves the files that match `regex` from the list `from` to the new list `to`.
function(move_files from to regex)
  set(moved ${${from}})
  list(FILTER moved INCLUDE REGEX ${regex})
  list(FILTER ${from} EXCLUDE REGEX ${regex})
  set(${to} ${moved} PARENT_SCOPE)
  set(${from} ${${from}} PARENT_SCOPE)
endfunction()

select_tests(cpp_files cpp cpp/*)
move_files(cpp_files slow_cpp_files
  "/cpp/((attack|faults|integrity|node)/[^/]+|collective/(contract|result_check)_test\\.cpp)$")
move_files(cpp_files health_files "/cpp/health/")
add_executable(health_tests ${health_files})
compile_as_tests(health_tests)
add_file_tests(health_tests FILES ${health_files})
add_dependencies(quick_tests health_tests)
add_executable(cpp_tests ${cpp_files})
compile_as_tests(cpp_tests ${HWY_LIBRARY})
add_file_tests(cpp_tests FILES ${cpp_files})
add_dependencies(quick_tests cpp_tests)
# Its macros configure Highway, and it alone depends on the instruction sets of the build.
set_source_files_properties(cpp/device/instruction_sets_test.cpp PROPERTIES
  SKIP_UNITY_BUILD_INCLUSION ON COMPILE_DEFINITIONS $<$<BOOL:${BYZCCL_ONLY_AVX2}>:BYZCCL_ONLY_AVX2>)

add_file_tests(slow_cpp_tests FILES ${slow_cpp_files} LABELS slow)
if(NOT BYZCCL_SANITIZE)
  # These tests of bad links and malicious ranks run twice: on the host, and with the emulated
  # devices of device_support.
  move_files(slow_cpp_files integrity_files
    "/(altered_messages|audited|checked_liars|checked_parts|healing)_test")
endif()
add_executable(slow_cpp_tests ${slow_cpp_files})
compile_as_tests(slow_cpp_tests ${HWY_LIBRARY})
if(integrity_files)
  add_library(integrity_cases OBJECT ${integrity_files})
  compile_as_tests(integrity_cases)
  target_sources(slow_cpp_tests PRIVATE $<TARGET_OBJECTS:integrity_cases>)
endif()

foreach(program cpp_tests slow_cpp_tests)
  target_include_directories(${program} SYSTEM PRIVATE ${HWY_INCLUDE_DIR})
  # With -Og, gcc has false alarms inside std::regex.
  target_compile_options(${program} PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-maybe-uninitialized>)
endforeach()

# CI runs the tests of the vector code again, with all instruction sets.
foreach(name combine_columns conformance dtype instruction_sets message_digest pairwise_distances
    projector shared_mixes sketch weighted_sum)
  if(TEST ${name}_test)
    set_property(TEST ${name}_test APPEND PROPERTY LABELS instruction_sets)
  endif()
endforeach()

if(CMAKE_CROSSCOMPILING)
  return()  # what kernels for a GPU give does not depend on the processor
endif()

if(NOT only_threads)  # A simulation runs in one thread.
  add_subdirectory(tools/simulator)
endif()

# Tests of the CUDA code, on the CUDA emulator. Its lanes are fibers, which ASan is told of, or threads
# under TSan. support/sanitizers.hpp lets tests run fewer cases under both.
add_subdirectory(emulators/cuda_on_cpu)
file(GLOB device_support CONFIGURE_DEPENDS cuda/support/*.cpp)
add_library(device_support OBJECT ${device_support})
target_link_libraries(device_support PUBLIC test_support gpu_on_cpu)
byzccl_unity_build(16 device_support)
select_tests(cuda_files cuda)
move_files(cuda_files slow_cuda_files
  "(_faults|/nccl_(abort|result_check|rounds|survival)|/device_contract|/fused_adds|/plan_watch|/planned)_test\\.cpp$")
add_executable(cuda_tests ${cuda_files})
compile_as_tests(cuda_tests gpu_on_cpu device_support c_api_on_cpu)
add_file_tests(cuda_tests FILES ${cuda_files} LABELS emulator)
add_dependencies(quick_tests cuda_tests)

add_executable(slow_cuda_tests ${slow_cuda_files})
compile_as_tests(slow_cuda_tests gpu_on_cpu device_support c_api_on_cpu)
add_file_tests(slow_cuda_tests FILES ${slow_cuda_files} LABELS emulator slow)
if(TARGET integrity_cases)
  target_sources(slow_cuda_tests PRIVATE $<TARGET_OBJECTS:integrity_cases>)
  add_file_tests(slow_cuda_tests SUFFIX _on_device FILES ${integrity_files} LABELS emulator slow)
  set_property(TEST altered_messages_on_device checked_parts_on_device APPEND PROPERTY LABELS nightly)
endif()

if(TARGET byzccl_torch)
  add_subdirectory(${PROJECT_SOURCE_DIR}/docs/examples/cpp_loop ${PROJECT_BINARY_DIR}/cpp_loop)
  target_compile_options(cpp_loop PRIVATE -O0)  # The libraries do the work.
  target_compile_options(cpp_gpt PRIVATE -O0)
  # Python tests run it and the examples.
  add_executable(scenario_player libtorch/scenario_player.cpp)
  target_include_directories(scenario_player PRIVATE ${PROJECT_SOURCE_DIR})
  target_link_libraries(scenario_player PRIVATE byzccl_torch nlohmann_json::nlohmann_json byzccl_flags)
  target_compile_options(scenario_player PRIVATE -O0)
  if(TARGET byzccl_torch_cuda)
    add_dependencies(scenario_player byzccl_torch_cuda)
  endif()
  set(libtorch_files libtorch/default_checks_test.cpp libtorch/model_inspections_test.cpp
    libtorch/mixed_precision_test.cpp libtorch/optimizers_test.cpp libtorch/replica_state_test.cpp
    libtorch/training_loop_test.cpp libtorch/verified_collectives_test.cpp)
  add_executable(libtorch_tests ${libtorch_files})
  byzccl_unity_build(8 libtorch_tests)
  target_link_libraries(libtorch_tests PRIVATE byzccl_torch nlohmann_json::nlohmann_json test_support)
  target_compile_options(libtorch_tests PRIVATE -O0)
  # The ranks are threads, and the flight recorder of torch 2.11 adds a group without its lock.
  add_file_tests(libtorch_tests FILES ${libtorch_files} LABELS slow
    PROPERTIES ENVIRONMENT TORCH_FR_BUFFER_SIZE=0)
endif()
if(TARGET byzccl_python AND TARGET wheel::c10_cuda AND NOT BYZCCL_SANITIZE)
  # CUDA's own headers come with torch's dependencies, so no toolkit is needed. Only Triton has crt/.
  cmake_path(GET BYZCCL_TORCH_ROOT PARENT_PATH packages)
  set(cuda_of_torch ${packages}/nvidia/cu${BYZCCL_TORCH_CUDA_MAJOR})
  add_library(cuda_headers INTERFACE)
  target_include_directories(cuda_headers SYSTEM INTERFACE
    ${cuda_of_torch}/include ${packages}/triton/backends/nvidia/include)

  add_executable(replayed_loop EXCLUDE_FROM_ALL libtorch/replayed_loop.cpp)
  target_link_libraries(replayed_loop PRIVATE byzccl_torch wheel::c10_cuda cuda_headers
    ${cuda_of_torch}/lib/libcudart.so.${BYZCCL_TORCH_CUDA_MAJOR} nlohmann_json::nlohmann_json byzccl_flags)
  target_compile_options(replayed_loop PRIVATE -O0)
  add_dependencies(replayed_loop cpp_loop)  # That brings the library's CUDA part.

  add_subdirectory(emulators/torch_on_cpu EXCLUDE_FROM_ALL)
endif()

# These wait for timeouts, so ctest starts them first.
foreach(name device_contract_test planned_test nccl_survival_test c_api_test
    fused_collective_faults_test)
  if(TEST ${name})
    set_tests_properties(${name} PROPERTIES COST 100)
  endif()
endforeach()

if(TARGET byzccl_cuda)
  add_subdirectory(cuda/gpu)
  add_subdirectory(emulators/ptx_on_cpu)
endif()
