// SPDX-License-Identifier: MIT
// The fastest path of an all_reduce, as measured on a machine. The table does not say which paths
// the machine has.
//
//   # ranks  algorithm  bytes    path
//   8        sharded    0        one-shot
//   8        sharded    524288   kernel

#pragma once

#include <byzccl/options.hpp>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "csrc/device/fused_path.hpp"

namespace byzccl {

class FusedTable {
 public:
  /// Vectors of `bytes` and more take `path`, up to the next line for these ranks and algorithm.
  struct Line {
    int ranks = 0;
    Algorithm algorithm = Algorithm::kSharded;
    std::int64_t bytes = 0;
    FusedPath path = FusedPath::kMessages;
  };

  /// An empty table.
  FusedTable() = default;
  /// @param name  what error messages call the text. @throws InvalidArgument with the line number
  static FusedTable parse(std::string_view text, std::string_view name);

  /// Returns the path for a vector of `bytes`. Without a line for these ranks and algorithm, it
  /// returns a fused path: one-shot, except for `ring`, which has none.
  FusedPath at(int ranks, Algorithm algorithm, std::int64_t bytes) const;

  /// Replaces the lines that have the same ranks and algorithm as any of `lines`.
  void replace(const std::vector<Line>& lines);
  /// The table in the format that parse() reads.
  std::string text() const;
  /// The world sizes for which the table has lines, in ascending order.
  std::vector<int> ranks() const;

 private:
  void add(const Line& line);

  std::vector<Line> lines_;  ///< ascending by ranks, algorithm and bytes
};

}  // namespace byzccl
