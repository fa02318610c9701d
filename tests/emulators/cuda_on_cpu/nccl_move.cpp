// SPDX-License-Identifier: MIT
// Transfers the messages of a group: all are posted at once, each is copied by its receiver, and
// the stream continues when the last one is done.

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <stdexcept>
#include <string>

#include "cuda_on_cpu/nccl.hpp"
#include "cuda_on_cpu/nccl_clique.hpp"
#include "cuda_on_cpu/runtime.hpp"

namespace cuda_on_cpu {

/// A posted message. The clique's mutex guards it, except for the bytes while it is `busy`.
struct Clique::Place {
  Message message;
  bool busy = false;  // being copied
  bool done = false;
  bool failed = false;
  bool is_abandoned = false;  // Its rank has aborted, and the buffer is gone.
};

void Clique::move(int rank, const std::vector<Message>& messages, bool is_registered) {
  std::vector<Place> places;
  for (const Message& message : messages) places.push_back({message});
  std::unique_lock lock(mutex_);
  End& end = ends_[rank];
  ++end.moving;
  pause(lock, rank);
  for (const Message& message : messages) {
    if (is_registered && message.sends) write_late(rank, message);
  }
  post(rank, places);
  const auto idle = [&] {
    return std::none_of(places.begin(), places.end(), [](const Place& p) { return p.busy; });
  };
  const auto done = [&] {
    return std::all_of(places.begin(), places.end(), [](const Place& p) { return p.done; });
  };
  while (!end.aborted && !done()) {
    if (Place* const place = find_arrival(rank, places)) {
      take(lock, rank, *place);
    } else if (!finish_abandoned(rank, places)) {
      changed_.wait(lock);
    }
  }
  abandon(rank, places);
  changed_.wait(lock, idle);
  for (const Place& place : places) {
    if (is_registered && !place.message.sends && !place.done)
      abandoned_[{place.message.peer, rank}].push_back(place.message);
  }
  --end.moving;
  changed_.notify_all();
  const bool failed =
      std::any_of(places.begin(), places.end(), [](const Place& p) { return p.failed; });
  lock.unlock();
  if (failed) throw std::runtime_error("NCCL: a send and its receive do not go together");
}

/// A peer that has mapped the buffer knows only its address. NCCL cannot map memory from a pool, so
/// only a network card writes there, and that keeps to the size of the receive.
void Clique::write_late(int rank, const Message& message) {
  std::deque<Message>& receives = abandoned_[{rank, message.peer}];
  if (receives.empty()) return;
  const Message receive = receives.front();
  receives.pop_front();
  void* const to = receive.output != nullptr ? receive.output : receive.data;
  constexpr int kDeviceWithoutPools = -1;
  const bool is_mapped = reaches(kDeviceWithoutPools, to);
  std::memcpy(to, message.data, is_mapped ? message.bytes : std::min(message.bytes, receive.bytes));
}

void Clique::post(int rank, std::vector<Place>& places) {
  for (Place& place : places) {
    const int peer = place.message.peer;
    if (place.message.sends) {
      sends_[{rank, peer}].push_back(&place);
    } else {
      takes_[{peer, rank}].push_back(&place);
    }
  }
  changed_.notify_all();
}

/// Replaces the messages that are still posted, so that the peers can end theirs.
void Clique::abandon(int rank, std::vector<Place>& places) {
  for (Place& place : places) {
    const int peer = place.message.peer;
    auto& lane = place.message.sends ? sends_[{rank, peer}] : takes_[{peer, rank}];
    const auto posted = std::ranges::find(lane, &place);
    if (posted == lane.end()) continue;
    *posted = of_aborted_.emplace_back(std::make_shared<Place>(place)).get();
    (*posted)->is_abandoned = true;
  }
  changed_.notify_all();
}

/// Ends one message whose counterpart is abandoned. Returns whether there was one.
bool Clique::finish_abandoned(int rank, std::vector<Place>& places) {
  for (Place& place : places) {
    const bool sends = place.message.sends;
    const Lane lane = sends ? Lane{rank, place.message.peer} : Lane{place.message.peer, rank};
    std::deque<Place*>& own = sends ? sends_[lane] : takes_[lane];
    std::deque<Place*>& other = sends ? takes_[lane] : sends_[lane];
    if (own.empty() || own.front() != &place || other.empty() || !other.front()->is_abandoned)
      continue;
    own.pop_front();
    other.pop_front();
    if (!sends) write_stale(lane, place.message);
    place.done = true;
    return true;
  }
  return false;
}

void Clique::keep_stale(Lane lane, const Message& message) {
  constexpr std::size_t kSlots = 8;
  constexpr std::size_t kSlotBytes = 64 << 10;
  const auto* const bytes = static_cast<const std::byte*>(message.data);
  auto& slots = stale_[lane];
  slots.emplace_front(bytes, bytes + std::min(message.bytes, kSlotBytes));
  if (slots.size() > kSlots) slots.pop_back();
}

/// An older message of the same size is the hardest to tell from the right one.
void Clique::write_stale(Lane lane, const Message& message) {
  const auto& slots = stale_[lane];
  if (slots.empty()) return;
  const auto alike = std::ranges::find(slots, message.bytes, &std::vector<std::byte>::size);
  const std::vector<std::byte>& slot = alike != slots.end() ? *alike : slots.front();
  std::copy_n(slot.begin(), std::min(slot.size(), message.bytes),
              static_cast<std::byte*>(message.data));
}

/// Picks a random receive that is first in its lane and whose matching send has been posted.
Clique::Place* Clique::find_arrival(int rank, std::vector<Place>& places) {
  const std::size_t count = places.size();
  const std::size_t first = draw_locked(rank, count);
  for (std::size_t i = 0; i < count; ++i) {
    Place& place = places[(first + i) % count];
    if (place.message.sends || place.done) continue;
    const Lane lane{place.message.peer, rank};
    const bool is_sent = !sends_[lane].empty() && !sends_[lane].front()->is_abandoned;
    if (is_sent && takes_[lane].front() == &place) return &place;
  }
  return nullptr;
}

void Clique::take(std::unique_lock<std::mutex>& lock, int rank, Place& place) {
  const int peer = place.message.peer;
  Place& from = *sends_[{peer, rank}].front();
  sends_[{peer, rank}].pop_front();
  takes_[{peer, rank}].pop_front();
  from.busy = place.busy = true;
  if (can_move(from, peer, place, rank)) {
    pause(lock, rank);
    lock.unlock();
    if (place.message.bytes > 0) {
      std::memcpy(place.message.data, from.message.data, place.message.bytes);
    }
    lock.lock();
    keep_stale({peer, rank}, place.message);
  } else {
    ends_[rank].error = ends_[peer].error = ncclInternalError;
    from.failed = place.failed = true;
  }
  from.busy = place.busy = false;
  from.done = place.done = true;
  changed_.notify_all();
}

bool Clique::can_move(const Place& from, int sender, const Place& to, int receiver) {
  if (from.message.bytes != to.message.bytes) {
    std::fprintf(stderr, "cuda_on_cpu: NCCL: rank %d sends %zu bytes, rank %d takes %zu\n", sender,
                 from.message.bytes, receiver, to.message.bytes);
    return false;
  }
  if (!machine().peers_reach) return true;  // NCCL copies through the host
  const bool reached = reaches(ends_[receiver].device, from.message.data) &&
                       reaches(ends_[sender].device, to.message.data);
  if (!reached) {
    std::fprintf(stderr, "cuda_on_cpu: NCCL: memory of rank %d or %d is closed to the other\n",
                 sender, receiver);
  }
  return reached;
}

void Clique::abort(int rank) {
  std::unique_lock lock(mutex_);
  ends_[rank].aborted = true;
  for (int peer = 0; nccl_world().tells_peers && peer < size_; ++peer) {
    if (peer != rank && ends_[peer].error == ncclSuccess) ends_[peer].error = ncclRemoteError;
  }
  changed_.notify_all();
  changed_.wait(lock, [&] { return ends_[rank].moving == 0; });
}

}  // namespace cuda_on_cpu
