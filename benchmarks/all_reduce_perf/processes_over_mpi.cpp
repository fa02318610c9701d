// SPDX-License-Identifier: MIT
#include "benchmarks/all_reduce_perf/processes.hpp"

#if defined(BYZCCL_WITH_MPI)
#include <mpi.h>
#endif

#include <byzccl/error.hpp>

namespace byzccl::bench {

#if defined(BYZCCL_WITH_MPI)

namespace {

/// MPI's default error handler ends the job, so no call returns an error.
class MpiProcesses final : public Processes {
 public:
  explicit MpiProcesses(int size) : size_(static_cast<std::size_t>(size)) {}

  std::string all_gather(const std::string& own) override {
    std::string all(own.size() * size_, '\0');
    const auto count = static_cast<int>(own.size());
    MPI_Allgather(own.data(), count, MPI_BYTE, all.data(), count, MPI_BYTE, MPI_COMM_WORLD);
    return all;
  }

  void finish() override { MPI_Finalize(); }

  /// Unlike mpirun, srun by default lets the other processes run on after an exit.
  void abort(int status) override {
    int is_main = 0;
    MPI_Is_thread_main(&is_main);
    if (is_main != 0) MPI_Abort(MPI_COMM_WORLD, status);
  }

  const char* name() const override { return "MPI"; }

 private:
  const std::size_t size_;
};

}  // namespace

std::unique_ptr<Processes> meet_over_mpi(const Launch& launch) {
  int provided = 0;
  int rank = 0;
  int size = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_FUNNELED, &provided);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &size);
  if (size == 1) {
    MPI_Finalize();
    return nullptr;
  }
  if (rank != launch.rank || size != launch.size) {
    throw Error(concat("MPI makes this process rank ", rank, " of ", size,
                       ", but the launcher's variables make it rank ", launch.rank, " of ",
                       launch.size));
  }
  return std::make_unique<MpiProcesses>(size);
}

#else

std::unique_ptr<Processes> meet_over_mpi(const Launch& /*launch*/) { return nullptr; }

#endif

}  // namespace byzccl::bench
