# SPDX-License-Identifier: MIT
# The LibTorch extension libbyzccl_torch, which has no Python symbols. BYZCCL_PYTHON adds the module _C,
# and places both next to the Python files, so that PYTHONPATH=torch_ext imports the package in place.

set(lack "")
if(BYZCCL_PYTHON AND NOT Python_FOUND)
  set(lack "BYZCCL_PYTHON needs Python 3.10 or later with its headers (python3-dev)")
elseif(NOT BYZCCL_TORCH_ROOT)
  set(lack "no torch was found. Add a LibTorch to CMAKE_PREFIX_PATH, or set Python_EXECUTABLE")
elseif(NOT BYZCCL_TORCH_VERSION)
  set(lack "${BYZCCL_TORCH_ROOT} does not have torch's headers in include/")
elseif(BYZCCL_TORCH_VERSION VERSION_LESS 2.11)
  set(lack "it needs torch 2.11 or later, but ${BYZCCL_TORCH_ROOT} has torch ${BYZCCL_TORCH_VERSION}")
endif()
if(lack AND BYZCCL_TORCH STREQUAL "ON")
  message(FATAL_ERROR "The LibTorch extension cannot be built: ${lack}")
elseif(lack)
  message(STATUS "The LibTorch extension is not built: ${lack}")
  return()
endif()
message(STATUS "LibTorch extension for torch ${BYZCCL_TORCH_VERSION} in ${BYZCCL_TORCH_ROOT}")

# A sanitized build, or that of a wheel, must not replace the one that the package uses in place.
set(package_dir ${CMAKE_CURRENT_BINARY_DIR}/byzccl)
if(BYZCCL_PYTHON AND NOT BYZCCL_SANITIZE AND NOT DEFINED SKBUILD)
  set(package_dir ${CMAKE_CURRENT_SOURCE_DIR}/byzccl)
endif()

