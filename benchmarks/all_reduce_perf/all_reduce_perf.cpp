// SPDX-License-Identifier: MIT
// byzccl_all_reduce_perf: compares the robust all-reduce on GPUs with NCCL's sum, using the options
// and columns of nccl-tests.

#include <cstdio>
#include <exception>

#include "benchmarks/all_reduce_perf/meeting.hpp"
#include "benchmarks/all_reduce_perf/options.hpp"
#include "benchmarks/all_reduce_perf/run.hpp"

int main(int argc, char** argv) {
  using namespace byzccl::bench;
  // A launcher reads a pipe, and a failing rank exits without a flush.
  std::setvbuf(stdout, nullptr, _IOLBF, BUFSIZ);
  try {
    const Options options = parse_options(argc, argv);
    return run_ranks(options, [&](Meeting& meeting) { return run_as_rank(options, meeting); });
  } catch (const std::exception& error) {
    std::fprintf(stderr, "%s\n", error.what());
    return 2;
  }
}
