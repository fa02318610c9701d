// SPDX-License-Identifier: MIT
// Symmetric windows of the NCCL double. A program that uses nothing of this header has an NCCL
// without them, as 2.28 is.
//
// - A window is there when all ranks have registered theirs. If one is refused, the others wait.
// - Memory stays for as long as some rank has a window of it open, as pages that are mapped do.

#pragma once

namespace cuda_on_cpu {

struct NcclWindows {
  bool symmetric = true;  ///< false: there is no window, and no error, as between some devices
  int refuses = -1;       ///< the rank whose memory cannot be registered
};

/// Set while nothing registers.
NcclWindows& nccl_windows();

/// Open windows of all ranks.
int open_nccl_windows();

}  // namespace cuda_on_cpu
