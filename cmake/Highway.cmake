# SPDX-License-Identifier: MIT
# Sets HWY_INCLUDE_DIR and HWY_LIBRARY. Without Highway, the latter is empty, and the CPU kernels
# use no SIMD. They are then much slower, so the user must allow that.
set(BYZCCL_HIGHWAY ON CACHE STRING "Use Highway for SIMD in the CPU kernels: ON (required), AUTO or OFF")

if(BYZCCL_HIGHWAY)
  find_library(HWY_LIBRARY NAMES hwy)
  find_path(HWY_INCLUDE_DIR hwy/highway.h)
  if(HWY_LIBRARY AND HWY_INCLUDE_DIR)
    file(STRINGS ${HWY_INCLUDE_DIR}/hwy/highway.h too_old REGEX "define HWY_MAJOR 0")
    if(NOT too_old)
      return()
    endif()
  endif()
  if(NOT BYZCCL_HIGHWAY MATCHES "^(AUTO|auto)$")
    message(FATAL_ERROR "Google's SIMD library Highway, 1.0 or later, was not found. Install the "
      "package libhwy-dev (Debian, Ubuntu 24.04) or libhwy (conda-forge), or add its folder to "
      "CMAKE_PREFIX_PATH. It is not a Python package. If you train on GPUs, you can instead set "
      "BYZCCL_HIGHWAY=OFF, which slows down only the CPU kernels.")
  endif()
endif()

message(STATUS "Building without Highway: the CPU kernels use no SIMD")
set(HWY_LIBRARY "")
set(HWY_INCLUDE_DIR ${PROJECT_BINARY_DIR}/without_highway)
foreach(header aligned_allocator cache_control foreach_target highway targets)
  file(CONFIGURE OUTPUT ${HWY_INCLUDE_DIR}/hwy/${header}.h
    CONTENT "#include \"csrc/device/cpu/without_highway.hpp\"\n")
endforeach()
