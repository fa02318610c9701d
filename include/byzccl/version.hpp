// SPDX-License-Identifier: MIT
// The only definition of the version; CMake and Python read it from here.

#pragma once

#define BYZCCL_VERSION "0.9.0"
