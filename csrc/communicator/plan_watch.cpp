// SPDX-License-Identifier: MIT
#include "csrc/communicator/plan_watch.hpp"

#include <exception>

#include "csrc/faults/failure_watch.hpp"
#include "csrc/faults/faults.hpp"
#include "csrc/faults/large_groups.hpp"
#include "csrc/faults/peer_errors.hpp"

namespace byzccl {

std::vector<int> StragglerSearch::find(int limit, const std::function<bool(int rank)>& has_begun) {
  // So many ranks then find each straggler, which is more than it takes to blame it.
  constexpr int kWitnesses = 4;
  const bool is_large = collective::is_large_group(size_);
  std::vector<int> missing;
  for (int i = begun_; i < size_ && std::ssize(missing) < limit; ++i) {
    if (is_large && i - std::ssize(missing) == kWitnesses) break;
    const int rank = is_large ? (rank_ + 1 + i) % size_ : i;
    if (rank != rank_ && !has_begun(rank)) missing.push_back(rank);
    if (missing.empty()) begun_ = i + 1;
  }
  return missing;
}

PlanWatch::PlanWatch(const PlannedDevice& device, Transport& transport, collective::Waits& waits,
                     const Path& path)
    : device_(device), transport_(transport), waits_(waits), path_(path) {}

void PlanWatch::poll() {
  try {
    poll_device();
  } catch (const PeerError&) {
    // A straggler cannot tell from its own device that it was late.
    if (!collective::somebody_failed(transport_)) throw;
    if (const auto verdict = collective::verdict_against(transport_))
      throw TransportError(*verdict);
    throw;
  }
}

void PlanWatch::poll_device() {
  const PlanProgress progress = device_.progress();
  if (progress.stage == PlanProgress::Stage::kMismatch) {
    throw PeerError(PeerError::kAny, false, "the ranks have launched different plans");
  }
  transport_.poll();
  if (progress != seen_) {
    seen_ = progress;
    since_ = Clock::now();
    search_ = {transport_.rank(), transport_.size()};
    has_written_ = false;
    waits_.set_device_wait(std::nullopt);
  } else if (!is_idle() && Clock::now() >= next_poll_) {
    poll_stall();
  } else {
    return;
  }
  next_poll_ = Clock::now() + collective::poll_interval(path_.timeout);
}

void PlanWatch::poll_stall() {
  try {
    if (!has_written_)
      transport_.store().put(key_of(transport_.rank()), std::to_string(seen_.checks));
    has_written_ = true;
  } catch (const std::exception&) {  // Without a store the timeout still applies.
  }
  const Clock::duration stalled = Clock::now() - since_;
  int peer = PeerError::kAny;
  if (stalled >= collective::patience(path_.timeout)) {
    for (const int rank : find_missing(1)) peer = rank;
  }
  waits_.set_device_wait({{peer, since_}});
  const bool is_early = stalled < path_.timeout;
  if (is_early && !collective::somebody_failed(transport_)) return;
  // After a shorter stall, a rank that has written nothing may just be about to call.
  if (stalled >= path_.timeout / 2) {
    std::vector<int> missing = find_missing(transport_.size());
    if (!missing.empty()) throw MissingRanksError(std::move(missing), is_early);
  }
  if (is_early) throw collective::InterruptedError();
  throw PeerError(PeerError::kAny, true, "the device did not finish in time");
}

/// Successive communicators over one transport differ in their first step.
std::string PlanWatch::key_of(int rank) const {
  return concat("byzccl/checks/", path_.first_step, "/", rank);
}

std::vector<int> PlanWatch::find_missing(int limit) {
  if (seen_.stage != PlanProgress::Stage::kChecking) return {};
  try {
    return search_.find(limit, [this](int rank) {
      // A rank can be one check ahead, because it does not wait for the sum between the two.
      const std::optional<std::string> checks = transport_.store().get(key_of(rank));
      return checks == std::to_string(seen_.checks) || checks == std::to_string(seen_.checks + 1);
    });
  } catch (const std::exception&) {
    return {};
  }
}

}  // namespace byzccl
