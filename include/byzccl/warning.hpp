// SPDX-License-Identifier: MIT
// A warning as a value. docs/reference/messages.md lists the codes.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

namespace byzccl {

/// A code is stable across releases, whereas the wording may change.
struct Warning {
  std::string code;                 ///< such as "late-rank"
  std::string seen;                 ///< what was observed
  std::vector<int> job_ranks = {};  ///< the ranks of the job that it is about
  std::optional<std::int64_t> step = std::nullopt;
  /// `seen` with the action taken and the advice. A communicator leaves it empty.
  std::string said = {};

  /// Returns one line, such as "[late-rank] step 12: rank 2 is 30 s late".
  std::string text() const {
    const std::string when = step ? "step " + std::to_string(*step) + ": " : "";
    return "[" + code + "] " + when + (said.empty() ? seen : said);
  }
};

}  // namespace byzccl
