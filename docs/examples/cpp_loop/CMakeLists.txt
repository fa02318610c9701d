# SPDX-License-Identifier: MIT
cmake_minimum_required(VERSION 4.4)
project(cpp_loop LANGUAGES CXX)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # There are none, and the scan would read all of torch again.

if(NOT TARGET byzccl::torch)  # byzccl's own tests include this project.
  find_package(byzccl 0.9 REQUIRED COMPONENTS torch)
endif()
find_package(ZLIB REQUIRED)  # The pictures come in compressed files.

add_executable(cpp_loop main.cpp)
target_link_libraries(cpp_loop PRIVATE byzccl::torch ZLIB::ZLIB)
add_executable(cpp_gpt gpt.cpp)
target_link_libraries(cpp_gpt PRIVATE byzccl::torch)

# In byzccl's own build, the library loads its CUDA part by name.
if(TARGET byzccl_torch_cuda)
  add_dependencies(cpp_loop byzccl_torch_cuda)
  add_dependencies(cpp_gpt byzccl_torch_cuda)
endif()
