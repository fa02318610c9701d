# SPDX-License-Identifier: MIT
find_package(Threads REQUIRED)
find_package(ZLIB REQUIRED)  # for the rotated parts of a run log; Debian has it as zlib1g-dev
# For SHA-256. The archive where there is one: then a wheel needs no libcrypto.so, of which Python
# loads its own. Not by FindOpenSSL, which would ask for all that its other parts need.
find_library(CRYPTO_LIBRARY NAMES libcrypto.a crypto)
find_path(CRYPTO_INCLUDE_DIR openssl/sha.h)
if(NOT CRYPTO_LIBRARY OR NOT CRYPTO_INCLUDE_DIR)
  message(FATAL_ERROR "OpenSSL's libcrypto was not found; Debian has it as libssl-dev")
endif()

file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.cpp)
# The CUDA files belong to byzccl_cuda, and to the CUDA emulator.
list(FILTER sources EXCLUDE REGEX "/csrc/(c_api|device/cuda|pipeline/cuda|transport/nccl)/")
# The monitor has batches of its own, so that only those parse the JSON library.
file(GLOB health_sources CONFIGURE_DEPENDS health/*.cpp health/*/*.cpp)
list(REMOVE_ITEM sources ${health_sources})
add_library(byzccl_health OBJECT ${health_sources})
target_include_directories(byzccl_health PRIVATE ${PROJECT_SOURCE_DIR} ${PROJECT_SOURCE_DIR}/include)
target_compile_options(byzccl_health PRIVATE $<$<CONFIG:Release>:-O1>)  # It computes little.
target_link_libraries(byzccl_health PRIVATE byzccl_flags nlohmann_json::nlohmann_json ZLIB::ZLIB)
add_library(byzccl SHARED ${sources} $<TARGET_OBJECTS:byzccl_health>)
add_library(byzccl::byzccl ALIAS byzccl)
target_include_directories(byzccl
  PUBLIC $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}/include> $<INSTALL_INTERFACE:include>
  PRIVATE ${PROJECT_SOURCE_DIR})
target_include_directories(byzccl SYSTEM PRIVATE ${HWY_INCLUDE_DIR} ${CRYPTO_INCLUDE_DIR})
target_link_libraries(byzccl
  PRIVATE $<BUILD_INTERFACE:byzccl_flags> ${HWY_LIBRARY} ${CRYPTO_LIBRARY} $<BUILD_INTERFACE:ZLIB::ZLIB>
    Threads::Threads ${CMAKE_DL_LIBS})
# Our copy stays hidden: it neither replaces another OpenSSL in the process nor is replaced by one.
target_link_options(byzccl PRIVATE LINKER:--exclude-libs,libcrypto.a)
target_compile_features(byzccl PUBLIC cxx_std_20)
# $ORIGIN: a wheel brings Highway's library, and puts it beside this one.
set_target_properties(byzccl PROPERTIES SOVERSION ${BYZCCL_SOVERSION}
  BUILD_RPATH $ORIGIN INSTALL_RPATH $ORIGIN)

# The waits of std::jthread are in one object of GCC's archive. It holds the table of all waiters, so
# only this library has it. base/libstdcxx_nonshared.cpp explains the purpose.
execute_process(COMMAND ${CMAKE_CXX_COMPILER} -print-file-name=libstdc++.a
  OUTPUT_VARIABLE libstdcxx OUTPUT_STRIP_TRAILING_WHITESPACE)
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND EXISTS ${libstdcxx})
  add_custom_command(OUTPUT atomic.o COMMAND ${CMAKE_AR} x ${libstdcxx} atomic.o DEPENDS ${libstdcxx})
  target_sources(byzccl PRIVATE ${CMAKE_CURRENT_BINARY_DIR}/atomic.o)
else()
  message(STATUS "Without GCC's libstdc++.a, byzccl needs this compiler's libstdc++ at run time")
endif()
set_source_files_properties(base/libstdcxx_nonshared.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)

# Highway includes these files once for each instruction set, so they are compiled separately.
byzccl_unity_build(16 byzccl byzccl_health)
# Optimizing the code that fills the table would take longer than it ever runs.
set_source_files_properties(health/message_table.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON COMPILE_OPTIONS -O0)
# This one parses each number of a run log.
set_source_files_properties(health/history/entries.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON
  COMPILE_OPTIONS $<$<CONFIG:Release>:-O2>)
set_target_properties(byzccl_health PROPERTIES UNITY_BUILD_MODE GROUP)
foreach(source ${health_sources})
  cmake_path(GET source PARENT_PATH folder)
  cmake_path(GET folder FILENAME folder)
  set_source_files_properties(${source} PROPERTIES UNITY_GROUP ${folder})
endforeach()
set(vector_code device/cpu/combine_columns.cpp device/cpu/convert.cpp device/cpu/pairwise_distances.cpp
  device/cpu/sketch.cpp device/cpu/weighted_sum.cpp integrity/digest.cpp integrity/projector.cpp)
byzccl_split_by_dtype(device/cpu/combine_columns.cpp parts)
target_sources(byzccl PRIVATE ${parts})
list(APPEND vector_code ${parts})
set_source_files_properties(${vector_code} PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)

# Each instruction set takes gcc up to half a minute a file, so builds for tests have only one.
if(BYZCCL_ONLY_AVX2 AND NOT CMAKE_CROSSCOMPILING)
  file(STRINGS /proc/cpuinfo has_avx2 REGEX "^flags.* aes .* avx2 " LIMIT_COUNT 1)
endif()
if(has_avx2)
  # Highway counts AES as a part of AVX2, and gcc's Haswell does not include it.
  set_source_files_properties(${vector_code} PROPERTIES COMPILE_OPTIONS "-march=haswell;-maes")
  set_property(SOURCE ${vector_code} APPEND PROPERTY COMPILE_DEFINITIONS HWY_COMPILE_ONLY_STATIC)
else()
  set(BYZCCL_ONLY_AVX2 OFF PARENT_SCOPE)
endif()
