# SPDX-License-Identifier: MIT
file(GLOB sources CONFIGURE_DEPENDS *.cu */*.cu)
byzccl_split_by_dtype(combine/combine_columns.cu parts)
add_library(byzccl_kernels OBJECT ${sources} ${parts})
target_include_directories(byzccl_kernels
  PUBLIC ${PROJECT_SOURCE_DIR}/include PRIVATE ${PROJECT_SOURCE_DIR})
target_link_libraries(byzccl_kernels PUBLIC CUDA::cudart)
target_compile_features(byzccl_kernels PUBLIC cuda_std_20)
target_link_libraries(byzccl_kernels PRIVATE $<BUILD_INTERFACE:byzccl_kernel_flags>)
if(BYZCCL_SPLIT_FILES)  # nvcc then compiles for all architectures at once.
  target_compile_options(byzccl_kernels PRIVATE --threads=0)
endif()
# Kernels that touch every coordinate keep their arrays in registers: ptxas says where it does not,
# and with BYZCCL_WERROR that ends the build. CUDA 12 spills a few bytes, and is exempt.
file(GLOB streaming CONFIGURE_DEPENDS digest.cu sketch.cu distances/pairwise_distances.cu
  combine/combine_*.cu combine/weighted_sum.cu fused/fused_columns.cu fused/fused_mixes.cu
  fused/fused_sum.cu integrity/*.cu result_check.cu update_guard.cu)
if(NOT BYZCCL_QUICK_NVCC AND (CMAKE_CUDA_COMPILER_VERSION VERSION_GREATER_EQUAL 13 OR NOT BYZCCL_WERROR))
  set_source_files_properties(${streaming} ${parts} PROPERTIES
    COMPILE_OPTIONS "-Xptxas=-warn-spills,-warn-lmem-usage")
endif()
set_target_properties(byzccl_kernels PROPERTIES
  CUDA_EXTENSIONS OFF POSITION_INDEPENDENT_CODE ON)

# The code that enqueues them, against the runtime's own headers; with them, it is the installed
# library.
file(GLOB callers CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/csrc/device/cuda/*.cpp
  ${PROJECT_SOURCE_DIR}/csrc/pipeline/cuda/*.cpp)
add_library(byzccl_cuda SHARED ${callers})
add_library(byzccl::cuda ALIAS byzccl_cuda)
byzccl_unity_build(16 byzccl_cuda)
target_include_directories(byzccl_cuda PRIVATE ${PROJECT_SOURCE_DIR})
list(JOIN BYZCCL_CUDA_ARCHITECTURES "," architectures)
target_compile_definitions(byzccl_cuda PRIVATE BYZCCL_CUDA_ARCHITECTURES="${architectures}")
target_link_libraries(byzccl_cuda PUBLIC byzccl::byzccl PRIVATE
  $<BUILD_INTERFACE:byzccl_kernels> $<BUILD_INTERFACE:CUDA::cudart> $<BUILD_INTERFACE:byzccl_flags>
  ${CMAKE_DL_LIBS})
# csrc/device/cuda/load_kernels.cpp lists the kernels as they register with the runtime.
target_link_options(byzccl_cuda PRIVATE LINKER:--wrap=__cudaRegisterFunction)
target_compile_definitions(byzccl_cuda PRIVATE BYZCCL_WRAPS_REGISTRATION)
# No device code calls that of another file, so the host's linker does. $ORIGIN: byzccl lies beside;
# the runtime is the one that the program, or torch, has loaded.
set_target_properties(byzccl_cuda PROPERTIES EXPORT_NAME cuda SOVERSION ${BYZCCL_SOVERSION}
  LINKER_LANGUAGE CXX CUDA_RESOLVE_DEVICE_SYMBOLS OFF BUILD_RPATH $ORIGIN INSTALL_RPATH $ORIGIN)

# NCCL's transport, against NCCL's own header. As with the runtime, a process has one NCCL: torch's,
# where there is torch.
if(NOT BYZCCL_NCCL STREQUAL "OFF")
  list(APPEND CMAKE_MODULE_PATH ${PROJECT_SOURCE_DIR}/cmake)
  set(NCCL_CUDA_MAJOR ${CUDAToolkit_VERSION_MAJOR})
  find_package(NCCL 2.18)
endif()
if(TARGET NCCL::NCCL)
  file(GLOB nccl_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/csrc/transport/nccl/*.cpp)
  file(GLOB c_api_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/csrc/c_api/*.cpp)
  target_sources(byzccl_cuda PRIVATE ${nccl_sources} ${c_api_sources})
  target_link_libraries(byzccl_cuda PRIVATE $<BUILD_INTERFACE:NCCL::NCCL>)
  # Before the toolkit's folder, which may hold another NCCL.
  target_include_directories(byzccl_cuda SYSTEM BEFORE PRIVATE ${NCCL_INCLUDE_DIR})
  target_compile_definitions(byzccl_cuda PUBLIC BYZCCL_WITH_NCCL)
endif()
