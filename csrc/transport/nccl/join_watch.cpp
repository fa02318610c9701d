// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/join_watch.hpp"

#include <exception>
#include <vector>

#include "csrc/faults/faults.hpp"
#include "csrc/faults/peer_errors.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/transport/nccl/tcp_store.hpp"

namespace byzccl::nccl {

JoinWatch::JoinWatch(Transport& control, Carrier carrier, std::chrono::milliseconds timeout)
    : control_(control),
      carrier_(carrier),
      timeout_(timeout),
      thread_([this] { answer_failure(); }) {}

/// A receive that is pending fails when its connection closes. No other message of the set-up uses
/// the channel. Over NCCL it would hold up the stream, so the store's connections serve instead.
void JoinWatch::watch_peers() {
  if (carrier_ == Carrier::kNccl) return;
  for (int peer = 0; peer < control_.size(); ++peer) {
    if (peer == control_.rank() || !control_.reaches(peer)) continue;
    Awaited& awaited = awaited_[peer];
    awaited.work = control_.recv(peer, &awaited.content, 1, Channel::kHeaders);
  }
}

void JoinWatch::poll() {
  const Deadline now = Clock::now();
  last_poll_ = now;
  if (has_found_failure_) throw collective::InterruptedError();
  if (now < next_look_) return;
  next_look_ = now + collective::poll_interval(timeout_);
  if (const std::optional<int> peer = lost_peer()) {
    throw PeerError(*peer, false, concat("rank ", *peer, " closed the connection"));
  }
}

void JoinWatch::finish() {
  last_poll_ = Clock::now();
  static constexpr std::byte kJoined{1};
  std::vector<std::unique_ptr<Work>> sends;
  try {
    for (const auto& [peer, awaited] : awaited_) {
      sends.push_back(control_.send(peer, &kJoined, 1, Channel::kHeaders));
    }
    const Deadline deadline = Clock::now() + timeout_;
    for (const auto& [peer, awaited] : awaited_) awaited.work->wait(deadline);
    for (const auto& send : sends) send->wait(deadline);
  } catch (...) {
    control_.abort();  // before the sends are destroyed
    throw;
  }
  stop();
  if (has_found_failure_) throw collective::InterruptedError();
  if (carrier_ == Carrier::kHost) return;
  try {
    end_joining(control_.store(), control_.rank());
  } catch (const Error&) {  // The transport also works without a store.
  }
}

void JoinWatch::stop() noexcept {
  if (!thread_.joinable()) return;
  {
    const std::lock_guard lock(mutex_);
    is_stopping_ = true;
    changed_.notify_all();
  }
  thread_.join();
}

bool JoinWatch::has_dead_peer() {
  try {
    const std::optional<int> peer = lost_peer();
    return peer && !control_.store().get(collective::fault_report_key(*peer)) &&
           !control_.store().get(collective::presence_key(*peer));
  } catch (const std::exception&) {  // The store has probably ended with that peer.
    return true;
  }
}

std::optional<int> JoinWatch::lost_peer() {
  for (const auto& [peer, awaited] : awaited_) {
    if (awaited.work && awaited.work->is_lost()) return peer;
  }
  if (carrier_ == Carrier::kHost) return std::nullopt;
  try {
    return lost_while_joining(control_.store(), control_.size());
  } catch (const collective::NoStoreError&) {
    return std::nullopt;
  }
}

void JoinWatch::answer_failure() {
  do {
    std::unique_lock lock(mutex_);
    const auto is_stopping = [&] { return is_stopping_; };
    if (changed_.wait_for(lock, collective::poll_interval(timeout_), is_stopping)) return;
  } while (!collective::somebody_failed(control_));
  // A rank that hangs must stay silent, and so must one that the others have already blamed.
  const bool hangs = Clock::now() - last_poll_.load() > timeout_ / 2;
  if (!hangs && !collective::verdict_against(control_)) {
    collective::answer(control_, {collective::Presence::kWaits});
  }
  has_found_failure_ = true;
  // A wait for a message of the host calls no poll(), so only this ends it.
  if (carrier_ == Carrier::kHost) control_.abort();
}

}  // namespace byzccl::nccl
