// SPDX-License-Identifier: MIT
// Joins its launcher's job, and appends what it has found to a file.

#include <byzccl_world.hpp>

#include <byzccl/launcher.hpp>
#include <fstream>
#include <iostream>

int main(int /*argc*/, char** argv) try {
  const auto world = byzccl::torch::init_process_group({.timeout = std::chrono::minutes(1)});
  std::ofstream(argv[1], std::ios::app)
      << world.rank << '/' << world.size << ' ' << byzccl::slurm_node_name() << ' '
      << byzccl::launched_ranks_per_node() << ' ' << world.device << '\n';
  world.group->barrier()->wait();
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 1;
}
