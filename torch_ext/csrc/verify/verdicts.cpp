// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/verdicts.hpp"

#include <algorithm>
#include <iomanip>
#include <locale>
#include <sstream>

#include "torch_ext/csrc/verify/step_check.hpp"

namespace byzccl::torch::verify {
namespace {

/// More failing ranks than a host has GPUs point to the software, however large the job is.
constexpr int kMostDefective = 8;
/// Each other rank on which the operator has failed may be the first sign of a flaky kernel, so it
/// takes this many more errors to confirm a device.
constexpr std::int64_t kErrorsPerPeer = 5;

}  // namespace

void Summary::merge(const Summary& other) {
  if (other.step < step) slowest = other.slowest;
  step = std::min(step, other.step);
  failed_step = std::max(failed_step, other.failed_step);
  spent_percent = std::max(spent_percent, other.spent_percent);
  entries.insert(entries.end(), other.entries.begin(), other.entries.end());
}

std::string Summary::text() const {
  std::ostringstream out;
  out.imbue(std::locale::classic());
  out << step << ' ' << slowest << ' ' << failed_step << ' ' << spent_percent;
  for (const auto& [rank, name, errors, evidence, since] : entries) {
    out << '\n'
        << rank << ' ' << name << ' ' << errors << ' ' << std::quoted(evidence) << ' ' << since;
  }
  return out.str();
}

Summary Summary::parse(const std::string& text) {
  std::istringstream in(text);
  in.imbue(std::locale::classic());
  Summary summary;
  if (!(in >> summary.step >> summary.slowest >> summary.failed_step >> summary.spent_percent)) {
    return {};
  }
  for (Entry each;
       in >> each.rank >> each.name >> each.errors >> std::quoted(each.evidence) >> each.since;) {
    each.errors = std::clamp<std::int64_t>(each.errors, 0, 1'000'000'000);
    summary.entries.push_back(each);
  }
  return summary;
}

std::map<int, OperatorVerdict> verdicts_of(const Summary& summary, int ranks) {
  std::map<std::string, int> failing, varying;  // the numbers of ranks, by operator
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
    std::int64_t errors = 0;
    std::ranges::stable_sort(entries, {}, &Summary::Entry::errors);  // The last entry is shown.
    for (const Summary::Entry& entry : entries) {
      const std::string& name = entry.name;
      if (is_software(entry)) {
        if (errors > 0) continue;
        // The ranks get the same reason, so that one warning names them all.
        const auto example = std::ranges::find_if(
            summary.entries, [&](auto& other) { return other.name == name && other.errors > 0; });
        verdict = {rank, "software",
                   c10::str("an operator fails on ", failing[name], " of ", ranks,
                            " ranks, so look at its kernel: ", example->evidence),
                   name};
      } else if (entry.errors > 0) {
        errors += entry.errors;
        const bool is_device = errors >= kConfirmingErrors + kErrorsPerPeer * (failing[name] - 1);
        verdict = {rank, is_device ? "device" : "transient",
                   c10::str(errors, errors == 1 ? " result was" : " results were", " wrong; ",
                            entry.evidence),
                   name};
      } else if (!are_most(varying[name])) {
        verdict = {rank, "inconclusive",
                   entry.evidence + ", which is within rounding, but does not happen on most ranks",
                   name};
      }
    }
    if (!verdict.outcome.empty()) verdicts[rank] = verdict;
  }
  return verdicts;
}

}  // namespace byzccl::torch::verify
