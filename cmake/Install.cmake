# SPDX-License-Identifier: MIT
# The files that `cmake --install` installs, and where. Component "python" is the libraries of a
# wheel, on request only (pyproject.toml asks for it); everything else is what C++ projects find
# with find_package(byzccl).
include(CMakePackageConfigHelpers)
include(GNUInstallDirs)
set(package_dir ${CMAKE_INSTALL_LIBDIR}/cmake/byzccl)

install(TARGETS byzccl EXPORT byzcclTargets)
if(TARGET byzccl_cuda)
  find_package(CUDAToolkit REQUIRED)  # its version goes into byzcclConfig.cmake
  install(TARGETS byzccl_cuda EXPORT byzcclCudaTargets)
  install(EXPORT byzcclCudaTargets NAMESPACE byzccl:: DESTINATION ${package_dir})
  if(TARGET NCCL::NCCL)
    set(BYZCCL_WITH_NCCL ON)
    install(FILES cmake/FindNCCL.cmake DESTINATION ${package_dir})
    file(RELATIVE_PATH include_from_lib ${CMAKE_INSTALL_FULL_LIBDIR} ${CMAKE_INSTALL_FULL_INCLUDEDIR})
    configure_file(cmake/byzccl.pc.in byzccl.pc @ONLY)
    install(FILES ${PROJECT_BINARY_DIR}/byzccl.pc DESTINATION ${CMAKE_INSTALL_LIBDIR}/pkgconfig)
  endif()
endif()
install(DIRECTORY include/ TYPE INCLUDE FILES_MATCHING PATTERN "*.hpp" PATTERN "*.h")
install(EXPORT byzcclTargets NAMESPACE byzccl:: DESTINATION ${package_dir})
configure_package_config_file(cmake/byzcclConfig.cmake.in byzcclConfig.cmake
  INSTALL_DESTINATION ${package_dir} NO_SET_AND_CHECK_MACRO)
# A program that requests an earlier version keeps working.
write_basic_package_version_file(byzcclConfigVersion.cmake COMPATIBILITY AnyNewerVersion)
install(FILES ${PROJECT_BINARY_DIR}/byzcclConfig.cmake
  ${PROJECT_BINARY_DIR}/byzcclConfigVersion.cmake DESTINATION ${package_dir})

if(TARGET byzccl_torch)
  install(TARGETS byzccl_torch EXPORT byzcclTorchTargets)
  if(BYZCCL_TORCH_WITH_CUDA)
    install(TARGETS byzccl_torch_cuda LIBRARY DESTINATION ${CMAKE_INSTALL_LIBDIR})
  endif()
  install(FILES torch_ext/csrc/byzccl_data_parallel.hpp torch_ext/csrc/byzccl_defects.hpp
    torch_ext/csrc/byzccl_drift.hpp
    torch_ext/csrc/byzccl_quorum.hpp torch_ext/csrc/byzccl_reducer.hpp
    torch_ext/csrc/byzccl_rendezvous.hpp torch_ext/csrc/byzccl_torch.hpp
    torch_ext/csrc/byzccl_verifier.hpp torch_ext/csrc/byzccl_world.hpp TYPE INCLUDE)
  install(EXPORT byzcclTorchTargets NAMESPACE byzccl:: DESTINATION ${package_dir})
  install(FILES cmake/TorchWheel.cmake DESTINATION ${package_dir})
endif()

if(TARGET byzccl_python)
  # Bundle Highway if it is a shared library, because the machine that installs the wheel may lack
  # it.
  set(python_libraries byzccl byzccl_torch byzccl_python)
  if(BYZCCL_TORCH_WITH_CUDA)
    list(APPEND python_libraries byzccl_cuda byzccl_torch_cuda)
  endif()
  install(TARGETS ${python_libraries} RUNTIME_DEPENDENCY_SET python_needs
    LIBRARY DESTINATION byzccl COMPONENT python NAMELINK_SKIP EXCLUDE_FROM_ALL)
  if(CMAKE_CROSSCOMPILING AND HWY_LIBRARY)  # CMake would search this machine's folders
    file(GLOB highway ${HWY_LIBRARY}.?)  # the file named by its soname
    cmake_path(GET highway FILENAME name)
    file(REAL_PATH ${highway} highway)
    install(FILES ${highway} DESTINATION byzccl RENAME ${name} COMPONENT python EXCLUDE_FROM_ALL)
  elseif(HWY_LIBRARY)
    install(RUNTIME_DEPENDENCY_SET python_needs
      PRE_INCLUDE_REGEXES "^libhwy\\." PRE_EXCLUDE_REGEXES ".*"
      LIBRARY DESTINATION byzccl COMPONENT python EXCLUDE_FROM_ALL)
  endif()
endif()
