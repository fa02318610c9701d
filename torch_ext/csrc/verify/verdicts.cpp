// SPDX-License-Identifier: MIT
// A kernel can be flaky on healthy devices, and only for some shapes. Under dynamic padding, one
// rank may meet such a shape long before the others, in all its layers at once. So the verdict
// "device" counts failed checks and not wrong results. It also needs evidence against the kernel:
// other ranks have passed one of the failed calls, or the errors have several operators or shapes.
// Without that, the verdict stays "transient".
//
// Ranks count for each other only if they fail at similar rates, so transient errors elsewhere do
// not clear a device that keeps failing. No method can tell a faulty device from a kernel that
// fails only on one rank's data.

#include "torch_ext/csrc/verify/verdicts.hpp"

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <set>
#include <utility>

#include "torch_ext/csrc/verify/fields.hpp"
#include "torch_ext/csrc/verify/operators.hpp"

namespace byzccl::torch::verify {
namespace {

/// More failing ranks than a host has GPUs point to the software, however large the job is.
constexpr int kMostDefective = 8;
/// A device is confirmed by errors in this many checks, if its peers have passed one of the failed
/// calls as often. The layers of one step repeat a kernel's bug, so their errors count once.
constexpr int kConfirmingChecks = 3;
/// A proof takes this many. A kernel that is equally flaky on n ranks strikes one of them so often
/// before any other with a probability of n^-11, whereas with three checks it is n^-2.
constexpr int kProvingChecks = 12;
/// Each other rank on which the operator has failed may be the first sign of a flaky kernel, so it
/// takes this many more failed checks to confirm a device.
constexpr int kChecksPerFailingPeer = 5;
/// Peers that have had other shapes get this many more checks to meet the same bug.
constexpr int kChecksForOtherShapes = 3;
/// A rank stands out if its failed checks are this improbable at the rate of its failing peers.
constexpr double kChance = 1e-8;

bool are_most(int count, int ranks) { return 2 * count > ranks || count > kMostDefective; }

/// Counts the ranks that fail an operator, and tells apart those that do so far more often.
class FailingRanks {
 public:
  FailingRanks(const Summary& summary, int ranks, bool needs_proof)
      : ranks_(ranks), needs_proof_(needs_proof) {
    for (const Summary::Entry& entry : summary.entries) {
      if (entry.errors == 0) continue;
      Totals& totals = by_operator_[entry.name];
      ++totals.ranks;
      totals.failed += static_cast<double>(entry.checks.size());
      totals.checks += static_cast<double>(entry.span);
    }
    for (const Summary::Entry& entry : summary.entries) {
      if (entry.errors > 0 && stands_out(entry)) ++by_operator_.at(entry.name).standing_out;
    }
  }

  /// Returns how many ranks fail at a rate like that of this entry with errors, its own included.
  int like(const Summary::Entry& entry) const {
    const Totals& totals = by_operator_.at(entry.name);
    if (are_most(totals.standing_out, ranks_)) return totals.ranks;
    // A kernel's rate of errors may depend on a rank's data.
    if (needs_proof_ && 2 * totals.ranks > ranks_) return totals.ranks;
    return stands_out(entry) ? totals.standing_out : totals.ranks - totals.standing_out;
  }

 private:
  struct Totals {
    int ranks = 0, standing_out = 0;
    double failed = 0, checks = 0;
  };

  /// Each peer counts from its first error on, because a kernel may begin to fail at any time.
  bool stands_out(const Summary::Entry& entry) const {
    const Totals& totals = by_operator_.at(entry.name);
    const auto failed = static_cast<double>(entry.checks.size());
    const auto span = static_cast<double>(entry.span);
    if (span < failed || totals.checks <= span || totals.failed <= failed) return false;
    const double rate = (totals.failed - failed) / (totals.checks - span);
    double log_chance =
        std::log(totals.ranks);  // The bound is ranks * C(span, failed) * rate^failed.
    for (std::size_t i = 0; i < entry.checks.size(); ++i) {
      const auto before = static_cast<double>(i);
      log_chance += std::log(rate * (span - before) / (before + 1));
    }
    return log_chance < std::log(kChance);
  }

