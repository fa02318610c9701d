# SPDX-License-Identifier: MIT
# The tests of the real kernels, without a GPU: a stand-in for the CUDA runtime runs the PTX that nvcc
# has put into the library.
find_path(ZSTD_INCLUDE_DIR zstd.h)
find_library(ZSTD_LIBRARY zstd)
if(NOT ZSTD_INCLUDE_DIR OR NOT ZSTD_LIBRARY OR CUDAToolkit_VERSION VERSION_LESS 13
   OR NOT CMAKE_SYSTEM_PROCESSOR STREQUAL "x86_64")
  message(STATUS "The kernels' PTX is not tested: that takes CUDA 13 and libzstd-dev, on x86-64")
  return()
endif()

find_package(Threads REQUIRED)

add_library(ptx_interpreter OBJECT
  access.cpp arithmetic.cpp exchanges.cpp grid.cpp memory.cpp parse.cpp races.cpp warp.cpp
  written.cpp)
set_target_properties(ptx_interpreter PROPERTIES POSITION_INDEPENDENT_CODE ON)
target_include_directories(ptx_interpreter PUBLIC ${PROJECT_SOURCE_DIR}/tests/emulators)
target_link_libraries(ptx_interpreter PRIVATE byzccl_flags)
byzccl_unity_build(16 ptx_interpreter)
# It runs for minutes. Without -mfma each fma is a call.
target_compile_options(ptx_interpreter PRIVATE $<$<CONFIG:Release>:-O3> -mfma)
add_executable(ptx_interpreter_test ptx_interpreter_test.cpp)
compile_as_tests(ptx_interpreter_test ptx_interpreter)
add_file_tests(ptx_interpreter_test FILES ptx_interpreter_test.cpp)

add_library(ptx_on_cpu SHARED registry.cpp runtime.cpp streams.cpp)
target_include_directories(ptx_on_cpu SYSTEM PRIVATE
  ${CUDAToolkit_INCLUDE_DIRS} ${ZSTD_INCLUDE_DIR})
target_link_libraries(ptx_on_cpu PRIVATE
  ptx_interpreter ${ZSTD_LIBRARY} Threads::Threads byzccl_flags)

# Programs look for it by this name, and for its symbols by this version.
set(name libcudart.so.${CUDAToolkit_VERSION_MAJOR})
set(exports ${CMAKE_CURRENT_BINARY_DIR}/exports.map)
file(CONFIGURE OUTPUT ${exports} CONTENT "${name} { global: cuda*; __cuda*; local: *; };\n")
set_target_properties(ptx_on_cpu PROPERTIES OUTPUT_NAME cudart CXX_VISIBILITY_PRESET default
  SOVERSION ${CUDAToolkit_VERSION_MAJOR} LINK_DEPENDS ${exports})
target_link_options(ptx_on_cpu PRIVATE -Wl,--version-script=${exports})

# Nothing is captured here, nor shared between processes. `make schedules` runs the slow cases.
list(FILTER gpu_files EXCLUDE REGEX "graph_capture|fused_processes")
add_file_tests(gpu_tests SUFFIX _ptx FILES ${gpu_files} WITHOUT slow-on-ptx
  PROPERTIES ENVIRONMENT LD_LIBRARY_PATH=$<TARGET_FILE_DIR:ptx_on_cpu>
  ENVIRONMENT_MODIFICATION BYZCCL_ALL_CASES=set:1)

# `make test` leaves these tests to `make ptx`.
set_property(DIRECTORY PROPERTY LABELS ptx)
