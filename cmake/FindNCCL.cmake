# SPDX-License-Identifier: MIT
# Defines the target NCCL::NCCL and NCCL_VERSION. Searches NCCL_ROOT, then the NCCL wheel installed
# with torch (the library that a process with torch has already loaded), then the CUDA toolkit and
# the system's library paths. It takes only an NCCL for the major CUDA version in NCCL_CUDA_MAJOR,
# because one for a newer CUDA needs a newer driver.

# Sets `result` to the reason why `library` does not serve, or else to "".
function(nccl_mismatch library result)
  # file(STRINGS) would take many seconds for a library of this size.
  execute_process(COMMAND ${CMAKE_COMMAND} -E env LC_ALL=C
    grep -a -o -m 1 "NCCL version [0-9.]*+cuda[0-9]*" ${library} OUTPUT_VARIABLE text ERROR_QUIET)
  set(${result} "" PARENT_SCOPE)
  if(NCCL_CUDA_MAJOR AND text MATCHES "cuda([0-9]+)")
    if(NOT CMAKE_MATCH_1 EQUAL NCCL_CUDA_MAJOR)
      set(${result} "${library} is for CUDA ${CMAKE_MATCH_1}, and not for CUDA ${NCCL_CUDA_MAJOR}. "
        PARENT_SCOPE)
    endif()
  endif()
endfunction()

# Sets NCCL_LIBRARY and NCCL_INCLUDE_DIR in the cache to those of one installation, and
# NCCL_MISMATCHES to the libraries that were passed over.
function(nccl_search)
  set(wheel "")
  if(BYZCCL_TORCH_ROOT)
    cmake_path(REPLACE_FILENAME BYZCCL_TORCH_ROOT nvidia/nccl OUTPUT_VARIABLE wheel)
  endif()
  if(Python_EXECUTABLE AND NOT EXISTS "${wheel}")
    execute_process(
      COMMAND ${Python_EXECUTABLE} -c
        "import importlib.util as u; s = u.find_spec('nvidia'); print(next(iter(s.submodule_search_locations)) + '/nccl' if s else '', end='')"
      OUTPUT_VARIABLE wheel ERROR_QUIET)
  endif()
  set(mismatches "")
  foreach(place ${NCCL_ROOT} $ENV{NCCL_ROOT} $ENV{NCCL_HOME} ${wheel} ${CUDAToolkit_TARGET_DIR}
      ${CUDAToolkit_LIBRARY_ROOT} ${CUDAToolkit_BIN_DIR}/.. system)
    set(where HINTS ${place} NO_DEFAULT_PATH)
    if(place STREQUAL "system")
      set(where NO_PACKAGE_ROOT_PATH)
    endif()
    unset(nccl_library)
    # The wheel has no unversioned libnccl.so symlink.
    find_library(nccl_library NAMES libnccl.so.2 nccl ${where}
      PATH_SUFFIXES lib lib64 lib/${CMAKE_LIBRARY_ARCHITECTURE} NO_CACHE)
    if(NOT nccl_library)
      continue()
    endif()
    nccl_mismatch(${nccl_library} mismatch)
    string(APPEND mismatches "${mismatch}")
    if(NOT mismatch)
      set(NCCL_LIBRARY ${nccl_library} CACHE FILEPATH "NCCL's library" FORCE)
      break()
    endif()
  endforeach()
  set(NCCL_MISMATCHES "${mismatches}" PARENT_SCOPE)
endfunction()

if(NCCL_LIBRARY)
  nccl_mismatch(${NCCL_LIBRARY} NCCL_MISMATCHES)
  if(NCCL_MISMATCHES)  # The next run searches again.
    foreach(name NCCL_LIBRARY NCCL_INCLUDE_DIR)
      unset(${name})
      unset(${name} CACHE)
    endforeach()
  endif()
else()
  nccl_search()
endif()
if(NCCL_LIBRARY)
  cmake_path(SET nccl_prefix NORMALIZE ${NCCL_LIBRARY}/../..)
  find_path(NCCL_INCLUDE_DIR nccl.h HINTS ${nccl_prefix}/include ${nccl_prefix}/../include
    ${NCCL_ROOT} $ENV{NCCL_ROOT} PATH_SUFFIXES include NO_PACKAGE_ROOT_PATH)
endif()

if(NCCL_INCLUDE_DIR)
  file(STRINGS ${NCCL_INCLUDE_DIR}/nccl.h lines REGEX "define NCCL_(MAJOR|MINOR|PATCH) ")
  string(REGEX REPLACE "^[^0-9]*([0-9]+)[^0-9]*([0-9]+)[^0-9]*([0-9]+).*$" "\\1.\\2.\\3"
    NCCL_VERSION "${lines}")
endif()

include(FindPackageHandleStandardArgs)
find_package_handle_standard_args(NCCL REQUIRED_VARS NCCL_LIBRARY NCCL_INCLUDE_DIR
  VERSION_VAR NCCL_VERSION REASON_FAILURE_MESSAGE "${NCCL_MISMATCHES}")

if(NCCL_FOUND AND NOT TARGET NCCL::NCCL)
  add_library(NCCL::NCCL SHARED IMPORTED GLOBAL)
  set_target_properties(NCCL::NCCL PROPERTIES IMPORTED_LOCATION ${NCCL_LIBRARY})
  target_include_directories(NCCL::NCCL SYSTEM INTERFACE ${NCCL_INCLUDE_DIR})
endif()
