# SPDX-License-Identifier: MIT
# Enables CUDA where there is a suitable compiler. The target byzccl_kernel_flags exists only then.
include(CheckLanguage)
include(${CMAKE_CURRENT_LIST_DIR}/CudaArchitectures.cmake)
include(${CMAKE_CURRENT_LIST_DIR}/Nvcc.cmake)

set(BYZCCL_CUDA_ARCHITECTURES "" CACHE STRING
  "GPU architectures; by default TORCH_CUDA_ARCH_LIST, else the GPUs present, else 80;90;100")

# Returns from this file, or fails if CUDA was explicitly requested.
macro(byzccl_without_cuda reason)
  if(BYZCCL_CUDA STREQUAL "ON")
    message(FATAL_ERROR "BYZCCL_CUDA is ON, but ${reason}")
  endif()
  message(STATUS "The CUDA kernels are not built: ${reason}")
  return()
endmacro()

# A wheel's kernels must run on torch's CUDA runtime. Other builds can use them without torch.
if(DEFINED SKBUILD AND NOT BYZCCL_TORCH_CUDA_MAJOR)
  byzccl_without_cuda("torch ${BYZCCL_TORCH_VERSION} was built without CUDA")
endif()
byzccl_find_nvcc("${SKBUILD}" nvcc reason)
if(NOT nvcc)
  unset(CMAKE_CUDA_COMPILER CACHE)  # It may be too old or gone, and the next run must search again.
  byzccl_without_cuda("${reason}")
endif()
if("$ENV{CUDACXX}" STREQUAL "")
  set(ENV{CUDACXX} ${nvcc})
endif()
if(NOT CMAKE_CUDA_HOST_COMPILER AND "$ENV{CUDAHOSTCXX}" STREQUAL "")
  byzccl_find_host_compiler(${nvcc} host)
  set(ENV{CUDAHOSTCXX} ${host})
endif()

# The toolkit from PyPI has its libraries in lib, where its nvcc does not look, and the runtime only
# under its soname, where -lcudart does not find it.
find_program(nvcc_path NAMES ${nvcc} NO_CACHE)
if(nvcc_path)
  cmake_path(SET libraries NORMALIZE ${nvcc_path}/../../lib)
  file(GLOB runtime ${libraries}/libcudart.so.[0-9][0-9])
  if(runtime AND NOT EXISTS ${libraries}/libcudart.so)
    set(links ${PROJECT_BINARY_DIR}/cudart)
    file(MAKE_DIRECTORY ${links})
    file(CREATE_LINK ${runtime} ${links}/libcudart.so SYMBOLIC)
    string(JOIN : folders ${links} ${libraries} $ENV{LIBRARY_PATH})
    set(ENV{LIBRARY_PATH} ${folders})  # for CMake's checks of the compiler
    add_link_options(-L${links} -L${libraries})
  elseif(runtime)
    set(runtime ${libraries}/libcudart.so)
  endif()
  if(runtime)  # CMake would prefer the runtime of another toolkit in a system folder.
    set(CUDA_CUDART ${runtime} CACHE FILEPATH "The CUDA runtime")
    set(CUDA_cudart_LIBRARY ${runtime} CACHE FILEPATH "The CUDA runtime")
  endif()
endif()

# check_language() would remember a failure, and never try another compiler.
if(NOT CMAKE_CUDA_COMPILER)
  unset(CMAKE_CUDA_COMPILER CACHE)
  unset(CMAKE_CUDA_COMPILER)
endif()
check_language(CUDA)
if(NOT CMAKE_CUDA_COMPILER)
  foreach(name CMAKE_CUDA_COMPILER CUDA_CUDART CUDA_cudart_LIBRARY)
    unset(${name} CACHE)
  endforeach()
  byzccl_without_cuda("${nvcc} cannot build a program. It may need an older g++ beside yours: \
install one, or name it in CUDAHOSTCXX. Or name another nvcc in CUDACXX")
endif()

byzccl_cuda_architectures("${BYZCCL_CUDA_ARCHITECTURES}" ${CMAKE_CUDA_COMPILER}
  BYZCCL_CUDA_ARCHITECTURES)  # The result shadows the cache entry.
if(NOT BYZCCL_CUDA_ARCHITECTURES)
  byzccl_without_cuda("byzccl needs compute capability 7.5 or later, and TORCH_CUDA_ARCH_LIST or \
this machine has only older GPUs")
endif()
message(STATUS "CUDA architectures: ${BYZCCL_CUDA_ARCHITECTURES}")
set(CMAKE_CUDA_ARCHITECTURES ${BYZCCL_CUDA_ARCHITECTURES})
set(CMAKE_CUDA_RUNTIME_LIBRARY Shared)  # one CUDA runtime per process
enable_language(CUDA)
# The folders of an older host compiler would hide the C++ compiler's own libstdc++ from the linker.
list(FILTER CMAKE_CUDA_IMPLICIT_LINK_DIRECTORIES EXCLUDE REGEX "/gcc/")
find_package(CUDAToolkit REQUIRED)

# Flags for our own device code, linked privately. fmad off: a product is fused into a sum only where
# the source says fma. relaxed-constexpr: device code calls std::bit_cast and std::numeric_limits.
add_library(byzccl_kernel_flags INTERFACE)
target_compile_options(byzccl_kernel_flags INTERFACE $<$<COMPILE_LANGUAGE:CUDA>:
  --fmad=false --expt-relaxed-constexpr -Xcompiler=-Wall,-Wextra,-ffp-contract=off>)
if(BYZCCL_QUICK_NVCC)
  target_compile_options(byzccl_kernel_flags INTERFACE $<$<COMPILE_LANGUAGE:CUDA>:--Ofast-compile=max>)
endif()
if(BYZCCL_WERROR)
  target_compile_options(byzccl_kernel_flags INTERFACE
    "$<$<COMPILE_LANGUAGE:CUDA>:SHELL:-Werror all-warnings -Xcompiler=-Werror>")
endif()