# No Python symbols: C++ programs link it too.
file(GLOB sources CONFIGURE_DEPENDS csrc/*/*.cpp)
list(FILTER sources EXCLUDE REGEX "/csrc/((bindings|loop|replicas|verify)/[^/]+|tensor/on_cuda)\\.cpp$")
add_library(byzccl_torch SHARED ${sources})
add_library(byzccl::torch ALIAS byzccl_torch)
target_include_directories(byzccl_torch
  PUBLIC $<BUILD_INTERFACE:${CMAKE_CURRENT_SOURCE_DIR}/csrc> $<INSTALL_INTERFACE:include>
  PRIVATE ${PROJECT_SOURCE_DIR})
target_include_directories(byzccl_torch SYSTEM PRIVATE ${CMAKE_CURRENT_SOURCE_DIR}/csrc/transport/gloo_stub)
target_link_libraries(byzccl_torch PUBLIC byzccl::byzccl wheel::torch_cpu
  PRIVATE byzccl_flags ${CMAKE_DL_LIBS})

# Torch does the work of these folders, so they are optimized less.
foreach(folder loop replicas verify)
  file(GLOB folder_sources CONFIGURE_DEPENDS csrc/${folder}/*.cpp)
  add_library(byzccl_${folder} OBJECT ${folder_sources})
  target_compile_options(byzccl_${folder} PRIVATE $<$<CONFIG:Release>:-O1>)
  target_include_directories(byzccl_${folder} PRIVATE ${PROJECT_SOURCE_DIR} csrc)
  target_link_libraries(byzccl_${folder} PRIVATE byzccl::byzccl wheel::torch_cpu byzccl_flags nlohmann_json::nlohmann_json)
  byzccl_unity_build(64 byzccl_${folder})
  target_sources(byzccl_torch PRIVATE $<TARGET_OBJECTS:byzccl_${folder}>)
endforeach()
# The layout of at::RecordFunction depends on NDEBUG, with which torch is built.
target_compile_definitions(byzccl_verify PRIVATE NDEBUG)

# CUDA tensors, where the kernels are built and torch has the same CUDA: its runtime serves both.
if(TARGET byzccl_cuda)
  find_package(CUDAToolkit REQUIRED)
  set(BYZCCL_TORCH_WITH_CUDA ON)
  if(NOT BYZCCL_TORCH_CUDA_MAJOR STREQUAL CUDAToolkit_VERSION_MAJOR)
    set(BYZCCL_TORCH_WITH_CUDA OFF)
    set(built "none")
    if(BYZCCL_TORCH_CUDA_MAJOR)
      set(built "CUDA ${BYZCCL_TORCH_CUDA_MAJOR}")
    endif()
    set(level STATUS)
    if(BYZCCL_CUDA STREQUAL "ON" AND BYZCCL_TORCH STREQUAL "ON")
      set(level FATAL_ERROR)
    endif()
    message(${level} "The LibTorch extension takes no CUDA tensors: the kernels are built for CUDA "
      "${CUDAToolkit_VERSION_MAJOR}, and torch has ${built}")
  endif()
endif()
# A module, such as Python's, names nothing of CUDA: beside another torch there may be none.
set(in_module $<STREQUAL:$<TARGET_PROPERTY:TYPE>,MODULE_LIBRARY>)
# Also without our kernels, so that a job can tell that it leaves GPUs unused. A sanitizer would
# report on CUDA's libraries.
if(NOT BYZCCL_SANITIZE)
  target_link_libraries(byzccl_torch INTERFACE $<$<NOT:${in_module}>:wheel::cuda_operators>)
endif()
set(libraries byzccl_torch)
if(BYZCCL_TORCH_WITH_CUDA)
  # A library of its own, which byzccl_torch loads when a CUDA tensor comes: without CUDA's libraries
  # everything else works.
  add_library(byzccl_torch_cuda MODULE csrc/tensor/on_cuda.cpp)
  target_include_directories(byzccl_torch_cuda PRIVATE ${PROJECT_SOURCE_DIR})
  list(TRANSFORM CUDAToolkit_INCLUDE_DIRS PREPEND -isystem OUTPUT_VARIABLE cuda_headers)
  target_compile_options(byzccl_torch_cuda PRIVATE ${cuda_headers})
  target_link_libraries(byzccl_torch_cuda PRIVATE byzccl_torch byzccl_cuda wheel::c10_cuda
    byzccl_flags)
  set_source_files_properties(csrc/tensor/has_cuda_part.cpp PROPERTIES
    COMPILE_DEFINITIONS BYZCCL_WITH_CUDA_PART)
  # A program names c10_cuda itself, used or not: what it finds torch by does not count for what its
  # libraries ask for. In one word, as CMake would part a flag from its library.
  set(c10_cuda -Wl,--push-state,--no-as-needed,$<TARGET_FILE:wheel::c10_cuda>,--pop-state)
  target_link_libraries(byzccl_torch INTERFACE $<$<NOT:${in_module}>:${c10_cuda}>)
  list(APPEND libraries byzccl_torch_cuda)
endif()
set(BYZCCL_TORCH_WITH_CUDA ${BYZCCL_TORCH_WITH_CUDA} PARENT_SCOPE)

byzccl_unity_build(64 byzccl_torch)
set_source_files_properties(csrc/tensor/has_cuda_part.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)

if(BYZCCL_PYTHON)
  file(GLOB bindings CONFIGURE_DEPENDS csrc/bindings/*.cpp)
  Python_add_library(byzccl_python MODULE ${bindings})
  target_include_directories(byzccl_python PRIVATE ${PROJECT_SOURCE_DIR})
  set_target_properties(byzccl_python PROPERTIES OUTPUT_NAME _C PREFIX "" SUFFIX .so)
  byzccl_unity_build(64 byzccl_python)
  file(GLOB health_bindings CONFIGURE_DEPENDS csrc/bindings/health_*.cpp)
  set_source_files_properties(${health_bindings} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  # The bindings only convert arguments, and pybind11's templates are slow to optimize.
  target_compile_options(byzccl_python PRIVATE $<$<CONFIG:Release>:-O1>)
  target_link_libraries(byzccl_python PRIVATE byzccl_torch wheel::torch_python byzccl_flags nlohmann_json::nlohmann_json)
  if(BYZCCL_TORCH_WITH_CUDA)
    add_dependencies(byzccl_python byzccl_torch_cuda)  # whoever builds the module has both
  endif()
  list(APPEND libraries byzccl_python)
endif()

# The core lies beside them, in place (the copies below) and installed; a wheel lies
# beside torch.
set_target_properties(byzccl_torch PROPERTIES EXPORT_NAME torch)
set_target_properties(${libraries} PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${package_dir}
  BUILD_RPATH $ORIGIN INSTALL_RPATH "$ORIGIN;$ORIGIN/../torch/lib")

# Removed first: a process that runs on the old file keeps it.
set(beside byzccl)
if(BYZCCL_TORCH_WITH_CUDA)
  list(APPEND beside byzccl_cuda)
endif()
foreach(library ${beside})
  set(copy ${package_dir}/$<TARGET_SONAME_FILE_NAME:${library}>)
  add_dependencies(byzccl_torch ${library})
  add_custom_command(TARGET byzccl_torch POST_BUILD
    COMMAND ${CMAKE_COMMAND} -E rm -f ${copy}
    COMMAND ${CMAKE_COMMAND} -E copy $<TARGET_FILE:${library}> ${copy} VERBATIM)
endforeach()
