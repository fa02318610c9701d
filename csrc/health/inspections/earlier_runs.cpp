// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/earlier_runs.hpp"

#include <algorithm>
#include <byzccl/clock.hpp>
#include <byzccl/error.hpp>
#include <byzccl/pause.hpp>
#include <chrono>
#include <map>
#include <optional>
#include <set>
#include <tuple>
#include <utility>
#include <vector>

#include "csrc/health/monitor.hpp"
#include "csrc/store/gather.hpp"

namespace byzccl::health {
namespace {

/// The others wait so long for the lowest rank to say whether the job may start.
constexpr std::chrono::seconds kPatienceAtStart{60};

int releases_so_far(const Monitor& monitor) {
  int total = 0;
  for (const auto& [job_rank, count] : monitor.record().releases()) total += count;
  return total;
}

std::vector<Machine> machines_by_rank(const Ranks& ranks) {
  std::vector<Machine> machines;
  machines.reserve(ranks.job_ranks.size());
  for (int rank = 0; rank < ranks.size(); ++rank) machines.push_back(ranks.machine(rank));
  return machines;
}

/// Run logs store it, so it is FNV-1a, which unlike std::hash is the same in every build.
std::string hash_of_start(const Monitor& monitor, const RepeatedFailures::Start& start) {
  if (start.hash) return start.hash();
  std::vector<Machine> machines = machines_by_rank(monitor.ranks());
  std::ranges::sort(machines);
  std::uint64_t hash = 0xcbf29ce484222325;
  for (const char each : json_text(Json::array({start.weights, machines})))
    hash = (hash ^ static_cast<unsigned char>(each)) * 0x100000001b3;
  return concat(std::hex, hash);
}

/// Returns the log's entry on the last attempt if that had this start, or else null.
Json attempt_from(const Monitor& monitor, const RepeatedFailures::Start& start) {
  if (monitor.verdicts().last_attempt().empty() || start.weights.empty()) return {};
  const Json hash = hash_of_start(monitor, start);
  const Json& last = monitor.verdicts().last_attempt();
  if (field(last, "start") != hash || releases_so_far(monitor) > 0) return {};
  // Logs of 0.7.0 lack the options.
  if (last.contains("options") && last.at("options") != Json(start.options)) return {};
  return last;
}

/// Returns the lowest rank's text. If that is late, all ranks get that of another.
std::string answer_of_lowest(const Monitor& monitor, const std::string& own) {
  const Deadline began = Clock::now();
  std::optional<std::string> text;
  // Each turn calls the host, which may want to handle a signal.
  while (!text && monitor.reporter().store() != nullptr && !monitor.ranks().speaks()) {
    const Clock::duration waited = Clock::now() - began;
    if (waited >= kPatienceAtStart) break;
    monitor.reporter().block(
        [&, store = monitor.reporter().store(), size = monitor.ranks().size()] {
          try {
            text = store->get("start");
          } catch (const Error&) {
            text = own;
          }
          if (!text) pause_for(poll_pause(size, waited));
        });
  }
  return text ? *text : monitor.reporter().first_in_store("start", own);
}

}  // namespace

KnownFaults::Report KnownFaults::report(const Monitor& monitor) {
  if (!monitor.ranks().speaks()) return {{}, {}, releases_so_far(monitor)};
  const Verdicts& verdicts = monitor.verdicts();
  return {verdicts.known_faults(), verdicts.listed_hosts(), releases_so_far(monitor)};
}

KnownFaults::Merged KnownFaults::merge(const Monitor& monitor, const ByRank<Report>& reports,
                                       const std::function<std::vector<Machine>()>& all_machines) {
  const auto order = [](const Report& x) { return std::tie(x.devices, x.hosts, x.releases); };
  Report most;
  for (const auto& [rank, report] : reports) {
    if (order(most) < order(*report)) most = *report;
  }
  const auto& [devices, hosts, releases] = most;
  std::vector<int> ranks;
  std::vector<int> identified;
  if (!devices.empty() || !hosts.empty()) {  // It may have to read the machines from the store.
    const std::vector<Machine> machines =
        all_machines ? all_machines() : machines_by_rank(monitor.ranks());
    std::map<Machine, int> sharers;
    std::set<std::string> unexplained = hosts;  // A faulty device is why its host is listed.
    for (const Machine& each : machines) {
      ++sharers[each];
      if (devices.contains(each)) unexplained.erase(each.host);
    }
    for (int rank = 0; rank < std::ssize(machines); ++rank) {
      const Machine& own = machines[rank];
      if (devices.contains(own) || unexplained.contains(own.host)) ranks.push_back(rank);
      if (devices.contains(own) && sharers[own] == 1) identified.push_back(rank);
    }
  }
  return {ranks, identified, releases};
}

Findings KnownFaults::judge(const Monitor& monitor, std::int64_t step, const Merged& merged) {
  if (merged.ranks.empty()) return {Passed{step}};
  if (merged.releases != releases_so_far(monitor)) return {NotCovered{.blocks = true}};
  return {Distrusted{step, merged.ranks, merged.identified}};
}

Findings RepeatedFailures::ask(const Monitor& monitor, const Start& start) {
  const Json last = attempt_from(monitor, start);
  const Json own = Json::array({field(last, "failed_at"), field(last, "recurs") == Json(true)});
  const Json answer = parse_json(answer_of_lowest(monitor, json_text(own)));
  is_refused_ = answer.at(1).get<bool>();
  if (!is_refused_) return {};
  const Json values = {{"at", answer.at(0)}, {"case", "third"}};
  return {Damaged{0, {"repeated-failure", std::nullopt, values}}};
}

Findings RepeatedFailures::before_action(const Monitor& monitor) {
  if (!is_refused_ || releases_so_far(monitor) == 0) return {};
  is_refused_ = false;
  return {Passed{0}};
}

/// A stop for a distrusted host has a known cause, and says nothing about this start.
Findings RepeatedFailures::before_stop(const Monitor& monitor, std::int64_t step,
                                       const Start& start) const {
  if (is_refused_ || !monitor.reporter().log().is_open()) return {};
  if (monitor.record().damage().count(kKnownFaults) > 0) return {};
  const bool recurs = field(attempt_from(monitor, start), "failed_at") == Json(step);
  Findings found;
  if (recurs)
    found.emplace_back(Notice{"repeated-failure", step, {{"at", step}, {"case", "second"}}});
  const Json fields = {{"start", hash_of_start(monitor, start)},
                       {"options", start.options},
                       {"failed_at", step},
                       {"recurs", recurs}};
  found.emplace_back(Entry{"attempt", fields});
  return found;
}

}  // namespace byzccl::health
