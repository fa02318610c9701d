// SPDX-License-Identifier: MIT
// Symmetric windows of the NCCL emulator. A program that uses nothing from this header gets an NCCL
// without windows, like 2.28.
//
// - A window is ready once all ranks have registered. If one registration fails, the others wait.
// - Like mapped pages, memory stays valid as long as some rank has a window on it open.

#pragma once

namespace cuda_on_cpu {

struct NcclWindows {
  /// false: registration succeeds without a window, as between some devices.
  bool symmetric = true;
  int refuses = -1;   ///< the rank whose memory cannot be registered
  int isolated = -1;  ///< the rank whose pointers to its peers' windows do not reach them
};

/// The window settings. Change them only while no registration is in progress.
NcclWindows& nccl_windows();

/// Open windows of all ranks.
int open_nccl_windows();

}  // namespace cuda_on_cpu
