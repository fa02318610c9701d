// SPDX-License-Identifier: MIT
// What every execution path promises, whether the vectors are on the host or on devices. Each check
// throws std::runtime_error with the path and the case if a rank observes something else.
//
// No path lets the caller take a failed call for a result. wait() raises the error, after which the
// vectors are unspecified, unless it has already returned for a call that a device runs. Such a
// call leaves NaN. tests/cuda/support/device_contracts.hpp has the check of an abort on devices.

#pragma once

#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "support/ranks.hpp"

namespace byzccl::test::contracts {

/// Where the ranks run. The defaults describe the host.
struct Testbed {
  using Body = std::function<void(Communicator&)>;

  bool is_device = false;
  std::int64_t longest = 5000;  ///< the columns of the longest vector
  /// Calls `body` on each of so many ranks of a new group.
  std::function<void(int ranks, const CommunicatorOptions& options, const Body& body)> run =
      [](int ranks, const CommunicatorOptions& options, const Body& body) {
        test::run(ranks, options, body);
      };
  std::function<decltype(expected_of)> aggregate = expected_of;
  /// Whether a fused kernel exists for the rule among n vectors.
  std::function<bool(const Rule& rule, int n, DType dtype)> has_kernel = {};
};

/// Returns the options of every path that the library accepts on the testbed.
std::vector<CommunicatorOptions> paths(const Testbed& testbed);

std::string name_of(const CommunicatorOptions& path);
/// The number of ranks that hold n vectors.
int ranks_of(const CommunicatorOptions& path, int n);
/// Whether the path is `sharded` or `ring` without any further option except `fused`.
bool is_basic(const CommunicatorOptions& path);
/// Whether all bytes are those of the NaN that a failure writes.
bool is_nan(const Bytes& x);

/// The result is that of aggregate() over n vectors, and has the same bits on all ranks. The cases
/// combine each rule, collective and length. Every `stride`-th runs, beginning with `first`; a
/// stride without the factors 2, 5 and 7 visits all dtypes, collectives and lengths in turn.
void check_results(const Testbed& testbed, CommunicatorOptions path, int n, int stride, int first);

/// If one rank calls differently, every rank gets a MismatchError that names it. The vectors are
/// unchanged and the next call works, except that a repeated planned call on devices leaves NaN and
/// ends the communicator.
void check_mismatch(const Testbed& testbed, const CommunicatorOptions& path);

/// If one rank does not call, every rank blames it alone, and so does every later call. Planned
/// calls on devices leave NaN. On all other paths wait() raises the error.
/// @param is_waiting  is called once the group only waits for its timeout
void check_missing_rank(
    const Testbed& testbed, CommunicatorOptions path, std::chrono::milliseconds timeout,
    const std::function<void()>& is_waiting = [] {});

/// If a rank aborts between two buckets, wait() names it on every rank and releases the vectors,
/// and every later call raises the same error.
void check_abort_on_host(const CommunicatorOptions& path);

}  // namespace byzccl::test::contracts
