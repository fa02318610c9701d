// SPDX-License-Identifier: MIT
// Words in pinned host memory, through which the host and kernels signal each other.

#pragma once

namespace byzccl::cuda {

/// Returns a word that is 0 and that all devices can access. The words come from a pool that is
/// never freed: cudaFreeHost() waits for all kernels, and those of another group may be waiting for
/// the freeing thread. Thread-safe. @throws CudaError
unsigned* take_host_word();

/// Returns a word to the pool. No device may access it any more. Thread-safe.
void give_back_host_word(unsigned* word);

}  // namespace byzccl::cuda
