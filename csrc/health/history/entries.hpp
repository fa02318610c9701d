// SPDX-License-Identifier: MIT
// Parses one line of a run log. docs/reference/run_log.md has the format.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <variant>
#include <vector>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// An entry "step". Nearly all entries are those, so they do not become a Json.
struct LoggedStep {
  std::string run;  ///< It is empty up to 0.8.0.
  std::int64_t serial = 0;
  std::int64_t step = 0;
  double time = 0;
  // These are [ranks].
  std::vector<double> times_farther;  ///< NaN if it was not measured
  std::vector<double> waited;
  // These list ranks.
  std::vector<int> not_finite;
  std::vector<int> excluded;
  std::vector<int> flagged;
  std::vector<int> lost;
  std::vector<std::pair<std::string, double>> metrics;
};

/// Text that is no entry.
struct Unreadable {
  enum class Kind : std::uint8_t {
    kOtherText,  ///< what another program has printed
    kCutEntry,   ///< what a crash or a full disk has left of one entry
    kUnknown     ///< It may stand for any entries, as indented JSON does.
  };

  Kind kind = Kind::kUnknown;
  std::string_view text;  ///< a part of the line
};

using LinePart = std::variant<LoggedStep, Json, Unreadable>;

/// A line usually has one part. But a writer may append to a line that a crash has cut off. A
/// step with invalid values is returned as a Json.
/// @param has_ranks  whether to read the lists of a step, which takes most of the time
std::vector<LinePart> parse_line(std::string_view line, bool has_ranks);

}  // namespace byzccl::health
