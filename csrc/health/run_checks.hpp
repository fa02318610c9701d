// SPDX-License-Identifier: MIT
// What the checks in a run log say about the model at any time, across the job's restarts.

#pragma once

#include <array>
#include <byzccl/error.hpp>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/advice.hpp"
#include "csrc/health/json.hpp"

namespace byzccl::health {

enum class CheckpointStatus : std::uint8_t { kClean, kUnchecked, kMayBeDamaged };

/// Returns "clean", "unchecked" or "may be damaged".
const char* name_of(CheckpointStatus status);

/// An entry lacks a field that its event needs, or has a value of the wrong type.
class MalformedEntry : public Error {
 public:
  using Error::Error;
};

/// Follows the entries of a log in order. The methods that take an entry throw MalformedEntry.
class RunChecks {
 public:
  /// Only start() reads other fields than these, so a caller may leave those out.
  static constexpr std::array kFields = {"event",
                                         "step",
                                         "passed",
                                         "failed",
                                         "inconclusive",
                                         "is_last",
                                         "unseen",
                                         "last_clean_step",
                                         "last_clean_time",
                                         "last_clean_optimizer_step",
                                         "wrong_collective_step",
                                         "outcome",
                                         "host",
                                         "gpu",
                                         "rank",
                                         "job_rank",
                                         "row",
                                         "said",
                                         "reductions",
                                         "rare_fault"};

  RunChecks();
  RunChecks(RunChecks&&) noexcept;
  RunChecks& operator=(RunChecks&&) noexcept;
  ~RunChecks();

  /// Begins the next run. Entries before the first call belong to a run whose start is unknown.
  void start(const Json& entry);
  /// Takes an entry "step". Nearly all entries are those, so they need no Json.
  void add_step(double step, double time);
  /// Takes any other entry that has a step, except for "warning" and "alive".
  void add(const Json& entry);

  /// Judges a checkpoint that any of the runs has saved at that Unix time.
  CheckpointStatus status(double saved) const;
  /// Returns the last clean step for the entry of a fault, which add() has just taken. A checkpoint
  /// knows only the checks before it, whereas the log also has the later ones.
  std::optional<Moment> last_clean(const Json& fault) const;
  /// Returns what to add to the advice for such an entry: if it counts reductions, and if the fault
  /// is rare.
  std::string remark_on(const Json& fault) const;
  /// Returns what the newest run adds to a statement about the clean step, or an empty text.
  std::string remarks() const;

 private:
  struct Run;

  Run& newest();
  void reach(std::int64_t step, bool has_resumed);
  CheckpointStatus after_checks(const Run& run) const;
  void note_incident(const Json& entry);

  std::vector<std::unique_ptr<Run>> runs_;
};

}  // namespace byzccl::health
