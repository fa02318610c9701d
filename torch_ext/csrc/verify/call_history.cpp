// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/call_history.hpp"

#include <algorithm>
#include <cstddef>

namespace byzccl::torch::verify {
namespace {

/// Shapes may vary without end, so the counts of an operator begin again after this many.
constexpr std::size_t kMostShapes = 4096;
/// An entry of a summary has at most this many checks and calls. No verdict needs more checks.
constexpr std::size_t kListedChecks = 48, kListedCalls = 16;
/// An error expires after this many checks, so that those of a long job do not add up.
constexpr std::uint64_t kRememberedChecks = 1000;
/// A call that a smaller share of an operator's checks has had belongs to particular batches.
constexpr double kUsualShare = 0.8;

}  // namespace

std::int64_t CallHistory::Uses::checks_of(std::uint64_t call) const {
  const auto found = calls.find(call);
  return found == calls.end() ? 0 : found->second;
}

void CallHistory::add(const CheckedCalls& check) {
  ++checks_;
  for (auto& [name, errors] : errors_) {
    std::erase_if(errors.checks, [&](auto each) { return each + kRememberedChecks <= checks_; });
    if (errors.checks.empty()) errors = {};
  }
  for (const auto& [name, calls] : check) {
    Uses& uses = uses_[name];
    if (uses.calls.size() > kMostShapes) uses = {};
    ++uses.checks;
    std::vector<std::uint64_t> failed;
    for (const auto& [call, has_failed] : calls) {
      ++uses.calls[call];
      if (has_failed) failed.push_back(call);
    }
    if (failed.empty()) continue;

    Errors& errors = errors_[name];
    const auto is_repeated = [&now = calls](std::uint64_t call) { return now.contains(call); };
    if (!errors.calls.empty() && std::ranges::none_of(errors.calls, is_repeated)) {
      errors.have_spread = true;
    }
    if (errors.checks.size() == kListedChecks) errors.checks.erase(errors.checks.begin());
    errors.checks.push_back(checks_);
    for (const std::uint64_t call : failed) {
      if (errors.calls.size() < kListedCalls && !std::ranges::contains(errors.calls, call)) {
        errors.calls.push_back(call);
      }
    }
  }
}

void CallHistory::read(const Summary& all) {
  failed_anywhere_.clear();
  for (const Summary::Entry& entry : all.entries) {
    failed_anywhere_[entry.name].insert(entry.calls.begin(), entry.calls.end());
  }
}

void CallHistory::write(Summary& own) const {
  const auto has_expired = [&](const std::string& name) {
    return errors_.contains(name) && errors_.at(name).checks.empty();
  };
  std::erase_if(own.entries, [&](const Summary::Entry& entry) { return has_expired(entry.name); });
  for (Summary::Entry& entry : own.entries) {
    if (!errors_.contains(entry.name)) continue;
    const Errors& errors = errors_.at(entry.name);
    const Uses& uses = uses_.at(entry.name);
    const auto is_usual = [&](std::uint64_t call) {
      return static_cast<double>(uses.checks_of(call)) >=
             kUsualShare * static_cast<double>(uses.checks);
    };
    entry.checks = errors.checks;
    entry.span = static_cast<std::int64_t>(checks_ - errors.checks.front()) + 1;
    entry.calls = errors.calls;
    entry.depends_on_batch = !errors.have_spread && std::ranges::none_of(errors.calls, is_usual);
  }
  for (const auto& [name, calls] : failed_anywhere_) {
    if ((errors_.contains(name) && !has_expired(name)) || !uses_.contains(name)) continue;
    for (const std::uint64_t call : calls) {
      if (const std::int64_t checks = uses_.at(name).checks_of(call)) own.passed[call] = checks;
    }
  }
}

}  // namespace byzccl::torch::verify
