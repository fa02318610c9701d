# SPDX-License-Identifier: MIT
# Examples are programs that run: ctest runs each under a time limit. The pages quote them.
function(add_example name)
  add_executable(${name} ${name}.cpp)
  target_link_libraries(${name} PRIVATE ${ARGN} byzccl_flags)
  add_test(NAME example_${name} COMMAND ${name})
  set_tests_properties(example_${name} PROPERTIES TIMEOUT 120)
endfunction()

add_example(nodes byzccl::byzccl)
if(TARGET byzccl_torch)
  foreach(example cpp_train cpp_servers cpp_recover)
    add_example(${example} byzccl_torch)
    target_compile_options(${example} PRIVATE -O0)  # the libraries do the work
  endforeach()
  # Reading torch's headers takes longer than compiling all of them.
  target_precompile_headers(cpp_train PRIVATE <torch/torch.h>)
  target_precompile_headers(cpp_servers REUSE_FROM cpp_train)
  target_precompile_headers(cpp_recover REUSE_FROM cpp_train)
endif()
if(TARGET NCCL::NCCL)
  enable_language(C)
  find_package(Threads REQUIRED)
  add_executable(c_train c_train.c)
  target_link_libraries(c_train PRIVATE byzccl::cuda NCCL::NCCL CUDA::cudart Threads::Threads)
  add_test(NAME example_c_train COMMAND c_train)
  set_tests_properties(example_c_train PROPERTIES TIMEOUT 120 SKIP_RETURN_CODE 77)
endif()
