// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/step_check.hpp"

#include <unistd.h>

#include <utility>

#include "torch_ext/csrc/common/message_of.hpp"

namespace byzccl::torch::verify {
namespace {

/// The most calls of one operator that a step verifies, without autograd and with it. The first
/// number keeps an evaluation between two steps from being verified in full.
constexpr std::array<std::uint64_t, 2> kMostCalls{1000, 20'000};
/// One in this many calls gets all tests. It is prime, so that a layer's products take turns.
constexpr std::uint64_t kThoroughEvery = 7;
/// With more pending checks, the finished ones are read during the step, to free their events.
constexpr std::size_t kManyPending = 4096;

}  // namespace

std::int64_t total(const VerifiedOperators::Calls& calls) {
  std::int64_t sum = 0;
  for (const auto& [name, count] : calls) sum += count;
  return sum;
}

void operator+=(VerifiedOperators& sum, const VerifiedOperators& more) {
  using V = VerifiedOperators;
  for (const auto& [name, text] : more.evidence) {
    if (!sum.failed.contains(name)) sum.evidence[name] = text;
  }
  for (const auto calls : {&V::verified, &V::unknown, &V::skipped, &V::failed, &V::unrepeatable}) {
    for (const auto& [name, count] : more.*calls) (sum.*calls)[name] += count;
  }
  sum.steps += more.steps;
  sum.in_part += more.in_part;
  sum.in_backward += more.in_backward;
  sum.verified_bytes += more.verified_bytes;
  sum.other_bytes += more.other_bytes;
  if (!more.skip_reason.empty()) sum.skip_reason = more.skip_reason;
}

void record(VerifiedOperators& counts, const std::string& name, const std::string& description,
            const Outcome& outcome) {
  if (outcome.kind == Outcome::kRight) return;
  if (!counts.failed.contains(name)) counts.evidence[name] = description + " " + outcome.evidence;
  ++(outcome.kind == Outcome::kWrong ? counts.failed : counts.unrepeatable)[name];
}

StepCheck::StepCheck(VerifierOptions options, std::int64_t number, std::int64_t errors)
    : step(number),
      options_(std::move(options)),
      errors_(errors),
      random_(static_cast<std::uint64_t>(number)),
      phase_(random_() % kThoroughEvery) {
  counts_.steps = 1;
}

std::optional<CheckOptions> StepCheck::admit(const std::string& name, bool is_training) {
  const std::lock_guard lock(mutex_);
  const std::uint64_t call = calls_[name][is_training ? 1 : 0]++;
  if (call >= kMostCalls[is_training ? 1 : 0]) return std::nullopt;
  return CheckOptions{.max_bytes = options_.max_bytes,
                      .seed = random_(),
                      .is_thorough = errors_ > 0 || call == 0 || call % kThoroughEvery == phase_,
                      .keeps_operands = saves()};
}

void StepCheck::add(const VerifiedOperators& counts,
                    const std::shared_ptr<const PendingCheck>& pending) {
  const std::lock_guard lock(mutex_);
  counts_ += counts;
  errors_ += total(counts.failed);
  if (!pending) return;
  pending_.push_back(pending);
  if (pending_.size() > kManyPending) take_finished(false);
}

std::optional<VerifiedOperators> StepCheck::results(bool wait) {
  const std::lock_guard lock(mutex_);
  take_finished(wait);
  return pending_.empty() ? std::optional(counts_) : std::nullopt;
}

void StepCheck::take_finished(bool wait) {
  for (; !pending_.empty(); pending_.pop_front()) {
    const auto& [name, description, comparisons, done] = *pending_.front();
    try {
      if (wait) done.synchronize();
      if (!done.query()) return;
      record(counts_, name, description, outcome_of(comparisons));
    } catch (const std::exception& error) {
      --counts_.verified[name];
      ++counts_.skipped[name];
      counts_.skip_reason = name + ": " + message_of(error);
    }
  }
}

std::string StepCheck::next_file() {
  std::array<char, 256> host{};
  gethostname(host.data(), host.size() - 1);
  return c10::str(options_.save_operands, "/", host.data(), "-", getpid(), "-step-", step, "-",
                  ++saved, ".pt");
}

}  // namespace byzccl::torch::verify
