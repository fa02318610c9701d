// SPDX-License-Identifier: MIT
// What the files that include CUDA's own headers need of the emulator, whose headers clash with
// those.

#pragma once

#include <cstddef>
#include <functional>

struct CUstream_st;

namespace torch_on_cpu {

/// Enqueues the work of a torch operator, and returns a cudaError_t.
int launch_operator(const char* name, CUstream_st* stream, std::function<void()> work);

/// Whether the memory came from cudaHostAlloc().
bool is_pinned(const void* memory);

bool has_context(int device);

/// The memory of each device. Unlike cudaMemGetInfo(), it creates no context.
std::size_t memory_bytes();

}  // namespace torch_on_cpu
