// SPDX-License-Identifier: MIT
// The thread count and instruction set of the CPU backend.

#pragma once

#include <string>

namespace byzccl {

/// Sets or gets the number of threads for the library's loops over coordinates in this process, at
/// least 1. The default is BYZCCL_NUM_THREADS if set, else the number of cores. No result depends
/// on it.
void set_threads(int count);
int threads();

/// The kind of device that aggregate() runs on, such as "cpu AVX3", which names the instruction set
/// found at run time. The same build and kind always give bitwise identical results (docs/rules.md,
/// section 1).
std::string kind();

}  // namespace byzccl
