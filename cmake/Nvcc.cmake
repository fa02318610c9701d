# SPDX-License-Identifier: MIT
# The one search for nvcc, which pip, make and CMake all use. It caches nothing.

set(BYZCCL_OLDEST_NVCC 12.8)

# Sets `result` to the first nvcc that is new enough and has the major CUDA version of torch. Unless
# `must_match` is true, one of another major version serves if there is none. Without a result,
# `reason` says what was seen. A compiler that the user has named is the only candidate.
function(byzccl_find_nvcc must_match result reason)
  set(major ${BYZCCL_TORCH_CUDA_MAJOR})
  if(CMAKE_CUDA_COMPILER)
    list(GET CMAKE_CUDA_COMPILER 0 candidates)
  elseif(NOT "$ENV{CUDACXX}" STREQUAL "")
    separate_arguments(words UNIX_COMMAND "$ENV{CUDACXX}")  # Flags may follow the program.
    list(GET words 0 candidates)
  else()
    set(toolkits ${CUDAToolkit_ROOT} $ENV{CUDAToolkit_ROOT})
    if(major)  # pip installs its toolkit beside torch.
      cmake_path(REPLACE_FILENAME BYZCCL_TORCH_ROOT nvidia/cu${major} OUTPUT_VARIABLE beside)
      list(APPEND toolkits ${beside})
    endif()
    list(APPEND toolkits $ENV{CUDA_HOME} $ENV{CUDA_PATH})
    list(TRANSFORM toolkits APPEND /bin OUTPUT_VARIABLE folders)
    cmake_path(CONVERT "$ENV{PATH}" TO_CMAKE_PATH_LIST path)
    list(APPEND folders ${path} /usr/local/cuda/bin)
    list(REMOVE_DUPLICATES folders)
    list(TRANSFORM folders APPEND /nvcc OUTPUT_VARIABLE candidates)
  endif()

  set(of_other_major "")
  set(seen "")
  foreach(candidate IN LISTS candidates)
    execute_process(COMMAND ${candidate} --version OUTPUT_VARIABLE output ERROR_QUIET)
    if(NOT output MATCHES "release (([0-9]+)\\.[0-9]+)")
      continue()
    endif()
    string(APPEND seen " ${candidate} is CUDA ${CMAKE_MATCH_1}.")
    if(CMAKE_MATCH_1 VERSION_LESS BYZCCL_OLDEST_NVCC)
      continue()
    elseif(NOT major OR CMAKE_MATCH_2 EQUAL major)
      set(${result} ${candidate} PARENT_SCOPE)
      return()
    elseif(NOT must_match AND NOT of_other_major)
      set(of_other_major ${candidate})
    endif()
  endforeach()

  set(wanted "nvcc ${BYZCCL_OLDEST_NVCC} or later")
  if(must_match)
    string(APPEND wanted " for torch's CUDA ${major}")
  endif()
  if(NOT seen AND (CMAKE_CUDA_COMPILER OR words))
    set(seen " ${candidates} is no working nvcc.")
  endif()
  set(${result} "${of_other_major}" PARENT_SCOPE)
  set(${reason} "no ${wanted} was found.${seen} Name one in CUDACXX, or its toolkit in CUDA_HOME. \
From CUDA 13 on, pip installs one: pip install torch 'cuda-toolkit[nvcc,cccl,crt,nvvm]'" PARENT_SCOPE)
endfunction()

# nvcc refuses a GCC that is newer than itself, as 13.0 does GCC 16. If it refuses the default one,
# this sets `result` to the newest g++ that it accepts. Only the launches of kernels use that one.
function(byzccl_find_host_compiler nvcc result)
  set(${result} "" PARENT_SCOPE)
  foreach(name IN ITEMS "" g++-15 g++-14 g++-13 g++-12 g++-11)
    list(TRANSFORM name PREPEND -ccbin= OUTPUT_VARIABLE flag)
    execute_process(COMMAND ${nvcc} ${flag} -E -x cu /dev/null RESULT_VARIABLE status OUTPUT_QUIET ERROR_QUIET)
    if(status EQUAL 0)
      set(${result} "${name}" PARENT_SCOPE)
      return()
    endif()
  endforeach()
endfunction()
