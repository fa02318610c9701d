// SPDX-License-Identifier: MIT
// Reads a process's place in its job from the environment variables of its launcher.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>

namespace byzccl {

enum class Launcher : std::uint8_t {
  kNone,      ///< The process is alone, as in a shell or in the script of sbatch.
  kTorchrun,  ///< RANK and WORLD_SIZE, with TORCHELASTIC_RUN_ID
  kManual,    ///< RANK and WORLD_SIZE, from a script or any other launcher
  kMpirun,    ///< the variables of Open MPI, MVAPICH, or PMI (MPICH, Intel MPI and Cray PALS)
  kSlurm,     ///< the variables of a step of srun
};

/// A process's place among the processes that were launched together.
struct Launch {
  Launcher launcher = Launcher::kNone;
  int rank = 0;
  int size = 1;
  /// The rank and the number of processes on this host, if the launcher gives them.
  std::optional<int> local_rank = std::nullopt;
  std::optional<int> local_size = std::nullopt;
  /// The host of rank 0: MASTER_ADDR, or else the first node of srun's step, or else 127.0.0.1 if
  /// all processes are on this host. It is empty if none of these applies.
  std::string master_address = {};
  /// MASTER_PORT, or else a port that is derived from srun's job and step, or else 29500.
  int master_port = 29'500;
  /// Whether torchrun's agent listens at that port with its TCPStore. Otherwise rank 0 may listen.
  bool launcher_has_store = false;
  /// Whether the launcher serves MPI_Init(): it is mpirun, or srun with PMIx.
  bool supports_mpi = false;
};

/// Returns this process's Launch. An empty variable counts as unset.
///
/// A launcher passes on the variables of the one that has started it, so the innermost one counts:
/// torchrun before mpirun, and mpirun before srun. RANK and WORLD_SIZE override srun's variables.
/// An incomplete set, such as WORLD_SIZE from a batch script, is ignored if another is complete.
/// @throws InvalidArgument with the variable's name if a number is malformed or out of range, if
///         the only set is incomplete, or if RANK and WORLD_SIZE contradict mpirun
Launch read_launch();

/// The same for the given variables instead of the environment.
Launch read_launch(const std::map<std::string, std::string>& variables);

}  // namespace byzccl
