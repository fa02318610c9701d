# SPDX-License-Identifier: MIT
# Defines byzccl_json, the headers of nlohmann-json. No installed header of byzccl includes them.
find_path(NLOHMANN_JSON_INCLUDE_DIR nlohmann/json.hpp)
if(NOT NLOHMANN_JSON_INCLUDE_DIR)
  message(FATAL_ERROR "nlohmann-json, 3.10 or later, was not found. Install the package "
    "nlohmann-json3-dev (Debian, Ubuntu) or nlohmann_json (conda-forge), or add its folder "
    "to CMAKE_PREFIX_PATH.")
endif()
add_library(byzccl_json INTERFACE)
target_include_directories(byzccl_json SYSTEM INTERFACE ${NLOHMANN_JSON_INCLUDE_DIR})
