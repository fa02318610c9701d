# SPDX-License-Identifier: MIT
# By the host compiler against the real runtime and NCCL; ../CMakeLists.txt has the same sources on
# the emulators.
add_executable(byzccl_all_reduce_perf ${all_reduce_perf_sources})
target_link_libraries(byzccl_all_reduce_perf PRIVATE
  all_reduce_perf_options byzccl_cuda CUDA::cudart NCCL::NCCL bench_figures byzccl_flags)
byzccl_unity_build(16 byzccl_all_reduce_perf)
file(RELATIVE_PATH lib_from_bin ${CMAKE_INSTALL_FULL_BINDIR} ${CMAKE_INSTALL_FULL_LIBDIR})
set_target_properties(byzccl_all_reduce_perf PROPERTIES
  RUNTIME_OUTPUT_DIRECTORY ${PROJECT_BINARY_DIR}/benchmarks INSTALL_RPATH $ORIGIN/${lib_from_bin})
install(TARGETS byzccl_all_reduce_perf)