  int ranks_;
  bool needs_proof_;
  std::map<std::string, Totals> by_operator_;
};

std::string text_of_list(const std::vector<std::uint64_t>& list) {
  FieldWriter out;
  for (const std::uint64_t each : list) out << static_cast<std::int64_t>(each);
  return std::move(out.bytes);
}

std::vector<std::uint64_t> parse_list(std::string_view text) {
  std::vector<std::uint64_t> list;
  for (FieldReader in(text); in.has_more();) list.push_back(in.number());
  return list;
}

/// The matrix products share their kernels.
bool have_one_kernel(const std::vector<Summary::Entry>& entries) {
  return entries.size() == 1 ||
         std::ranges::all_of(entries, [](const auto& each) { return each.name.ends_with("mm"); });
}

/// Whether one rank's errors are due to its device. The entries are sorted by their errors.
bool confirms_device(const std::vector<Summary::Entry>& entries, const Summary& all,
                     const FailingRanks& failing, bool has_peers, bool needs_proof) {
  if (needs_proof && !has_peers && have_one_kernel(entries)) return false;
  const int least = needs_proof ? kProvingChecks : kConfirmingChecks;
  const auto have_peers_passed = [&](std::uint64_t call) {
    return all.passed.contains(call) && all.passed.at(call) >= kConfirmingChecks;
  };
  std::set<std::uint64_t> checks_against_peers, checks_of_any_batch;
  std::size_t shapes = 0;
  bool is_confirmed = false;
  for (const Summary::Entry& entry : entries) {
    const int needed = least + kChecksPerFailingPeer * (failing.like(entry) - 1);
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

/// The reason shows the last entry.
RankVerdict verdict_on_errors(const std::vector<Summary::Entry>& entries, bool is_device) {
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
  return {{shown.rank, is_device ? "device" : "transient", reason, shown.name}, errors};
}

}  // namespace

void Summary::merge(const Summary& other) {
  if (other.step < step) slowest = other.slowest;
  step = std::min(step, other.step);
  failed_step = std::max(failed_step, other.failed_step);
  spent_percent = std::max(spent_percent, other.spent_percent);
  entries.insert(entries.end(), other.entries.begin(), other.entries.end());
  if (breakdown.empty()) breakdown = other.breakdown;
  for (const auto& [call, checks] : other.passed) passed[call] += checks;
}

std::string Summary::text() const {
  FieldWriter out, calls;
  for (const auto& [call, checks] : passed) calls << static_cast<std::int64_t>(call) << checks;
  out << step << slowest << failed_step << spent_percent << breakdown << calls.bytes;
  for (const Entry& each : entries) {
    out << each.rank << each.name << each.errors << each.evidence << each.since
        << text_of_list(each.checks) << text_of_list(each.calls) << (each.depends_on_batch ? 1 : 0)
        << each.span;
  }
  return std::move(out.bytes);
}

Summary Summary::parse(std::string_view text) {
  Summary summary;
  FieldReader in(text);
  summary.step = in.number();
  summary.slowest = static_cast<int>(in.count());
  summary.failed_step = in.number();
  summary.spent_percent = static_cast<int>(in.count());
  summary.breakdown = in.text();
  for (FieldReader calls(in.text()); calls.has_more();) {
    std::int64_t& checks = summary.passed[calls.number()];
    checks = calls.count();
  }
  while (in.has_more()) {
    summary.entries.push_back({.rank = static_cast<int>(in.number()),
                               .name = std::string(in.text()),
                               .errors = in.count(),
                               .evidence = std::string(in.text()),
                               .since = in.number(),
                               .checks = parse_list(in.text()),
                               .calls = parse_list(in.text()),
                               .depends_on_batch = in.number() != 0,
                               .span = in.count()});
  }
  return in.has_overrun() ? Summary() : summary;
}

std::map<int, RankVerdict> verdicts_of(const Summary& summary, int ranks, bool needs_proof) {
  const FailingRanks failing(summary, ranks, needs_proof);
  std::map<std::string, int> varying;
  std::map<int, std::vector<Summary::Entry>> by_rank;
  for (const Summary::Entry& entry : summary.entries) {
    ++varying[entry.name];
    by_rank[entry.rank].push_back(entry);
  }
  const auto is_software = [&](const Summary::Entry& entry) {
    return entry.errors > 0 && failing.like(entry) > 1 && are_most(failing.like(entry), ranks);
  };

  std::map<int, RankVerdict> verdicts;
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
                   c10::str("an operator fails on ", failing.like(entry), " of ", ranks,
                            " ranks, so look at its kernel: ", example->evidence),
                   name};
      } else if (entry.errors > 0) {
        own_errors.push_back(entry);
      } else if (!are_most(varying[name], ranks)) {
        verdict = {rank, "inconclusive",
                   entry.evidence + ", which is within rounding, but does not happen on most ranks",
                   name};
      }
    }
    if (!own_errors.empty()) {
      verdicts[rank] = verdict_on_errors(
          own_errors, confirms_device(own_errors, summary, failing, ranks > 1, needs_proof));
    } else if (!verdict.outcome.empty()) {
      verdicts[rank] = {verdict};
    }
  }
  return verdicts;
}

}  // namespace byzccl::torch::verify
