// SPDX-License-Identifier: MIT
// The record of a job's health, from which its last clean step follows. It does no I/O.

#pragma once

#include <byzccl/health.hpp>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/advice.hpp"
#include "csrc/health/findings.hpp"

namespace byzccl::health {

/// Pairs of a key and its value, in the order in which the keys were first set.
template <class Key, class Value>
using InOrder = nlohmann::ordered_map<Key, Value>;

using Counters = InOrder<std::string, std::int64_t>;
/// The step at which each device was confirmed as faulty.
using FaultyDevices = std::map<Machine, std::int64_t>;

/// What a checkpoint keeps of the record. It names devices, because ranks get new numbers.
struct Saved {
  std::optional<Moment> clean = std::nullopt;
  FaultyDevices faulty = {};
  /// The first step in which the model is known to have taken wrong data from a collective.
  std::optional<std::int64_t> wrong_collective_step = std::nullopt;
  Counters counters = {};  ///< those of the sources
};
void to_json(Json& json, const Saved& saved);
/// States of earlier releases lack some or all entries.
/// @throws InvalidArgument
void from_json(const Json& json, Saved& saved);

/// A verdict that holds, with its message.
struct Standing {
  Verdict verdict;
  std::string code;
  std::string said;
  bool stops = false;      ///< whether OnFault::kThrow stops the job for it
  bool is_damage = false;  ///< whether only a checkpoint can help
  int resumption = 0;      ///< Record::resumptions() then. A load renumbers the steps.
};

/// Only the monitor changes it. It is the same on all ranks.
class Record {
 public:
  enum class Outcome : std::uint8_t {
    kPassed,
    kFailed,
    kUnproven,  ///< It has failed, but only for what a healthy program may have done.
    kNotCovered
  };

  /// By job rank, or kNoRank for a collective: the last verdict that was not "healthy".
  const InOrder<int, Standing>& standing() const { return standing_; }
  /// By source: the damage that it has found, until it passes or a state is loaded.
  const InOrder<std::string, Standing>& damage() const { return damage_; }
  /// The first step with a wrong collective, also before a restart. No later one is clean.
  std::optional<std::int64_t> wrong_since() const { return wrong_since_; }
  /// It grows when a state is loaded or the ranks change. A check is then due at once.
  int resumptions() const { return resumptions_; }
  /// How often each job rank was released. A check then forgets its errors.
  const std::map<int, int>& releases() const { return releases_; }
  /// The devices that were confirmed before a restart.
  const FaultyDevices& earlier() const { return earlier_; }

  /// Whether any rank has had a wrong result or a damaged replica.
  bool has_had_error() const { return !clean_before_.empty(); }

  /// The last clean step, if these ranks were the whole job.
  std::optional<Moment> own_clean() const;
  /// The job's last clean step.
  std::optional<Moment> clean() const;
  /// Returns what the sources, except for one, have not covered.
  std::vector<std::string> not_covered(const std::string& except = "") const;
  std::optional<Evidence> last_evidence(const std::string& source) const;
  /// Returns the sources whose last finding is Failed.
  std::vector<std::string> failing(bool only_with_proof = false) const;
  /// Returns the reasons for which that policy stops the job.
  std::vector<Standing> causes(OnFault on_fault) const;
  /// Returns how far back a confirmed fault may reach, if that is before the clean step.
  std::optional<RareFault> rare_fault(std::int64_t every) const;
  /// Returns that of the rank's standing verdict, or an empty text.
  std::string outcome(int job_rank) const;
  /// Returns those on ranks, and then that on a wrong collective.
  std::vector<Verdict> verdicts() const;
  std::vector<Verdict> faulty() const;
  /// @param counters  those of the sources
  Saved saved(Counters counters) const;

  void note(const std::string& source, const Evidence& evidence);
  /// Ends a check. A step is clean if no source fails, and all `required` ones have passed.
  Outcome conclude(const std::vector<std::string>& required);
  /// Takes the beginning of a checked step, ahead of that check's findings.
  void note_moment(const Moment& moment);
  void note_trial(bool has_error);
  /// The checks that a confirmed device has passed since its first error prove nothing.
  void note_error(int job_rank, bool is_confirmed = false);
  void note_wrong_data(std::int64_t step);
  void note_damage(const std::string& source, Standing standing);
  void forget_damage(const std::string& source);
  /// Lets the job go on, although no step is clean.
  void accept_damage();
  void limit(std::vector<std::optional<Moment>> moments);
  /// Lets no step after `step` be clean, or without one no step at all.
  void rewind(std::optional<std::int64_t> step);
  void revoke(std::int64_t step);
  /// Returns whether it is now the rank's verdict. One that stops gives way only to damage.
  bool uphold(int job_rank, Standing standing);
  void withdraw(int job_rank);
  void release(int job_rank, const Machine& machine);
  /// Continues from a checkpoint. A wrong collective of this run stays.
  void resume(const Saved& saved, bool has_other_ranks);
  /// Makes resumptions() equal on ranks of which only some may have loaded a state.
  void align(bool has_resumed) { resumptions_ = has_resumed ? 1 : 0; }

 private:
  struct Trials {
    std::int64_t errors = 0;
    std::int64_t checks = 0;
  };

  Moment moment_at(std::int64_t step) const;
  void go_to(const std::optional<Moment>& clean);
  void confirm(int job_rank);

  InOrder<int, Standing> standing_;
  InOrder<std::string, Standing> damage_;
  std::optional<std::int64_t> wrong_since_;
  int resumptions_ = 0;
  std::map<int, int> releases_;
  FaultyDevices earlier_;
  InOrder<std::string, Evidence> evidence_;  // the last finding of each source
  InOrder<std::pair<std::string, std::string>, std::string> gaps_;  // by source and key
  std::vector<std::optional<Moment>> limits_;
  Trials trials_;                        // all verified steps
  std::map<int, Trials> trials_before_;  // by job rank, or kNoRank: those up to its first error
  InOrder<int, Trials> rates_;           // those between the first error and the confirmation
  std::vector<Moment> moments_;
  std::vector<Moment> clean_;
  std::map<int, std::optional<Moment>> clean_before_;  // the last clean step at the first error
};

}  // namespace byzccl::health
