# SPDX-License-Identifier: MIT
# Defines byzccl_json, the headers of nlohmann-json. No installed header of byzccl includes them.
find_path(NLOHMANN_JSON_INCLUDE_DIR nlohmann/json.hpp)
if(NOT NLOHMANN_JSON_INCLUDE_DIR AND Python_EXECUTABLE)
  # pip installs this package for a build, in a folder that is gone afterwards, so it is not cached.
  execute_process(COMMAND ${Python_EXECUTABLE} -c "import nlohmann_json; print(*nlohmann_json.__path__)"
    OUTPUT_VARIABLE json_package OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
  if(EXISTS ${json_package}/include/nlohmann/json.hpp)
    set(NLOHMANN_JSON_INCLUDE_DIR ${json_package}/include)
  endif()
endif()
if(NOT NLOHMANN_JSON_INCLUDE_DIR)
  message(FATAL_ERROR "nlohmann-json, 3.10 or later, was not found. Install the package "
    "nlohmann-json3-dev (Debian, Ubuntu), nlohmann_json (conda-forge) or nlohmann-json (pip), or add "
    "its folder to CMAKE_PREFIX_PATH.")
endif()
add_library(byzccl_json INTERFACE)
target_include_directories(byzccl_json SYSTEM INTERFACE ${NLOHMANN_JSON_INCLUDE_DIR})
