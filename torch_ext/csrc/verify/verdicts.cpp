// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/verdicts.hpp"

#include <algorithm>
#include <cstddef>
#include <iomanip>
#include <locale>
#include <set>
#include <sstream>

#include "torch_ext/csrc/verify/operators.hpp"

namespace byzccl::torch::verify {
namespace {

/// More failing ranks than a host has GPUs point to the software, however large the job is.
constexpr int kMostDefective = 8;
/// A device is confirmed by errors in this many checks, if its peers have passed one of the failed
/// calls as often. The layers of one step repeat a kernel's bug, so their errors count once.
constexpr int kConfirmingChecks = 3;
/// Each other rank on which the operator has failed may be the first sign of a flaky kernel, so it
/// takes this many more failed checks to confirm a device.
constexpr int kChecksPerFailingPeer = 5;
/// Peers that have had other shapes get this many more checks to meet the same bug.
constexpr int kChecksForOtherShapes = 3;
/// Counts from the store are limited, so that their sums cannot overflow.
constexpr std::int64_t kLargestCount = 1'000'000'000;

using RanksByOperator = std::map<std::string, int>;

void write_list(std::ostream& out, const std::vector<std::uint64_t>& list) {
  out << ' ' << list.size();
  for (const std::uint64_t each : list) out << ' ' << each;
}

bool read_list(std::istream& in, std::vector<std::uint64_t>& list) {
  std::size_t size = 0;
  in >> size;
  list.clear();
  for (std::uint64_t each = 0; list.size() < size && in >> each;) list.push_back(each);
  return !in.fail();
}

/// Whether one rank's errors are due to its device. The entries are sorted by their errors.
bool confirms_device(const std::vector<Summary::Entry>& entries, const Summary& all,
                     const RanksByOperator& failing, bool has_peers) {
  const auto have_peers_passed = [&](std::uint64_t call) {
    return all.passed.contains(call) && all.passed.at(call) >= kConfirmingChecks;
  };
  std::set<std::uint64_t> checks_against_peers, checks_of_any_batch;
  std::size_t shapes = 0;
  bool is_confirmed = false;
  for (const Summary::Entry& entry : entries) {
    const int needed = kConfirmingChecks + kChecksPerFailingPeer * (failing.at(entry.name) - 1);
    if (std::ranges::any_of(entry.calls, have_peers_passed)) {
      checks_against_peers.insert(entry.checks.begin(), entry.checks.end());
      is_confirmed |= std::ssize(checks_against_peers) >= needed;
    }
    if (entry.depends_on_batch) continue;
    checks_of_any_batch.insert(entry.checks.begin(), entry.checks.end());
    shapes += entry.calls.size();
    // A custom kernel often has one shape. If no peer exists, its declaration must suffice.
    if (shapes > 1 || (!has_peers && is_declared(entry.name))) {
      is_confirmed |=
          std::ssize(checks_of_any_batch) >= needed + (has_peers ? kChecksForOtherShapes : 0);
    }
  }
  return is_confirmed;
}

/// The reason shows the last entry. It changes with each error, which prolongs the extra checks.
OperatorVerdict verdict_on_errors(const std::vector<Summary::Entry>& entries, bool is_device) {
  std::int64_t errors = 0;
  for (const Summary::Entry& entry : entries) errors += entry.errors;
  const Summary::Entry& shown = entries.back();
  std::string reason =
      c10::str(errors, errors == 1 ? " result was" : " results were", " wrong; ", shown.evidence);
  if (!is_device && !is_launch(shown.name)) {
    reason +=
        ". The cause may be the device or the kernel. If no other verdict follows, use "
        "save_operands, and run `byzccl doctor --operands` on a second device";
  }
  return {shown.rank, is_device ? "device" : "transient", reason, shown.name};
}

}  // namespace

void Summary::merge(const Summary& other) {
  if (other.step < step) slowest = other.slowest;
  step = std::min(step, other.step);
  failed_step = std::max(failed_step, other.failed_step);
  spent_percent = std::max(spent_percent, other.spent_percent);
  entries.insert(entries.end(), other.entries.begin(), other.entries.end());
  for (const auto& [call, checks] : other.passed) passed[call] += checks;
}

std::string Summary::text() const {
  std::ostringstream out;
  out.imbue(std::locale::classic());
  out << step << ' ' << slowest << ' ' << failed_step << ' ' << spent_percent << ' '
      << passed.size();
  for (const auto& [call, checks] : passed) out << ' ' << call << ' ' << checks;
  for (const Entry& each : entries) {
    out << '\n'
        << each.rank << ' ' << each.name << ' ' << each.errors << ' ' << std::quoted(each.evidence)
        << ' ' << each.since << ' ' << each.depends_on_batch;
    write_list(out, each.checks);
    write_list(out, each.calls);
  }
  return out.str();
}

Summary Summary::parse(const std::string& text) {
  std::istringstream in(text);
  in.imbue(std::locale::classic());
  Summary summary;
  std::size_t calls = 0;
  if (!(in >> summary.step >> summary.slowest >> summary.failed_step >> summary.spent_percent >>
        calls)) {
    return {};
  }
  std::uint64_t call = 0;
  for (std::int64_t checks = 0; calls > 0 && in >> call >> checks; --calls) {
    summary.passed[call] = std::clamp<std::int64_t>(checks, 0, kLargestCount);
  }
  Entry each;
  while (in >> each.rank >> each.name >> each.errors >> std::quoted(each.evidence) >> each.since >>
         each.depends_on_batch) {
    if (!read_list(in, each.checks) || !read_list(in, each.calls)) break;
    each.errors = std::clamp<std::int64_t>(each.errors, 0, kLargestCount);
    summary.entries.push_back(each);
  }
  return summary;
}

std::map<int, OperatorVerdict> verdicts_of(const Summary& summary, int ranks) {
  RanksByOperator failing, varying;
  std::map<int, std::vector<Summary::Entry>> by_rank;
  for (const Summary::Entry& entry : summary.entries) {
    ++varying[entry.name];
    if (entry.errors > 0) ++failing[entry.name];
    by_rank[entry.rank].push_back(entry);
  }
  const auto are_most = [&](int count) { return 2 * count > ranks || count > kMostDefective; };
  const auto is_software = [&](const Summary::Entry& entry) {
    return entry.errors > 0 && failing[entry.name] > 1 && are_most(failing[entry.name]);
  };

  std::map<int, OperatorVerdict> verdicts;
  for (auto& [rank, entries] : by_rank) {
    OperatorVerdict verdict;
    std::vector<Summary::Entry> own_errors;
    std::ranges::stable_sort(entries, {}, &Summary::Entry::errors);  // The last entry is shown.
    for (const Summary::Entry& entry : entries) {
      const std::string& name = entry.name;
      if (is_tentative(name)) {
        if (verdict.outcome == "software") continue;
        verdict = {rank, "inconclusive",
                   entry.evidence +
                       ", but the verification of kernel launches has not been validated on a GPU",
                   name};
      } else if (is_software(entry)) {
        // The ranks get the same reason, so that one warning names them all.
        const auto example = std::ranges::find_if(
            summary.entries, [&](auto& other) { return other.name == name && other.errors > 0; });
        verdict = {rank, "software",
                   c10::str("an operator fails on ", failing[name], " of ", ranks,
                            " ranks, so look at its kernel: ", example->evidence),
                   name};
      } else if (entry.errors > 0) {
        own_errors.push_back(entry);
      } else if (!are_most(varying[name])) {
        verdict = {rank, "inconclusive",
                   entry.evidence + ", which is within rounding, but does not happen on most ranks",
                   name};
      }
    }
    if (!own_errors.empty()) {
      verdict =
          verdict_on_errors(own_errors, confirms_device(own_errors, summary, failing, ranks > 1));
    }
    if (!verdict.outcome.empty()) verdicts[rank] = verdict;
  }
  return verdicts;
}

}  // namespace byzccl::torch::verify
