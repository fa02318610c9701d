// SPDX-License-Identifier: MIT
// How a communicator executes its calls. resolve() makes every decision that follows from the
// options, and the code below it reads only the Path.

#pragma once

#include <byzccl/options.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "csrc/base/job_ranks.hpp"

namespace byzccl {

enum class ExecutorKind : std::uint8_t {
  kQueued,   ///< A thread of the communicator runs the calls.
  kPlanned,  ///< The calling thread launches them on a device.
};

/// The message size at which the transfer takes longer than its launch: 4 MiB, or 32 MiB between
/// devices, where a launch costs the host 30 to 60 us and NVLink moves 13 to 27 MB in that time.
constexpr std::size_t worthwhile_bytes(bool on_device) {
  return std::size_t{on_device ? 32U : 4U} << 20;
}

/// Gives a warning to `on_warning`, or else its text to `warn`.
inline void give_warning(const CommunicatorOptions& options, const Warning& warning) {
  if (options.on_warning) return options.on_warning(warning);
  if (options.warn) options.warn(warning.text());
}

struct Path {
  // These are the options of the same name, validated and with their defaults resolved. The ranks
  // compare them in their headers, except for those in the second block.
  Algorithm algorithm = Algorithm::kSharded;
  Integrity integrity = Integrity::kNone;
  double audit_rate = 0;
  Fused fused = Fused::kNever;
  bool planned = false;
  bool prefers_plans = false;  ///< It is set only where it has an effect.
  bool tests_results = false;  ///< likewise
  int parts = 1;
  int ranks_per_voter = 1;
  std::size_t chunk_bytes = worthwhile_bytes(false);
  std::int64_t first_step = 0;

  std::chrono::milliseconds timeout = CommunicatorOptions().timeout;
  std::string fused_table = {};
  std::optional<std::uint64_t> sketch_seed = std::nullopt;  ///< It is set only for `sketched`.
  /// Any thread may call it. It is never null, and it does not throw.
  std::function<void(const Warning&)> warn = [](const Warning&) {};
  JobRanks job_ranks = {};

  // These follow from the options, the ranks and the device.
  int voters = 0;     ///< of all subgroups; 0 if the ranks are not known
  int subgroups = 1;  ///< The rule decides within each (byzccl/subgroups.hpp).
  ExecutorKind executor = ExecutorKind::kQueued;
  /// Whether a repeated call sends the number of its plan instead of a header. On the host it does
  /// only if summaries travel with the number.
  bool uses_plans = false;
  /// Whether the summaries of `sketched` travel with that number.
  bool plan_check_has_summaries = false;
  /// Whether the sum of a bucket under `sketched` may still be in flight when the next one begins.
  bool overlaps_sums = false;
  /// Whether a header is sent while the bucket before is in flight. Under `sketched`, the summary
  /// travels beside it.
  bool sends_ahead = false;
  /// Whether the result of a bucket that has its own decision may be final before the exchange
  /// ends.
  bool announces_results = false;
  /// Whether `sharded` decides for each bucket under guarded_mean and clipped_mean.
  bool sharded_decides_per_bucket = false;
  /// Whether `sharded` may use the transport's all-gather, in which other ranks relay the result
  /// and could alter it.
  bool trusts_relays = false;
  /// The same, but only in an exchange whose buckets the ranks have agreed on at once.
  bool relays_agreed_buckets = false;
  /// Whether the ranks that hold the same part get their own collectives from the transport.
  bool splits_transport = false;
  /// Whether calls are fused where the devices allow it. Only Ballot::exact can fuse others.
  bool may_fuse = false;
  /// Whether a fused call may work in place, for which its header gives the vector's address.
  bool fuses_in_place = true;
  /// Whether finish() exchanges headers even if all ranks have announced their last bucket. In a
  /// ring they keep a rank that has received everything from finishing alone when another dies.
  bool confirms_finish = false;

  /// The number of consecutive ranks that together hold one input vector of the rule.
  int ranks_per_vector() const { return parts * ranks_per_voter; }
  bool has_voters() const { return ranks_per_voter > 1; }
  bool has_subgroups() const { return subgroups > 1; }
  /// The rule's n. Some subgroups may have one more voter.
  int voters_of_rule() const { return voters / subgroups; }
  bool is_checked() const { return integrity != Integrity::kNone; }
};

}  // namespace byzccl
