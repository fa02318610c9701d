// SPDX-License-Identifier: MIT
// What a training job learns about the health of its ranks, and the errors that can stop it.
// docs/guide/operations.md says how to act on them.

#pragma once

#include <byzccl/error.hpp>
#include <compare>
#include <cstdint>
#include <limits>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

namespace byzccl {
namespace health {

/// A rank's host and GPU, as the rank reports them.
struct Machine {
  std::string host;
  std::string gpu = {};  ///< the UUID, as `nvidia-smi -L` lists it; empty on the CPU

  /// Shortens the UUID, as in "node-17 GPU-ab12cd34".
  std::string text() const;
  auto operator<=>(const Machine&) const = default;
};

/// What follows a confirmed fault. Python calls these "warn", "raise" and "raise_if_damaged".
enum class OnFault : std::uint8_t {
  kWarn,
  kThrow,           ///< A faulty device, a wrong collective or a damaged model stops the job.
  kThrowIfDamaged,  ///< The job stops only if nothing but a checkpoint can help.
};

/// The rank of a verdict that blames no device.
inline constexpr int kNoRank = -1;

/// The outcome of a check for one rank. It is the same on all ranks.
struct Verdict {
  std::int64_t step = 0;
  int rank = kNoRank;  ///< in the process group
  std::string host = {};
  std::string gpu = {};
  /// "healthy", "data", "software", "transient", "device", "collective", "damage" or "inconclusive"
  std::string outcome = {};
  std::string reason = {};
  std::string parameter = {};  ///< the first one that the error has reached, if that is known
  int job_rank = kNoRank;
  std::string operator_name = {};  ///< the operator or collective whose result was wrong
  std::optional<std::int64_t> last_clean_step = std::nullopt;
  std::optional<double> last_clean_time = std::nullopt;  ///< a Unix time before that step's update
  std::vector<int> differing_ranks = {};  ///< those of the job whose result of a collective differs
  std::optional<std::int64_t> last_clean_optimizer_step = std::nullopt;
  std::vector<std::string> not_covered = {};  ///< what the checks say nothing about

  bool operator==(const Verdict&) const = default;
};

/// How outliers are identified, and what is done about them. byzccl.watch() has the same options.
struct WatchOptions {
  enum class Policy : std::uint8_t { kWarn, kIgnore, kThrow };

  /// A rank is an outlier if its reach exceeds this many times the typical one.
  double threshold = 9;
  /// A rank becomes a suspect if it is an outlier in `k` of the last `m` steps.
  std::int64_t k = 3;
  std::int64_t m = 20;
  /// kIgnore leaves out a suspect's gradient until it is released. kThrow throws SuspectError.
  Policy policy = Policy::kWarn;
  /// Whether more suspects than the rule tolerates cause a SuspectError, and not only a warning.
  bool throws_on_excess = false;
};

/// The record of one rank's gradients. Python's RankRecord describes the fields at length.
struct RankRecord {
  static constexpr double kUnknown = std::numeric_limits<double>::quiet_NaN();

  int rank = 0;  ///< in the process group, or the number of a voter
  std::string host = {};
  std::string gpu = {};
  std::optional<std::int64_t> suspect_since =
      std::nullopt;  ///< It has none unless it is a suspect.
  bool ignored = false;
  double exclusion_rate = 0;  ///< the share of the steps in which it got no weight
  std::int64_t streak = 0;    ///< the latest steps in a row in which it was an outlier
  double score = kUnknown;
  double reach = kUnknown;
  double times_farther = kUnknown;  ///< how many times farther away than most it was last
  std::int64_t not_finite = 0;      ///< the steps in which its gradient was not finite
  std::optional<std::int64_t> first_bad_step = std::nullopt;
  int recently = 0;                ///< in how many of the last m steps it was an outlier
  std::string bad_parameter = {};  ///< the first one whose gradient was not finite
  std::optional<int> bad_bucket = std::nullopt;
  int bad_parameters = 0;
  std::string kind = "rank";                 ///< or "voter" or "replica"
  std::optional<int> member = std::nullopt;  ///< the rank that explains a voter's deviation
  std::string reason = {};                   ///< why it became a suspect
  std::string deviating_parameter = {};
  int zeros = 0;  ///< in how many of the last m steps only its gradient was zero
  int huge_outliers = 0;
  double flagged_rate = 0;  ///< the share of the steps in which the rule treated it as an outlier
  bool enforced = true;
  std::string verdict = {};  ///< the outcome of its last check that was not "healthy"
  std::optional<int> job_rank = std::nullopt;
  bool only_warns = false;  ///< whether unusual data would give the same evidence
};

}  // namespace health

/// OnFault stops the job for a faulty device. All ranks throw it before the same step.
class FaultyDeviceError : public Error {
 public:
  /// The exit status with which Python's `byzccl run` ends in this case.
  static constexpr int kExitCode = 86;

  FaultyDeviceError(const std::string& message, std::vector<health::Verdict> verdicts,
                    std::optional<std::int64_t> last_clean_step)
      : Error(message),
        verdicts_(std::make_shared<const std::vector<health::Verdict>>(std::move(verdicts))),
        last_clean_step_(last_clean_step) {}
  const std::vector<health::Verdict>& verdicts() const noexcept { return *verdicts_; }
  /// Resume from a checkpoint of at most so many steps. There is none if no check has passed.
  std::optional<std::int64_t> last_clean_step() const noexcept { return last_clean_step_; }

 private:
  std::shared_ptr<const std::vector<health::Verdict>> verdicts_;
  std::optional<std::int64_t> last_clean_step_;
};

/// OnFault stops the job for the wrong result of a collective.
class CollectiveError : public FaultyDeviceError {
 public:
  using FaultyDeviceError::FaultyDeviceError;
};

/// OnFault stops the job, because the model is damaged and only a checkpoint can help.
class DamagedModelError : public FaultyDeviceError {
 public:
  using FaultyDeviceError::FaultyDeviceError;
};

/// WatchOptions stops the job for suspects.
class SuspectError : public Error {
 public:
  SuspectError(const std::string& message, std::vector<int> suspects)
      : Error(message), suspects_(std::move(suspects)) {}
  /// Their ranks in the process group, ascending.
  const std::vector<int>& suspects() const noexcept { return suspects_; }

 private:
  std::vector<int> suspects_;
};

}  // namespace byzccl
