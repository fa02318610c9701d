# SPDX-License-Identifier: MIT
# Examples are programs that run: ctest runs each with a timeout. The pages quote them.
function(add_example name source)
  cmake_parse_arguments(PARSE_ARGV 2 arg "" "" "LIBRARIES;ARGUMENTS;PROPERTIES")
  add_executable(${name} ${source})
  target_link_libraries(${name} PRIVATE ${arg_LIBRARIES} byzccl_flags)
  target_compile_options(${name} PRIVATE -O0)  # the libraries do the work
  add_test(NAME example_${name} COMMAND ${name} ${arg_ARGUMENTS})
  set_tests_properties(example_${name} PROPERTIES TIMEOUT 120 LABELS extra ${arg_PROPERTIES})
endfunction()

add_example(cpp_threads cpp_threads.cpp LIBRARIES byzccl::byzccl)
add_example(nodes nodes.cpp LIBRARIES byzccl::byzccl)

if(TARGET byzccl_torch)
  foreach(example cpp_servers cpp_recover)
    add_example(${example} ${example}.cpp LIBRARIES byzccl_torch)
  endforeach()
endif()

# The examples for GPUs run among four ranks of the emulator, and on the GPUs that there are. The
# emulator's headers are C++, so a C++ file includes the C example.
if(TARGET gpu_on_cpu)
  add_example(cpp_nccl_on_cpu cpp_nccl.cpp LIBRARIES gpu_on_cpu ARGUMENTS 4)
endif()
if(TARGET gpu_on_cpu AND NOT BYZCCL_SANITIZE STREQUAL "thread")  # it would start too many threads
  file(CONFIGURE OUTPUT c_train.cpp CONTENT "#include \"docs/examples/c_train.c\"\n")
  add_example(c_train_on_cpu ${CMAKE_CURRENT_BINARY_DIR}/c_train.cpp LIBRARIES c_api_on_cpu gpu_on_cpu
    PROPERTIES ENVIRONMENT CUDA_ON_CPU_DEVICES=4)
endif()
if(TARGET NCCL::NCCL)
  enable_language(C)
  find_package(Threads REQUIRED)
  add_example(cpp_nccl cpp_nccl.cpp LIBRARIES byzccl::cuda CUDA::cudart PROPERTIES SKIP_RETURN_CODE 77)
  add_example(c_train c_train.c LIBRARIES byzccl::cuda NCCL::NCCL CUDA::cudart Threads::Threads
    PROPERTIES SKIP_RETURN_CODE 77)
endif()
