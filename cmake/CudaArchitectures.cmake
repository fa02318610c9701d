# SPDX-License-Identifier: MIT
# Chooses the GPU architectures to build for. The kernels need sm_75 or later.

# Sets `result` to the compute capabilities of this machine's GPUs, such as 8.6.
function(byzccl_present_gpus result)
  execute_process(COMMAND nvidia-smi --query-gpu=compute_cap --format=csv,noheader
    OUTPUT_VARIABLE output RESULT_VARIABLE status ERROR_QUIET TIMEOUT 60)
  set(found "")
  if(status EQUAL 0)
    string(REGEX MATCHALL "[0-9]+\\.[0-9]" found "${output}")
  endif()
  set(${result} "${found}" PARENT_SCOPE)
endfunction()

# Sets `result` to the compute capabilities in TORCH_CUDA_ARCH_LIST, such as 8.6 or 9.0a.
function(byzccl_torch_arch_list result)
  string(REGEX MATCHALL "[^ ;]+" words "$ENV{TORCH_CUDA_ARCH_LIST}")
  list(TRANSFORM words REPLACE "\\+PTX$" "")  # PTX is always included
  list(TRANSFORM words REPLACE "^(Kepler|Maxwell|Pascal|Volta).*" "7.0")  # all too old
  list(TRANSFORM words REPLACE "^Turing$" "7.5")
  list(TRANSFORM words REPLACE "^Ampere(\\+Tegra)?$" "8.0")
  list(TRANSFORM words REPLACE "^Ada$" "8.9")
  list(TRANSFORM words REPLACE "^Hopper$" "9.0")
  list(TRANSFORM words REPLACE "^Blackwell(\\+Tegra)?$" "10.0")
  foreach(word IN LISTS words)
    if(NOT word MATCHES "^[0-9]+\\.[0-9][af]?$")
      message(FATAL_ERROR "TORCH_CUDA_ARCH_LIST has \"${word}\"; expected values such as 8.0;9.0+PTX")
    endif()
  endforeach()
  set(${result} "${words}" PARENT_SCOPE)
endfunction()

# Sets `result` to an explicit list for CMAKE_CUDA_ARCHITECTURES, which `doctor` later compares with
# the GPUs. It is empty if all GPUs, or all entries of TORCH_CUDA_ARCH_LIST, are too old. `wish` is
#   empty           TORCH_CUDA_ARCH_LIST, else this machine's GPUs, else 80, 90 and 100
#   native          this machine's GPUs, else 90
#   all, all-major  those that `nvcc` supports
#   a list          itself
function(byzccl_cuda_architectures wish nvcc result)
  if(NOT wish MATCHES "^(native|all|all-major)?$")
    foreach(entry IN LISTS wish)
      if(NOT entry MATCHES "^([0-9]+)[af]?(-real|-virtual)?$" OR CMAKE_MATCH_1 LESS 75)
        message(FATAL_ERROR "BYZCCL_CUDA_ARCHITECTURES has \"${entry}\", but byzccl needs "
          "architectures of 75 (Turing) or later, such as 80;90")
      endif()
    endforeach()
    set(${result} "${wish}" PARENT_SCOPE)
    return()
  endif()

  execute_process(COMMAND ${nvcc} --list-gpu-arch OUTPUT_VARIABLE output COMMAND_ERROR_IS_FATAL ANY)
  string(REGEX MATCHALL "[0-9]+" supported "${output}")
  list(SORT supported COMPARE NATURAL)
  set(wanted "")
  if(wish MATCHES "^all")
    set(wanted ${supported})
    if(wish STREQUAL "all-major")
      list(FILTER wanted INCLUDE REGEX "0$|^75$")
    endif()
  elseif(wish STREQUAL "")
    byzccl_torch_arch_list(wanted)
  endif()
  if(NOT wanted)
    byzccl_present_gpus(wanted)
  endif()
  if(NOT wanted AND wish STREQUAL "native")
    set(wanted 90)
  elseif(NOT wanted)
    set(wanted 80 90 100)
  endif()

  # For a GPU that nvcc does not know, the driver compiles the PTX of the nearest older one.
  list(TRANSFORM wanted REPLACE "[.af]" "")
  set(chosen "")
  foreach(architecture IN LISTS wanted)
    set(nearest "")
    foreach(candidate IN LISTS supported)
      if(candidate GREATER_EQUAL 75 AND candidate LESS_EQUAL architecture)
        set(nearest ${candidate})
      endif()
    endforeach()
    list(APPEND chosen ${nearest})
  endforeach()
  list(REMOVE_DUPLICATES chosen)
  list(SORT chosen COMPARE NATURAL)
  set(${result} "${chosen}" PARENT_SCOPE)
endfunction()
