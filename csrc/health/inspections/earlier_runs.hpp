// SPDX-License-Identifier: MIT
// The sources that apply what a job's earlier runs have shown: faulty devices, and failures.
// Only the lowest rank reads the run log and the exclude file, because hosts need not share a disk.

#pragma once

#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/inspection.hpp"
#include "csrc/health/ranks.hpp"

namespace byzccl::health {

/// A confirmed device may pass its checks by chance, also after a restart.
struct KnownFaults {
  static constexpr const char* kName = kKnownFaults;

  struct Report {
    std::set<Machine> devices;    ///< as Verdicts::known_faults() on the lowest rank
    std::set<std::string> hosts;  ///< as Verdicts::listed_hosts() there
    int releases = 0;             ///< so far
  };
  /// The first two members are those of Distrusted.
  struct Merged {
    std::vector<int> ranks;
    std::vector<int> identified;
    int releases = 0;  ///< A later release outdates the result.
  };

  static Report report(const Monitor& monitor);
  /// @param all_machines  returns those of all ranks, if that is faster than Ranks::machine
  static Merged merge(const Monitor& monitor, const ByRank<Report>& reports,
                      const std::function<std::vector<Machine>()>& all_machines = {});
  static Findings judge(const Monitor& monitor, std::int64_t step, const Merged& merged);
};
BYZCCL_JSON_FIELDS(KnownFaults::Report, devices, hosts, releases)
BYZCCL_JSON_FIELDS(KnownFaults::Merged, ranks, identified, releases)

/// Refuses a third attempt after two have stopped at the same step from the same start. It has no
/// part in a check.
class RepeatedFailures {
 public:
  static constexpr const char* kName = "repeated failures";

  /// A start is known by its hosts, its weights and its optimizers, because a program need not load
  /// our state. The texts must be equal in another process. Only the log's writer needs them.
  struct Start {
    std::string weights = {};  ///< a hash of those before the first update; empty if unknown
    std::string options = {};  ///< a hash of the optimizers' classes and options
    /// Returns the hash of the weights and the machines, if the run log has another than ours.
    std::function<std::string()> hash = {};
  };

  /// Call it once on all ranks, before the first step. It waits for the lowest rank's answer.
  Findings ask(const Monitor& monitor, const Start& start);
  /// Call it before each Monitor::act().
  Findings before_action(const Monitor& monitor);
  /// Call it from Host::before_stop().
  Findings before_stop(const Monitor& monitor, std::int64_t step, const Start& start) const;

 private:
  bool is_refused_ = false;
};

}  // namespace byzccl::health
