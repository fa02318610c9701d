// SPDX-License-Identifier: MIT
// Conversions of options to and from text, and their range checks.

#include <byzccl/error.hpp>
#include <byzccl/options.hpp>

#include "csrc/base/terms.hpp"

namespace byzccl {

std::string_view to_text(Algorithm algorithm) {
  switch (algorithm) {
    case Algorithm::kRing:
      return "ring";
    case Algorithm::kSketched:
      return "sketched";
    case Algorithm::kSharded:
      break;
  }
  return "sharded";
}

Algorithm parse_algorithm(std::string_view text) {
  check_length(text, "an algorithm");
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched}) {
    if (text == to_text(algorithm)) return algorithm;
  }
  throw InvalidArgument(
      concat("unknown algorithm \"", text, "\"; there are sharded, ring and sketched"));
}

std::string_view to_text(Fused fused) {
  switch (fused) {
    case Fused::kNever:
      return "never";
    case Fused::kAuto:
      return "auto";
    case Fused::kRequire:
      break;
  }
  return "require";
}

Fused parse_fused(std::string_view text) {
  check_length(text, "fused");
  for (const Fused fused : {Fused::kNever, Fused::kAuto, Fused::kRequire}) {
    if (text == to_text(fused)) return fused;
  }
  throw InvalidArgument(concat("fused must be never, auto or require, got \"", text, "\""));
}

std::string_view to_text(Integrity integrity) {
  switch (integrity) {
    case Integrity::kNone:
      return "none";
    case Integrity::kChecked:
      return "checked";
    case Integrity::kAudited:
      break;
  }
  return "audited";
}

Integrity parse_integrity(std::string_view text) {
  check_length(text, "integrity");
  for (const Integrity integrity : {Integrity::kNone, Integrity::kChecked, Integrity::kAudited}) {
    if (text == to_text(integrity)) return integrity;
  }
  throw InvalidArgument(concat("integrity must be none, checked or audited, got \"", text, "\""));
}

void check_ranks_per_voter(int ranks_per_voter, int ranks) {
  BYZCCL_CHECK(ranks_per_voter >= 1 && ranks_per_voter <= 256 && ranks % ranks_per_voter == 0,
               "ranks_per_voter must be between 1 and 256 and divide the number of ranks, got ",
               ranks_per_voter, " with ", ranks, " ranks");
}

}  // namespace byzccl
