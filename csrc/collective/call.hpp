// SPDX-License-Identifier: MIT
// The call on which all ranks of an exchange must agree, and the columns that each rank receives.

#pragma once

#include <algorithm>
#include <byzccl/options.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/grid.hpp>
#include <cstdint>
#include <optional>
#include <string>

#include "csrc/path/operation.hpp"

namespace byzccl::collective {

struct Call {
  Rule rule;
  std::string rule_text;  ///< the rule's canonical text
  Operation operation = Operation::kAllReduce;
  int root = 0;  ///< the root of a reduce
  Algorithm algorithm = Algorithm::kSharded;
  bool enforces = true;              ///< as Ballot::enforce
  bool checks_result = false;        ///< whether the ranks test their results
  bool fails_if_harmful = false;     ///< whether they do so without Ballot::checks_result
  bool discards_non_finite = false;  ///< as in Ballot
  bool has_history = false;          ///< whether Ballot::history is set
  std::optional<double> ceiling = std::nullopt;  ///< as in Ballot
};

/// Columns [begin, end) of a bucket, or consecutive buckets.
struct Range {
  std::int64_t begin = 0;
  std::int64_t end = 0;
  std::int64_t size() const { return end - begin; }
};

inline Range intersect(Range a, Range b) {
  const std::int64_t begin = std::max(a.begin, b.begin);
  return {begin, std::max(begin, std::min(a.end, b.end))};
}

/// The columns that rank k owns.
inline Range shard(const rules::Grid& grid, int k) {
  return {grid.first_column(k), grid.first_column(k + 1)};
}

/// The columns of the result that `rank` gets.
inline Range wanted(const Call& call, const rules::Grid& grid, int rank) {
  switch (call.operation) {
    case Operation::kReduce:
      return {0, rank == call.root ? grid.d : 0};
    case Operation::kReduceScatter:
      return {grid.d / grid.n * rank, grid.d / grid.n * (rank + 1)};
    case Operation::kAllReduce:
      break;
  }
  return {0, grid.d};
}

/// One bucket: the caller's vector x [d], and the destination of this rank's wanted() columns.
struct Bucket {
  const void* x = nullptr;
  void* out = nullptr;  ///< may be the wanted columns of x; otherwise it overlaps no part of x
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
  const void* previous = nullptr;  ///< [d] the previous output, for rules that need it; or null
  bool is_discarded = false;       ///< x may be overwritten, as Ballot::discards_input says
  /// If true, `dtype` has 16 bits but `out` has float32, and overlaps no part of x. The result has
  /// the bits that x would give after a conversion to float32. Only a reduce-scatter widens.
  bool widens = false;

  DType result_dtype() const { return widens ? DType::kFloat32 : dtype; }
};

}  // namespace byzccl::collective
