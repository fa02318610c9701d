# SPDX-License-Identifier: MIT
# byzccl_find_torch_wheel() finds torch in the layout of its wheel or the LibTorch archive. It
# defines the targets wheel::c10, wheel::torch_cpu, wheel::torch_python, wheel::cuda_operators and,
# with CUDA, wheel::c10_cuda. find_package(Torch) is avoided because it requires nvcc and changes
# global flags. This file is also part of the installed package.

# Sets `result` to the version ("2.11") of the torch in the folder `root`, or to "" if it has none.
function(byzccl_torch_version root result)
  set(${result} "" PARENT_SCOPE)
  # Older versions have the numbers only in the second header.
  foreach(header torch/headeronly/version.h torch/csrc/api/include/torch/version.h)
    if(root AND EXISTS ${root}/include/${header})
      file(STRINGS ${root}/include/${header} lines REGEX "define TORCH_VERSION_(MAJOR|MINOR) ")
      string(REGEX REPLACE "^[^0-9]*([0-9]+)[^0-9]*([0-9]+).*$" "\\1.\\2" version "${lines}")
      set(${result} "${version}" PARENT_SCOPE)
      return()
    endif()
  endforeach()
endfunction()

# Sets `result` to the folder of the torch that find_package(Torch) has imported, or to "".
function(byzccl_imported_torch result)
  set(root "")
  if(TARGET torch_cpu)
    get_target_property(library torch_cpu LOCATION)
    cmake_path(GET library PARENT_PATH folder)
    cmake_path(GET folder PARENT_PATH root)
  endif()
  set(${result} "${root}" PARENT_SCOPE)
endfunction()

# Two copies of torch in one program would each have their own operators and allocators.
function(byzccl_refuse_second_torch)
  byzccl_imported_torch(theirs)
  if(theirs)
    get_target_property(our_library wheel::torch_cpu IMPORTED_LOCATION)
    file(REAL_PATH ${our_library} our_file)
    file(REAL_PATH ${theirs}/lib/libtorch_cpu.so their_file)
    if(NOT our_file STREQUAL their_file)
      message(FATAL_ERROR "byzccl links ${our_library}, but find_package(Torch) has found the torch in "
        "${theirs}. A program must have only one, so set BYZCCL_TORCH_ROOT to that folder.")
    endif()
  endif()
endfunction()

# Sets `result` to the folder of the LibTorch that find_package(Torch) has found or would find, or to
# "". If `wanted` is a version, a LibTorch of another one in a search path is passed over.
function(byzccl_users_libtorch wanted result)
  byzccl_imported_torch(root)
  if(NOT root AND Torch_DIR)
    get_filename_component(root ${Torch_DIR}/../../.. ABSOLUTE)
  endif()
  cmake_path(CONVERT "$ENV{Torch_ROOT}:$ENV{Torch_DIR}:$ENV{CMAKE_PREFIX_PATH}" TO_CMAKE_PATH_LIST more)
  foreach(prefix ${Torch_ROOT} ${CMAKE_PREFIX_PATH} ${more})
    # torch.utils.cmake_prefix_path is share/cmake, and Torch_DIR is share/cmake/Torch.
    foreach(up "" /../.. /../../..)
      get_filename_component(folder ${prefix}${up} ABSOLUTE)
      byzccl_torch_version(${folder} version)
      if(NOT root AND version AND (NOT wanted OR version STREQUAL wanted) AND
         (NOT up OR EXISTS ${prefix}/Torch/TorchConfig.cmake OR EXISTS ${prefix}/TorchConfig.cmake))
        set(root ${folder})
      endif()
    endforeach()
  endforeach()
  set(${result} "${root}" PARENT_SCOPE)
endfunction()

# Sets BYZCCL_TORCH_ROOT (the folder with include/ and lib/), BYZCCL_TORCH_VERSION ("2.11"; empty: that
# folder has no torch) and BYZCCL_TORCH_CUDA_MAJOR ("13"; empty: torch has no CUDA) in the caller's
# scope. The folder is the one that the caller has set, else the user's LibTorch, else the torch of
# Python_EXECUTABLE or of the first Python that is found. FOR_PYTHON leaves the LibTorch out, and
# VERSION names the version that is needed.
function(byzccl_find_torch_wheel)
  cmake_parse_arguments(PARSE_ARGV 0 arg FOR_PYTHON VERSION "")
  set(root "${BYZCCL_TORCH_ROOT}")
  if(NOT root AND NOT arg_FOR_PYTHON)
    byzccl_users_libtorch("${arg_VERSION}" root)
  endif()
  if(NOT root AND NOT Python_EXECUTABLE)
    find_package(Python 3.10 QUIET COMPONENTS Interpreter)
  endif()
  if(NOT root AND Python_EXECUTABLE)
    execute_process(
      COMMAND ${Python_EXECUTABLE} -c
        "import importlib.util as u, os; s = u.find_spec('torch'); print(os.path.dirname(s.origin) if s else '', end='')"
      OUTPUT_VARIABLE root)
  endif()
  byzccl_torch_version("${root}" version)
  # Read the CUDA version from the runtime soname that c10_cuda needs, to avoid running Python.
  set(cuda_major "")
  if(root AND EXISTS ${root}/lib/libc10_cuda.so)
    file(STRINGS ${root}/lib/libc10_cuda.so sonames REGEX "libcudart\\.so\\.[0-9]+")
    if("${sonames}" MATCHES "libcudart\\.so\\.([0-9]+)")
      set(cuda_major ${CMAKE_MATCH_1})
    endif()
  endif()
  set(BYZCCL_TORCH_CUDA_MAJOR "${cuda_major}" PARENT_SCOPE)
  set(BYZCCL_TORCH_ROOT "${root}" PARENT_SCOPE)
  set(BYZCCL_TORCH_VERSION "${version}" PARENT_SCOPE)
  if(NOT version OR TARGET wheel::c10)
    return()
  endif()

  set(libraries c10 torch_cpu torch_python)
  if(cuda_major)
    list(APPEND libraries c10_cuda)
  endif()
  foreach(name ${libraries})
    add_library(wheel::${name} SHARED IMPORTED GLOBAL)
    set_target_properties(wheel::${name} PROPERTIES IMPORTED_LOCATION ${root}/lib/lib${name}.so)
    target_include_directories(wheel::${name} SYSTEM INTERFACE ${root}/include
      ${root}/include/torch/csrc/api/include)
  endforeach()
  # Without this library torch sees no GPU. A program uses none of its symbols, so the linker must be
  # told to keep it, in one word, as CMake would part a flag from its library.
  add_library(wheel::cuda_operators INTERFACE IMPORTED GLOBAL)
  if(EXISTS ${root}/lib/libtorch_cuda.so)
    target_link_libraries(wheel::cuda_operators INTERFACE
      -Wl,--push-state,--no-as-needed,${root}/lib/libtorch_cuda.so,--pop-state)
  endif()
  target_link_libraries(wheel::torch_cpu INTERFACE wheel::c10)
  target_link_libraries(wheel::torch_python INTERFACE wheel::torch_cpu)
  # The options that the wheel was built with: these change what its headers declare.
  target_compile_definitions(wheel::torch_cpu INTERFACE
    USE_DISTRIBUTED USE_C10D_GLOO USE_RPC USE_TENSORPIPE)
  # The project may still call find_package(Torch).
  cmake_language(DEFER CALL byzccl_refuse_second_torch)
  cmake_language(DEFER DIRECTORY ${CMAKE_SOURCE_DIR} CALL byzccl_refuse_second_torch)
endfunction()
