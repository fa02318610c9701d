// SPDX-License-Identifier: MIT
#include "csrc/collective/messenger.hpp"

#include <algorithm>
#include <set>
#include <utility>

namespace byzccl::collective {

std::size_t Messenger::keep(int peer, std::unique_ptr<Work> work, std::size_t bytes,
                            std::atomic<std::int64_t>& counter, const void* received) {
  posted_.push_back(
      {peer, std::move(work), bytes, &counter, static_cast<const std::byte*>(received)});
  return end() - 1;
}

void Messenger::wait(std::size_t number, Deadline deadline) {
  if (number < first_ || !at(number).work) return;
  Posted& posted = at(number);
  {
    const Waits::Scope scope(waits_, posted.peer);
    posted.work->wait(deadline);
  }
  *posted.counter += static_cast<std::int64_t>(posted.bytes);
  posted.work.reset();
}

void Messenger::wait_through(std::size_t end, const TakeReceived& take) {
  for (; waited_ < end; ++waited_) {
    const Posted& posted = at(waited_);
    if (posted.detached) continue;
    wait(waited_, deadline());
    if (take && posted.received != nullptr) take({posted.received, posted.bytes});
  }
}

Messenger::Suspended Messenger::suspend() {
  Suspended messages{waited_, {}};
  for (std::size_t number = waited_; number < end(); ++number) {
    if (!std::exchange(at(number).detached, true)) messages.numbers.push_back(number);
  }
  return messages;
}

void Messenger::resume(const Suspended& messages) {
  for (const std::size_t number : messages.numbers) {
    if (number >= first_) at(number).detached = false;
  }
  waited_ = std::max(messages.waited, first_);
}

std::vector<int> Messenger::missing() {
  std::set<int> peers;
  for (const Posted& posted : posted_) {
    if (posted.work && posted.due && !posted.work->is_done()) peers.insert(posted.peer);
  }
  return {peers.begin(), peers.end()};
}

std::vector<int> Messenger::lost() {
  std::set<int> peers;
  for (const Posted& posted : posted_) {
    if (posted.work && posted.work->is_lost()) peers.insert(posted.peer);
  }
  return {peers.begin(), peers.end()};
}

void Messenger::clear() {
  waited_ = end();
  for (Posted& posted : posted_) {
    if (!posted.detached) posted.work.reset();
  }
  for (; !posted_.empty() && !posted_.front().work; ++first_) posted_.pop_front();
}

void Messenger::drop_all() {
  first_ = waited_ = end();
  posted_.clear();
}

}  // namespace byzccl::collective
