# SPDX-License-Identifier: MIT
# The CUDA emulator, and the kernels compiled against it by the host compiler.
find_package(Threads REQUIRED)
file(GLOB emulator_sources CONFIGURE_DEPENDS *.cpp)
list(FILTER emulator_sources EXCLUDE REGEX "/fiber\\.cpp$")  # in a library of its own
# NCCL among threads is a library of its own, because torch_on_cpu has one among processes.
set(nccl_sources ${emulator_sources})
list(FILTER nccl_sources INCLUDE REGEX "/nccl[a-z_]*\\.cpp$")
list(REMOVE_ITEM emulator_sources ${nccl_sources})
add_library(cuda_on_cpu STATIC ${emulator_sources})
add_library(nccl_on_cpu STATIC ${nccl_sources})
byzccl_unity_build(32 cuda_on_cpu nccl_on_cpu)
# Its private types clash with those of other files.
set_source_files_properties(runtime_memory.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
target_include_directories(cuda_on_cpu PUBLIC include ${PROJECT_SOURCE_DIR}/tests/emulators)
target_include_directories(nccl_on_cpu PRIVATE ${PROJECT_SOURCE_DIR}/include)
target_link_libraries(nccl_on_cpu PUBLIC cuda_on_cpu PRIVATE byzccl_flags)
target_link_libraries(cuda_on_cpu PUBLIC Threads::Threads fibers PRIVATE byzccl_flags)
# TSan does not know fences: what os_threads.cpp makes of that is meant.
target_compile_options(cuda_on_cpu PRIVATE $<$<CXX_COMPILER_ID:GNU>:-Wno-tsan>)
# Emulated kernels spend most of their time switching between lanes.
foreach(target fibers cuda_on_cpu)
  target_compile_options(${target} PRIVATE $<$<CONFIG:Release>:-O2>)
endforeach()
# Kernels say to nvcc what is unrolled.
target_compile_options(cuda_on_cpu PUBLIC -Wno-unknown-pragmas)

# The files that a GPU build links: as objects, so that nothing of it is taken from libbyzccl
# instead.
file(GLOB gpu_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/kernels/*.cu
  ${PROJECT_SOURCE_DIR}/kernels/*/*.cu
  ${PROJECT_SOURCE_DIR}/csrc/device/cuda/*.cpp ${PROJECT_SOURCE_DIR}/csrc/pipeline/cuda/*.cpp
  ${PROJECT_SOURCE_DIR}/csrc/transport/nccl/*.cpp library/*.cpp)
set_source_files_properties(${gpu_sources} PROPERTIES LANGUAGE CXX)
add_library(gpu_on_cpu OBJECT ${gpu_sources})
byzccl_unity_build(32 gpu_on_cpu)
list(FILTER gpu_sources INCLUDE REGEX "\\.cu$")  # nvcc compiles each of them separately, too
set_source_files_properties(${gpu_sources} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
# Most kernels compile faster than the standard headers that they include.
target_precompile_headers(gpu_on_cpu PRIVATE <algorithm> <atomic> <chrono> <cmath> <functional> <map>
  <memory> <mutex> <optional> <set> <span> <sstream> <string> <thread> <vector>)
target_include_directories(gpu_on_cpu PUBLIC ${PROJECT_SOURCE_DIR})
target_link_libraries(gpu_on_cpu PUBLIC nccl_on_cpu byzccl::byzccl PRIVATE byzccl_flags)
# The sources say what is unrolled: above -O1 the compiler only takes longer.
target_compile_options(gpu_on_cpu PRIVATE -O1)
target_compile_definitions(gpu_on_cpu PRIVATE
  BYZCCL_CUDA_ARCHITECTURES="cuda_on_cpu" BYZCCL_WITH_NCCL)

# torch_on_cpu links these into shared libraries. The options keep them as fast as in a program.
foreach(target fibers cuda_on_cpu gpu_on_cpu)
  set_target_properties(${target} PROPERTIES POSITION_INDEPENDENT_CODE ON)
  target_compile_options(${target} PRIVATE -fno-semantic-interposition -ftls-model=initial-exec)
endforeach()

# The C API, for the programs that call it.
file(GLOB c_api_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/csrc/c_api/*.cpp)
add_library(c_api_on_cpu OBJECT ${c_api_sources})
byzccl_unity_build(16 c_api_on_cpu)
target_link_libraries(c_api_on_cpu PRIVATE gpu_on_cpu byzccl_flags)
