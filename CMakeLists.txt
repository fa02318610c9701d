# SPDX-License-Identifier: MIT
cmake_minimum_required(VERSION 4.4)

file(STRINGS include/byzccl/version.hpp version_line REGEX "BYZCCL_VERSION \"")
string(REGEX MATCH "[0-9]+\\.[0-9]+\\.[0-9]+" version "${version_line}")
project(byzccl VERSION ${version} LANGUAGES CXX)
# Source code keeps compiling from release to release, but the layout of structs changes.
set(BYZCCL_SOVERSION ${PROJECT_VERSION_MAJOR}.${PROJECT_VERSION_MINOR})

# Each is AUTO (what is found is built), ON (required) or OFF.
set(BYZCCL_CUDA AUTO CACHE STRING "Build the CUDA kernels: AUTO, ON or OFF")
set(BYZCCL_NCCL AUTO CACHE STRING "Build the transport over NCCL, with the kernels: AUTO, ON or OFF")
set(BYZCCL_TORCH AUTO CACHE STRING "Build the LibTorch extension: AUTO, ON or OFF")
set(BYZCCL_TESTS AUTO CACHE STRING "Build the tests: AUTO (at the top level, where Catch2 is), ON or OFF")
set(BYZCCL_BENCHMARKS AUTO CACHE STRING "Build the benchmarks: AUTO (with the tests), ON or OFF")
set(BYZCCL_SANITIZE "" CACHE STRING "Sanitizers, such as address,undefined or thread")
option(BYZCCL_PYTHON "Build the Python module, and put the libraries into torch_ext/byzccl/" OFF)
option(BYZCCL_EXTRA_TESTS "With the tests, build the examples and the test that includes torch" ON)
option(BYZCCL_ONLY_AVX2 "Build the CPU kernels only for AVX2, if this machine has it" OFF)
option(BYZCCL_QUICK_NVCC "Hardly optimize the CUDA kernels, which then only show that they build" OFF)
set(BYZCCL_SPLIT_FILES AUTO CACHE STRING "Compile the slowest files in parts: AUTO (from 16 cores on), ON or OFF")
option(BYZCCL_UNITY "Compile several source files as one, which is much faster" ON)
option(BYZCCL_WERROR "Our own warnings are errors (the presets turn it on)" OFF)

if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 16)
  message(FATAL_ERROR "byzccl needs GCC 16 or later, but ${CMAKE_CXX_COMPILER} is "
    "${CMAKE_CXX_COMPILER_VERSION}. Name another in CXX, and use a new build folder")
endif()
# nvcc 13.0 ends at C++20, so the kernels and all installed headers keep to that.
set(CMAKE_CXX_STANDARD 23)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # there are none; gcc would read every file twice
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
# Some linkers write RPATH by default, which LD_LIBRARY_PATH cannot override, instead of RUNPATH.
add_link_options(LINKER:--enable-new-dtags)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

# With many cores, the longest job sets the time of a build. With fewer, the sum of all jobs does,
# which grows with each file that parses the same headers.
include(ProcessorCount)
ProcessorCount(cores)
if(BYZCCL_SPLIT_FILES STREQUAL "AUTO" AND cores LESS 16)
  set(BYZCCL_SPLIT_FILES OFF)
endif()

# Most of a file's compile time goes into its headers, so `batch` files are compiled as one. `make tidy`
# turns that off, and thereby notices a missing #include in the files that it checks.
function(byzccl_unity_build batch)
  if(BYZCCL_SPLIT_FILES AND batch GREATER 32)  # Only the files that include torch have such batches.
    set(batch 8)
  endif()
  set_target_properties(${ARGN} PROPERTIES UNITY_BUILD ${BYZCCL_UNITY} UNITY_BUILD_BATCH_SIZE ${batch})
endfunction()

# If files are split, the 16-bit kernels of `source` get a file for each type, which `parts` returns.
# Such a file defines BYZCCL_ONLY_DTYPE, and `source` gets BYZCCL_WITHOUT_16_BITS.
function(byzccl_split_by_dtype source parts)
  set(${parts} "" PARENT_SCOPE)
  if(NOT BYZCCL_SPLIT_FILES)
    return()
  endif()
  set(files "")
  cmake_path(GET source FILENAME name)
  foreach(type Float16 BFloat16)
    set(part ${CMAKE_CURRENT_BINARY_DIR}/${type}_${name})
    file(CONFIGURE OUTPUT ${part}
      CONTENT "#define BYZCCL_ONLY_DTYPE ${type}\n#include \"${CMAKE_CURRENT_SOURCE_DIR}/${source}\"\n")
    list(APPEND files ${part})
  endforeach()
  set_property(SOURCE ${source} APPEND PROPERTY COMPILE_DEFINITIONS BYZCCL_WITHOUT_16_BITS)
  set(${parts} ${files} PARENT_SCOPE)
endfunction()

