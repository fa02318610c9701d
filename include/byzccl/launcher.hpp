// SPDX-License-Identifier: MIT
// Reads a process's place in its job from the environment variables of its launcher.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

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
  /// all processes are on this host, or else the first node of the Slurm job in which mpirun runs.
  /// It is empty if none of these applies.
  std::string master_address = {};
  /// MASTER_PORT, or else a port that is derived from Slurm's job and step, or else 29500.
  int master_port = 29'500;
  /// Whether torchrun's agent listens at that port with its TCPStore. Otherwise rank 0 may listen.
  bool launcher_has_store = false;
  /// Whether the launcher serves MPI_Init(): it is mpirun, or srun with PMIx.
  bool supports_mpi = false;

  /// Whether rank 0 may listen on the loopback interface alone. Its address does not tell, because
  /// the ranks of other hosts may have another one.
  bool stays_on_loopback() const {
    return local_size == size && (master_address == "127.0.0.1" || master_address == "localhost");
  }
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
/// @param has_terminal  whether the process has a controlling terminal, which tells a program in
/// the
///                      shell of `srun --pty` from a task of a step that was started there
Launch read_launch(const std::map<std::string, std::string>& variables, bool has_terminal = true);

// The next three also serve a program that forms its group in its own way, so they accept variables
// that read_launch() refuses.

/// Returns Slurm's name for this node, or "" if no variable is known to belong to this node.
std::string slurm_node_name();

/// Returns LOCAL_WORLD_SIZE, or else the number of processes that srun or mpirun has started on
/// each node. It is 1 if that number is unknown or invalid, or if it is not the average of a known
/// number of nodes.
int launched_ranks_per_node();

/// Returns the number of this node if LOCAL_WORLD_SIZE is set: GROUP_RANK, or else what follows
/// from the rank in the whole job.
/// @throws InvalidArgument if one of these variables is invalid
std::optional<int> launched_node_index(int global_rank);

/// The GPUs that one rank sees. A launcher may show it all of its node, some, or only its own.
struct VisibleGpus {
  /// One text for each device index. Two ranks have the same text only for the same GPU.
  std::vector<std::string> ids;
  int local_rank = 0;
};

/// Returns a device index for each rank, so that no two share a GPU, or -1 if none is left for it.
/// A rank gets its local rank modulo its number of GPUs, or else the next one that is free.
std::vector<int> assign_gpus(const std::vector<VisibleGpus>& ranks);

/// Whether BYZCCL_SHARE_GPUS is 1, which lets ranks share the GPUs if there are too few.
/// @throws InvalidArgument if it is set to anything but 0 or 1
bool may_share_gpus();

/// Makes NCCL accept this process beside others on its GPU. NCCL refuses two ranks of one host on
/// one GPU, so the process claims to be a host of its own, and communicates over sockets. This sets
/// those of NCCL's variables that are unset, so call it before NCCL is used.
/// @param has_one_host  whether all ranks are on this host, and can use its loopback interface
void pose_as_host(int rank, bool has_one_host);

}  // namespace byzccl
