# SPDX-License-Identifier: MIT
# The CUDA emulator as the runtime of the real torch. The target torch_on_cpu builds what the script
# `run` in this build folder needs.

add_library(torch_on_cpu_driver OBJECT driver.cpp)
target_link_libraries(torch_on_cpu_driver PRIVATE cuda_headers byzccl_flags)

# It is preloaded in front of the real runtime and NCCL. Its name makes it the driver too.
add_library(torch_on_cpu_runtime SHARED collectives.cpp communicator.cpp mesh.cpp nccl_exports.cpp runtime.cpp)
set_target_properties(torch_on_cpu_runtime PROPERTIES OUTPUT_NAME cuda SOVERSION 1)
target_include_directories(torch_on_cpu_runtime PRIVATE ${PROJECT_SOURCE_DIR}/include)
target_link_libraries(torch_on_cpu_runtime PRIVATE $<LINK_LIBRARY:WHOLE_ARCHIVE,cuda_on_cpu>
  torch_on_cpu_driver byzccl_flags ${CMAKE_DL_LIBS})
byzccl_unity_build(8 torch_on_cpu_runtime)

add_library(torch_on_cpu_operators MODULE operators.cpp)
target_link_libraries(torch_on_cpu_operators PRIVATE wheel::torch_cpu)

# The extension's CUDA part, with the library that the C++ tests run on the emulator.
add_library(torch_on_cpu_cuda_part MODULE ${PROJECT_SOURCE_DIR}/torch_ext/csrc/tensor/on_cuda.cpp
  $<TARGET_OBJECTS:gpu_on_cpu>)
target_include_directories(torch_on_cpu_cuda_part PRIVATE ${PROJECT_SOURCE_DIR})
target_compile_definitions(torch_on_cpu_cuda_part PRIVATE BYZCCL_WITH_NCCL)
target_link_libraries(torch_on_cpu_cuda_part PRIVATE byzccl_torch)

foreach(target torch_on_cpu_operators torch_on_cpu_cuda_part)
  target_link_libraries(${target} PRIVATE torch_on_cpu_runtime wheel::c10_cuda cuda_headers byzccl_flags)
  target_compile_options(${target} PRIVATE -O0)  # Torch's headers take most of the time.
  target_link_options(${target} PRIVATE LINKER:--no-undefined)
endforeach()
foreach(target torch_on_cpu_driver torch_on_cpu_operators)
  target_include_directories(${target} PRIVATE ..)
  set_target_properties(${target} PROPERTIES POSITION_INDEPENDENT_CODE ON)
endforeach()

add_library(torch_on_cpu_without_python MODULE without_python.cpp)
target_link_libraries(torch_on_cpu_without_python PRIVATE byzccl_flags ${CMAKE_DL_LIBS})

file(GENERATE OUTPUT run CONTENT
"#!/bin/sh
# Runs a command in which torch has emulated GPUs.
export LD_PRELOAD='$<TARGET_FILE:torch_on_cpu_runtime>'
export TORCH_ON_CPU_OPERATORS='$<TARGET_FILE:torch_on_cpu_operators>'
export TORCH_ON_CPU_CUDA_PART='$<TARGET_FILE:torch_on_cpu_cuda_part>'
export TORCH_ON_CPU_WITHOUT_PYTHON='$<TARGET_FILE:torch_on_cpu_without_python>'
export PYTHONPATH='${CMAKE_CURRENT_SOURCE_DIR}'\"\${PYTHONPATH:+:$PYTHONPATH}\":'${PROJECT_SOURCE_DIR}/torch_ext'
export CUDA_ON_CPU_DEVICES=\"\${CUDA_ON_CPU_DEVICES:-8}\" OMP_NUM_THREADS=1
exec \"$@\"
" FILE_PERMISSIONS OWNER_READ OWNER_WRITE OWNER_EXECUTE)
add_custom_target(torch_on_cpu DEPENDS byzccl_python torch_on_cpu_operators torch_on_cpu_cuda_part
  torch_on_cpu_without_python cpp_loop cpp_gpt scenario_player replayed_loop)
