// SPDX-License-Identifier: MIT
// The connection among the processes that a launcher has started, over MPI or TCP.

#pragma once

#include <chrono>
#include <memory>
#include <string>

#include <byzccl/launcher.hpp>

namespace byzccl::bench {

/// Only the main thread may call all_gather() and finish().
class Processes {
 public:
  Processes() = default;
  virtual ~Processes() = default;
  Processes(const Processes&) = delete;
  Processes& operator=(const Processes&) = delete;

  /// Returns the bytes of all processes in their order. All must pass the same positive number.
  virtual std::string all_gather(const std::string& own) = 0;
  /// Waits for the others, after which this process may exit.
  virtual void finish() = 0;
  /// Tells the others that this process is about to exit with an error, unless its exit does that.
  virtual void abort(int /*status*/) {}
  /// "MPI" or "TCP".
  virtual const char* name() const = 0;
};

/// Returns null if the program was built without MPI, or if its MPI does not know the launcher and
/// therefore sees only this process.
/// @throws Error if MPI contradicts `launch` in another way
std::unique_ptr<Processes> meet_over_mpi(const Launch& launch);

/// The first process listens at `port`, and the others connect to Launch::master_address. Until
/// finish(), this process exits with an error as soon as another one has ended.
/// @throws Error if they have not all met within `timeout`
std::unique_ptr<Processes> meet_over_tcp(const Launch& launch, int port,
                                         std::chrono::seconds timeout);

}  // namespace byzccl::bench
