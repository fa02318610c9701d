// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/step_check.hpp"

#include <unistd.h>

#include <algorithm>
#include <new>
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
constexpr int kMostFiles = 3;
/// Torch waits for the device and empties its cache before it reports a lack of memory. So the
/// full limit is tried again only after this many checks without one.
constexpr std::int64_t kChecksUntilFullLimit = 10;
constexpr int kMostHalvings = 30;
/// The step of a model that is no longer trained never ends, although the thread may train another.
constexpr int kMostPasses = 64;

/// The CPU's allocator and operators that are written in Python throw no type of their own.
bool is_lack_of_memory(const std::exception& error) {
  if (dynamic_cast<const c10::OutOfMemoryError*>(&error) != nullptr) return true;
  if (dynamic_cast<const std::bad_alloc*>(&error) != nullptr) return true;
  const std::string message = message_of(error);
  return std::ranges::any_of(std::array{"MemoryError", "out of memory", "can't allocate memory"},
                             [&](const char* text) { return message.contains(text); });
}

}  // namespace

void Breakdown::note(const std::string& reason) {
  std::call_once(once_, [&] {
    reason_ = reason.empty() ? "a check has failed" : reason.substr(0, reason.find('\n'));
    has_happened_ = true;
  });
}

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
  for (const auto calls :
       {&V::verified, &V::unknown, &V::skipped, &V::failed, &V::unrepeatable, &V::unseen}) {
    for (const auto& [name, count] : more.*calls) (sum.*calls)[name] += count;
  }
  sum.steps += more.steps;
  sum.in_part += more.in_part;
  sum.in_backward += more.in_backward;
  sum.verified_bytes += more.verified_bytes;
  sum.other_bytes += more.other_bytes;
  sum.unsampled_bytes += more.unsampled_bytes;
  if (!more.skip_reason.empty()) sum.skip_reason = more.skip_reason;
}

void record(VerifiedOperators& counts, const std::string& name, const std::string& description,
            const Outcome& outcome) {
  if (outcome.kind == Outcome::kRight) return;
  if (!counts.failed.contains(name)) counts.evidence[name] = description + " " + outcome.evidence;
  ++(outcome.kind == Outcome::kWrong ? counts.failed : counts.unrepeatable)[name];
}

StepCheck::StepCheck(VerifierOptions options, std::int64_t number, std::int64_t errors,
                     std::shared_ptr<Resources> resources)
    : step(number),
      options_(std::move(options)),
      resources_(std::move(resources)),
      errors_(errors),
      random_(static_cast<std::uint64_t>(number)),
      phase_(random_() % kThoroughEvery) {
  counts_.steps = 1;
  if (++resources_->checks_with_memory > kChecksUntilFullLimit) resources_->halvings = 0;
}

std::optional<CheckOptions> StepCheck::admit(const std::string& name, bool is_training) {
  const std::lock_guard lock(mutex_);
  const std::uint64_t call = calls_[name][is_training ? 1 : 0]++;
  if (call >= kMostCalls[is_training ? 1 : 0]) return std::nullopt;
  return CheckOptions{
      .max_bytes = options_.max_bytes >> std::min(resources_->halvings.load(), kMostHalvings),
      .seed = random_(),
      .is_thorough = errors_ > 0 || call == 0 || call % kThoroughEvery == phase_,
      .keeps_operands = saves(),
      .compares_operands = errors_ > 0,
      .leaves_room = options_.is_default};
}

void StepCheck::add(const VerifiedOperators& counts,
                    const std::shared_ptr<const PendingCheck>& pending, std::uint64_t signature) {
  const std::lock_guard lock(mutex_);
  counts_ += counts;
  errors_ += total(counts.failed);
  if (!pending) {
    for (const auto& [name, count] : counts.verified) {
      checked_[name][signature] |= counts.failed.contains(name);
    }
    return;
  }
  pending_.push_back(pending);
  if (pending_.size() > kManyPending) take_finished(false);
}

void StepCheck::note_error(const std::exception& error) {
  if (is_lack_of_memory(error)) {
    ++resources_->halvings;
    resources_->checks_with_memory = 0;
  }
  if (options_.on_error) options_.on_error(error);
}

void StepCheck::note_failure(const std::string& what, const std::exception& error) {
  if (!options_.is_default || dynamic_cast<const Untestable*>(&error) != nullptr) return;
  if (!is_lack_of_memory(error))
    resources_->breakdown.note("the check of " + what + " has failed: " + message_of(error));
}

void StepCheck::note_operator(bool is_backward) {
  // A backend's threads call operators during a pass, without being a part of it.
  if (!options_.is_default || (!is_backward && std::this_thread::get_id() != thread_)) return;
  if (is_in_pass_.exchange(is_backward) && !is_backward) ++passes_;
}

bool StepCheck::is_over() const {
  if (only_records_messages && messages->is_overlong()) return true;
  return passes_ >= kMostPasses || resources_->breakdown.has_happened();
}

std::optional<VerifiedOperators> StepCheck::results(bool wait) {
  const std::lock_guard lock(mutex_);
  take_finished(wait);
  return pending_.empty() ? std::optional(counts_) : std::nullopt;
}

VerifiedOperators StepCheck::counts() {
  const std::lock_guard lock(mutex_);
  return counts_;
}

CheckedCalls StepCheck::checked_calls() {
  const std::lock_guard lock(mutex_);
  return checked_;
}

void StepCheck::take_finished(bool wait) {
  for (; !pending_.empty(); pending_.pop_front()) {
    const auto& [name, description, signature, comparisons, done] = *pending_.front();
    try {
      if (wait) done.synchronize();
      if (!done.query()) return;
      const Outcome outcome = comparisons.outcome();
      record(counts_, name, description, outcome);
      checked_[name][signature] |= outcome.kind == Outcome::kWrong;
    } catch (const std::exception& error) {
      --counts_.verified[name];
      ++counts_.skipped[name];
      counts_.skip_reason = name + ": " + message_of(error);
      note_failure(name, error);
    }
  }
}

bool StepCheck::saves() const {
  return !options_.save_operands.empty() && resources_->files < kMostFiles;
}

std::string StepCheck::next_file() {
  std::array<char, 256> host{};
  gethostname(host.data(), host.size() - 1);
  return c10::str(options_.save_operands, "/", host.data(), "-", getpid(), "-step-", step, "-",
                  ++resources_->files, ".pt");
}

}  // namespace byzccl::torch::verify