# Flags for our own targets, linked privately: a user of the library gets none of them.
add_library(byzccl_flags INTERFACE)
target_compile_options(byzccl_flags INTERFACE
  $<$<COMPILE_LANGUAGE:CXX>:-Wall -Wextra -Wshadow -Wconversion -Wno-sign-conversion -ffp-contract=off>
  $<$<COMPILE_LANG_AND_ID:CXX,Clang>:-fbracket-depth=1024>  # a sorting network is one expression
  $<$<COMPILE_LANG_AND_ID:CXX,Clang>:-fconstexpr-steps=100000000>  # and is ordered at compile time
  $<$<AND:$<BOOL:${BYZCCL_WERROR}>,$<COMPILE_LANGUAGE:CXX>>:-Werror>)
if(BYZCCL_SANITIZE)
  # -O1: instrumented SIMD code takes gcc minutes a file above it. Instrumentation also makes gcc
  # see errors where there are none (inside std::regex, in copies of one lane): the ordinary build is
  # where warnings stop us.
  target_compile_options(byzccl_flags INTERFACE $<$<COMPILE_LANGUAGE:CXX>:-fsanitize=${BYZCCL_SANITIZE}
    -fno-sanitize=vptr,null,object-size  # slow to build; ASan finds most of the same
    -fno-sanitize-recover=all -fno-omit-frame-pointer -g1 -O1 -Wno-error
    -Wno-maybe-uninitialized -Wno-array-bounds>)
  target_link_options(byzccl_flags INTERFACE -fsanitize=${BYZCCL_SANITIZE})
endif()

# The search for nvcc depends on torch's CUDA version, so torch is found first.
if(NOT BYZCCL_TORCH STREQUAL "OFF")
  include(cmake/TorchWheel.cmake)
  if(NOT Python_EXECUTABLE AND EXISTS ${PROJECT_SOURCE_DIR}/.venv/bin/python3)
    set(Python_EXECUTABLE ${PROJECT_SOURCE_DIR}/.venv/bin/python3 CACHE FILEPATH "Python with torch")
  endif()
  # A wheel is built against the torch that its metadata names, which pip may have hidden from Python.
  if(DEFINED SKBUILD AND NOT BYZCCL_TORCH_ROOT)
    execute_process(COMMAND ${Python_EXECUTABLE} ${PROJECT_SOURCE_DIR}/cmake/wheel_metadata.py
      OUTPUT_VARIABLE BYZCCL_TORCH_ROOT OUTPUT_STRIP_TRAILING_WHITESPACE)
  endif()
  if(BYZCCL_PYTHON)
    find_package(Python 3.10 COMPONENTS Interpreter Development.Module)
    byzccl_find_torch_wheel(FOR_PYTHON)
  else()
    byzccl_find_torch_wheel()
  endif()
endif()

include(cmake/Highway.cmake)
find_package(nlohmann_json 3.10 CONFIG)  # No installed header of byzccl includes it.
if(NOT nlohmann_json_FOUND)
  message(FATAL_ERROR "Install nlohmann-json3-dev (Debian, Ubuntu) or nlohmann_json (conda-forge).")
endif()
add_subdirectory(csrc)
# pip passes an environment variable here, which users also set to 1 or 0.
if(NOT BYZCCL_CUDA MATCHES "^(AUTO|auto)?$")
  if(BYZCCL_CUDA)
    set(BYZCCL_CUDA ON)
  else()
    set(BYZCCL_CUDA OFF)
  endif()
endif()
if(NOT BYZCCL_CUDA STREQUAL "OFF")
  include(cmake/Cuda.cmake)
  if(TARGET byzccl_kernel_flags)
    add_subdirectory(kernels)
  endif()
endif()
# Without NCCL a wheel could not reduce CUDA tensors, which is what BYZCCL_CUDA=ON asks for there.
if(DEFINED SKBUILD AND BYZCCL_CUDA STREQUAL "ON" AND BYZCCL_NCCL STREQUAL "AUTO")
  set(BYZCCL_NCCL ON)
endif()
if(BYZCCL_NCCL STREQUAL "ON" AND NOT TARGET NCCL::NCCL)
  message(FATAL_ERROR "NCCL 2.18 or later, with its header, was not found for the CUDA version of nvcc. "
    "Set NCCL_ROOT, or build without it by BYZCCL_NCCL=OFF")
endif()
if(NOT BYZCCL_TORCH STREQUAL "OFF")
  add_subdirectory(torch_ext)
endif()
include(cmake/Install.cmake)
if(BYZCCL_TESTS STREQUAL "ON" OR (BYZCCL_TESTS STREQUAL "AUTO" AND PROJECT_IS_TOP_LEVEL))
  enable_testing()
  add_subdirectory(tests)
  if(BYZCCL_EXTRA_TESTS)
    add_subdirectory(docs/examples examples)
  endif()
  set(with_tests ON)
endif()
if(BYZCCL_BENCHMARKS STREQUAL "ON" OR
   (BYZCCL_BENCHMARKS STREQUAL "AUTO" AND with_tests AND NOT BYZCCL_SANITIZE))
  add_subdirectory(benchmarks)
endif()
