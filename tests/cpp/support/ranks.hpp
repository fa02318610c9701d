// SPDX-License-Identifier: MIT
// Runs ranks as threads, and creates their input vectors.

#pragma once

#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "support/errors.hpp"

namespace byzccl::test {

/// Calls fn(rank) on one thread for each of n ranks, joins them, and rethrows the first error.
/// Aborts the process after `limit`, so that a deadlock fails instead of hanging. Catch2's
/// assertions work only on the main thread, so fn must throw or store its findings instead.
void run(int n, const std::function<void(int)>& fn,
         std::chrono::seconds limit = std::chrono::seconds(120));

using Signal = std::function<void()>;

/// Like run(), for cases that wait for timeouts. Each starts once the one before it has ended or
/// has called `is_waiting`, so that their timeouts overlap but their work does not.
void run_overlapping(std::size_t cases,
                     const std::function<void(std::size_t i, const Signal& is_waiting)>& fn);

/// The transports of a group, by rank.
using Transports = std::vector<std::shared_ptr<Transport>>;

/// Calls fn(communicator) on each rank. A transport that the caller does not share ends with its
/// rank.
void run(Transports ends, const CommunicatorOptions& options,
         const std::function<void(Communicator&)>& fn,
         std::chrono::seconds limit = std::chrono::seconds(120));

/// Calls fn(communicator) on each rank of a new local group.
void run(int n, const CommunicatorOptions& options, const std::function<void(Communicator&)>& fn,
         std::chrono::seconds limit = std::chrono::seconds(120));

/// @throws std::runtime_error unless `condition` holds. Ranks use this instead of REQUIRE.
void expect(bool condition, const std::string& what);

/// A vector as its bytes.
using Bytes = std::vector<std::byte>;

/// The elements, rounded to `dtype`.
Bytes encode(const std::vector<double>& values, DType dtype);
/// d values around 1 that depend only on rank and seed.
Bytes random_vector(int rank, std::int64_t d, DType dtype, int seed = 0);
/// The random vectors of n ranks.
std::vector<Bytes> random_vectors(int n, std::int64_t d, DType dtype, int seed = 0);
/// d copies of `value`.
Bytes constant_vector(double value, std::int64_t d, DType dtype);

/// The results of aggregate() and explain() for the vectors.
struct Expected {
  Bytes out;
  Report report;
};
Expected expected_of(const std::vector<Bytes>& x, std::int64_t d, DType dtype, const Rule& rule,
                     const Caller& caller = {});

/// @throws std::runtime_error with `name` unless both reports describe a bitwise identical decision
void expect_same_report(const Report& got, const Report& local, const std::string& name);

}  // namespace byzccl::test
