// SPDX-License-Identifier: MIT
// What the sources tell the monitor. All ranks must give it the same findings at the same step.
// Python's sources use dataclasses of the same names and fields (byzccl/_monitor/findings.py).

#pragma once

#include <byzccl/health.hpp>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "csrc/health/advice.hpp"
#include "csrc/health/json.hpp"
#include "csrc/health/messages.hpp"

namespace byzccl::health {

/// A message of the table, for the program's logger and the run log.
struct Notice {
  std::string code;
  std::optional<std::int64_t> step = std::nullopt;
  Json values = {};  ///< They fill in the message's texts.
  /// They go into its entry. With any, an entry is written even if the message is not due.
  Json fields = {};
  Json key = {};  ///< The occurrences of a message are counted separately for each key.
  std::optional<Level> level = std::nullopt;  ///< It replaces the table's.
  bool is_local = false;            ///< whether no other rank may know of it, so this one logs it
  bool is_only_warning = false;     ///< whether its entry has the event "warning"
  std::vector<int> job_ranks = {};  ///< the ranks that its entry blames
};

/// An entry of the run log that has no message.
struct Entry {
  std::string event;
  Json fields = {};
};

/// The source has evidence that the model was sound before this step.
struct Passed {
  std::int64_t step = 0;
};

/// The model may be damaged. No step is clean until the same source has passed again.
struct Failed {
  std::int64_t step = 0;
  std::optional<Notice> notice = std::nullopt;
  /// If one of these is confirmed as faulty later, its errors began here at the latest.
  std::vector<int> ranks = {};
  /// If false, a healthy program may have caused it, so the checkpoints are only unchecked.
  bool is_proof = true;
};
/// Returns the fields that mark the entry of such a finding in the run log.
inline Json failure_fields(bool is_proof) {
  return is_proof ? Json{{"failed", true}} : Json{{"failed", false}, {"unproven", true}};
}

/// Like Failed, but only a checkpoint can help, so each OnFault that throws stops the job. The
/// notice is logged unless the same source has reported damage since it last passed.
struct Damaged {
  std::int64_t step = 0;
  Notice notice;
  bool is_logged = false;   ///< whether another finding logs the notice
  std::string source = {};  ///< the source that can show that the damage has gone, if it is another
};

/// An earlier run has confirmed a faulty device among these ranks. The check passes only if all
/// their gradients are excluded.
struct Distrusted {
  std::int64_t step = 0;
  std::vector<int> ranks;
  std::vector<int> identified;  ///< those that run on the device itself, and not merely on its host
};

/// The source has no evidence about something.
struct NotCovered {
  std::string what = {};  ///< a noun phrase, which all later advice on checkpoints lists
  std::optional<Notice> notice = std::nullopt;
  bool blocks = false;   ///< whether no step is clean until the same source has passed again
  std::string key = {};  ///< With one, `what` replaces that of the earlier finding with this key.
};

/// The last clean steps of the job's other groups of ranks. No later step is clean.
struct CleanUntil {
  std::vector<std::optional<Moment>> moments;
};

/// The check of this step has not passed after all, so an earlier one is the last clean step.
struct Revoked {
  std::int64_t step = 0;
};

/// A failure that gives the verdict "collective".
struct WrongResult {
  std::int64_t step = 0;
  std::string operator_name;
  std::string reason;
  Notice notice;
  std::vector<int> job_ranks = {};  ///< as Verdict::differing_ranks
  /// Whether the result never reached the model. Otherwise no later step is clean, also in a run
  /// that loads a later checkpoint.
  bool is_contained = false;
  bool stops = false;  ///< whether OnFault::kThrow stops the job even if the result is contained
};

/// The part of a Verdict that the evidence gives. In JSON it is an array of its members.
struct Diagnosis {
  std::string outcome;
  std::string reason;
  std::string parameter = {};
  bool is_quiet = false;  ///< whether it is a matter of chance, or follows from another one
  std::string operator_name = {};

  bool operator==(const Diagnosis&) const = default;
};
using Diagnoses = std::map<int, Diagnosis>;

/// All ranks have reported a verified step. Its findings follow.
struct CheckArrived {
  std::int64_t step = 0;
  bool has_error = false;
};

/// What another group of the job has found about one of its devices.
struct DiagnosedElsewhere {
  std::int64_t step = 0;
  int job_rank = 0;
  int rank = 0;  ///< within that group
  Machine machine;
  Diagnosis diagnosis;
};

/// The other group no longer has a verdict on this rank.
struct Withdrawn {
  std::int64_t step = 0;
  int job_rank = 0;
};

/// A check did not run. `cause` selects the advice of the message "check-missed".
struct Missed {
  std::int64_t step = 0;
  std::string reason;
  std::string cause = "late";
};

using Finding =
    std::variant<Notice, Entry, Passed, Failed, Damaged, Distrusted, NotCovered, CleanUntil,
                 Revoked, WrongResult, CheckArrived, DiagnosedElsewhere, Withdrawn, Missed>;
using Findings = std::vector<Finding>;

/// What a source says about its part of a check.
using Evidence = std::variant<Passed, Failed, NotCovered>;

/// Returns what a check that has not passed says about the devices.
Evidence evidence_of(std::int64_t step, const Diagnoses& diagnoses);

/// The names of the sources that the monitor itself refers to.
inline constexpr const char* kDevices = "devices";
inline constexpr const char* kFiniteValues = "finite values";
inline constexpr const char* kReplicas = "replicas";
inline constexpr const char* kKnownFaults = "known faults";

void to_json(Json& json, const Diagnosis& diagnosis);
void from_json(const Json& json, Diagnosis& diagnosis);
/// It has the field names of Python's Verdict, as the run log does.
void to_json(Json& json, const Verdict& verdict);
void from_json(const Json& json, Verdict& verdict);

}  // namespace byzccl::health
