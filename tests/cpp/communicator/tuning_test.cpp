// SPDX-License-Identifier: MIT
// Tests the path table that all_reduce_perf builds from its measurements.

#include "benchmarks/all_reduce_perf/tuning.hpp"

#include <string>

#include "support/catch.hpp"

namespace byzccl::bench::tuning_test {
namespace {

std::string table(const std::vector<TimedPaths>& sizes) {
  FusedTable table;
  table.replace(fastest_paths(4, Algorithm::kSharded, sizes));
  return table.text().substr(std::string("# ranks algorithm bytes path\n").size());
}

TEST_CASE("a line begins where another path is clearly faster") {
  constexpr FusedPath kMessages = FusedPath::kMessages;
  constexpr FusedPath kOneShot = FusedPath::kOneShot;
  constexpr FusedPath kKernel = FusedPath::kKernel;
  CHECK(table({{8, {{kMessages, 3}, {kOneShot, 1}, {kKernel, 2}}},
               {16, {{kMessages, 3}, {kOneShot, 2.0}, {kKernel, 1.95}}},  // noise
               {32, {{kMessages, 3}, {kOneShot, 2.2}, {kKernel, 2.0}}},
               {64, {{kMessages, 3}, {kKernel, 2.9}}},
               {128, {{kMessages, 3}, {kKernel, 4}}}}) ==
        "4 sharded 0 one-shot\n4 sharded 32 kernel\n4 sharded 128 messages\n");
  // A path that is not available for larger sizes is replaced by a slower one.
  CHECK(table({{8, {{kMessages, 3}, {kOneShot, 1}}}, {16, {{kMessages, 3}}}}) ==
        "4 sharded 0 one-shot\n4 sharded 16 messages\n");
  CHECK(table({{8, {{kMessages, 3}}}, {16, {{kMessages, 6}}}}) == "4 sharded 0 messages\n");
}

}  // namespace
}  // namespace byzccl::bench::tuning_test
