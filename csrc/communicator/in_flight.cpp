// SPDX-License-Identifier: MIT
#include "csrc/communicator/in_flight.hpp"

#include <algorithm>
#include <chrono>
#include <cstddef>

namespace byzccl {

using std::chrono::milliseconds;

void InFlights::watch(Transport& transport) {
  ++polls_;
  transport.poll();
  std::size_t ended = 0;
  while (ended < in_order_.size() && in_order_[ended]->reached()) ++ended;
  transport.poll();  // Poll again, because an abort also completes the events.
  in_order_.erase(in_order_.begin(), in_order_.begin() + static_cast<std::ptrdiff_t>(ended));
  if (ended > 0 || deadline_) waits_.note_device_keeps_up(!empty());
  if (ended > 0) deadline_.reset();
  if (empty()) return;
  if (!deadline_ && front().is_ready()) deadline_ = Clock::now() + timeout_;
  if (deadline_ && Clock::now() >= *deadline_) {
    throw PeerError(PeerError::kAny, true, "the device did not finish in time");
  }
  if (deadline_ && *deadline_ - Clock::now() < timeout_ / 2) waits_.note_stall();
  try {
    poller_.poll(transport);
  } catch (const PeerError&) {
    // Ranks see one failure at different times, so this rank's device gets until the next poll to
    // give its own evidence. That is NCCL's reason at this end of a broken connection, or the rank
    // that a kernel has missed, because a single accuser would be blamed too.
    if (std::exchange(has_seen_failure_, true)) throw;
    poller_.pause();
  }
}

void InFlights::watch_all(Transport& transport) {
  constexpr int kBusyPolls = 20;  // They have no pause, as the wait usually takes microseconds
  int polls = 0;
  std::chrono::microseconds pause{20};
  for (watch(transport); !empty(); watch(transport)) {
    if (++polls < kBusyPolls) continue;
    pause_for(pause);
    pause = std::min<std::chrono::microseconds>(2 * pause, milliseconds(1));
  }
}

std::shared_ptr<InFlight> InFlights::add_captured(std::shared_ptr<const DeviceEvent> end) {
  auto entry = std::make_shared<InFlight>(std::move(end), nullptr, "", aborted_, true);
  std::erase_if(captured_, [](const auto& held) { return held.expired(); });
  captured_.push_back(entry);
  return entry;
}

void InFlights::drop_finished() {
  while (!empty() && front().reached()) {
    in_order_.pop_front();
    waits_.note_device_keeps_up(!empty());
  }
}

std::vector<std::shared_ptr<InFlight>> InFlights::take_reached() {
  std::vector<std::shared_ptr<InFlight>> reached;
  while (!empty() && front().was_reached()) {
    reached.push_back(std::move(in_order_.front()));
    in_order_.pop_front();
    waits_.note_device_keeps_up(!empty());
  }
  return reached;
}

std::vector<std::shared_ptr<InFlight>> InFlights::all() const {
  std::vector<std::shared_ptr<InFlight>> entries(in_order_.begin(), in_order_.end());
  for (const auto& captured : captured_) {
    if (auto entry = captured.lock()) entries.push_back(std::move(entry));
  }
  return entries;
}

void InFlights::mark_all_failing() noexcept {
  for (const auto& in_flight : all()) in_flight->mark_failing();
}

void InFlights::fail_all(const std::exception_ptr& error,
                         const std::shared_ptr<const Transport>& held) noexcept {
  for (const auto& in_flight : all()) in_flight->fail(error, held);
  in_order_.clear();
  deadline_.reset();
}

}  // namespace byzccl
