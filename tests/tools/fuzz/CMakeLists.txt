# SPDX-License-Identifier: MIT
# The readers of bytes and text from others, under libFuzzer: `make fuzz`. A project of its own: it
# takes clang, and only a small part of the library.
cmake_minimum_required(VERSION 4.4)
project(byzccl_fuzz LANGUAGES CXX)
set(CMAKE_CXX_STANDARD 23)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)

get_filename_component(root ${CMAKE_CURRENT_SOURCE_DIR}/../../.. ABSOLUTE)
file(GLOB sources CONFIGURE_DEPENDS ${root}/csrc/base/*.cpp ${root}/csrc/rule/*.cpp
  ${root}/csrc/attack/text.cpp ${root}/csrc/attack/table.cpp
  ${root}/csrc/faults/accusations.cpp ${root}/csrc/faults/fault_report.cpp
  ${root}/csrc/faults/circles.cpp ${root}/csrc/faults/missed_ranks.cpp
  ${root}/csrc/faults/store_text.cpp ${root}/csrc/faults/verdict.cpp
  ${root}/csrc/collective/agreement/differences.cpp ${root}/csrc/collective/agreement/header.cpp
  ${root}/csrc/recovery/members.cpp ${root}/csrc/recovery/progress.cpp
  ${root}/torch_ext/csrc/transport/wire.cpp)
add_library(readers STATIC ${sources})
target_include_directories(readers PUBLIC ${root} ${root}/include)
set(sanitizers -fsanitize=address,undefined -fno-sanitize-recover=all)
target_compile_options(readers PUBLIC -O1 -g1 ${sanitizers} -fsanitize=fuzzer-no-link)
target_link_options(readers PUBLIC ${sanitizers} -fsanitize=fuzzer)

foreach(target headers words rules attacks)
  add_executable(fuzz_${target} ${target}.cpp)
  target_link_libraries(fuzz_${target} PRIVATE readers)
endforeach()
