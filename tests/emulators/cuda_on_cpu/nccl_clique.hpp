// SPDX-License-Identifier: MIT
// The ranks of one emulated NCCL communicator: its membership, and the matching of messages.

#pragma once

#include <nccl.h>

#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <utility>
#include <vector>

namespace cuda_on_cpu {

/// One ncclSend or ncclRecv.
struct Message {
  bool sends = false;
  int peer = 0;
  void* data = nullptr;
  std::size_t bytes = 0;
  void* output = nullptr;      ///< the buffer of a sum, whose `data` belongs to the emulator
  bool is_collective = false;  ///< it is part of a sum or an all-gather
};

class Clique {
 public:
  explicit Clique(int size);

  int size() const { return size_; }

  /// Returns false if the rank has already joined.
  bool join(int rank, int device);
  bool complete();
  void wait_complete();

  /// Establishes the rank's half of the connections that these messages need.
  void meet(int rank, const std::vector<Message>& messages, int channels);
  /// Whether `rank` has called meet() for all peers of these messages.
  bool has_met(int rank, const std::vector<Message>& messages);
  /// Whether the peers of all these messages have established their halves too.
  bool connected(int rank, const std::vector<Message>& messages);
  void wait_connected(int rank, const std::vector<Message>& messages);

  /// Closes the rank's connections to its peers.
  void close(int rank);
  /// Waits until no peer is connected to the rank.
  void wait_closed(int rank);

  /// Moves the messages of one group, on the thread of the rank's stream.
  /// @param is_registered  whether peers write its buffers directly, also after an abort
  /// @throws std::runtime_error if sizes disagree
  void move(int rank, const std::vector<Message>& messages, bool is_registered);

  /// Cancels the rank's current and future transfers. Returns once its buffers are no longer
  /// accessed.
  void abort(int rank);
  ncclResult_t error(int rank);
  void fail(int rank, ncclResult_t error);

  /// The sub-clique of the ranks with the same color, ordered by key and rank. A rank's k-th split
  /// is matched with the k-th split of the others. The clique is null until all ranks have called.
  struct Part {
    std::shared_ptr<Clique> clique;
    int rank = 0;
  };
  std::size_t split(int rank, int color, int key);
  bool is_split(std::size_t round);
  void wait_split(std::size_t round);
  Part part(std::size_t round, int rank);

  /// Returns a random number below `limit`. It is reproducible from the seed, for each rank.
  std::uint64_t draw(int rank, std::uint64_t limit);

 private:
  struct Place;
  using Lane = std::pair<int, int>;  // from, to
  struct Round {
    std::map<int, std::pair<int, int>> called;  // rank: color, key
    std::map<int, Part> parts;
  };
  struct End {
    bool joined = false;
    int device = 0;
    bool aborted = false;
    bool closed = false;
    int moving = 0;  // groups in flight
    ncclResult_t error = ncclSuccess;
    std::uint64_t random = 0;
    std::size_t splits = 0;
    // The connected peers. Collectives (true) have other connections than messages.
    std::set<std::pair<int, bool>> sends_to, takes_from;
  };

  std::uint64_t draw_locked(int rank, std::uint64_t limit);
  bool connected_locked(int rank, const std::vector<Message>& messages) const;
  void pause(std::unique_lock<std::mutex>& lock, int rank);
  void write_late(int rank, const Message& message);
  void post(int rank, std::vector<Place>& places);
  void abandon(int rank, std::vector<Place>& places);
  bool finish_abandoned(int rank, std::vector<Place>& places);
  void keep_stale(Lane lane, const Message& message);
  void write_stale(Lane lane, const Message& message);
  Place* find_arrival(int rank, std::vector<Place>& places);
  void take(std::unique_lock<std::mutex>& lock, int rank, Place& place);
  bool can_move(const Place& from, int sender, const Place& to, int receiver);

  const int size_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::vector<End> ends_;
  std::map<Lane, std::deque<Place*>> sends_, takes_;  // posted and not yet matched
  std::map<Lane, std::deque<Message>> abandoned_;     // registered receives that were aborted
  std::vector<std::shared_ptr<Place>> of_aborted_;  // They stand in for messages of aborted ranks.
  std::map<Lane, std::deque<std::vector<std::byte>>> stale_;  // the latest messages, newest first
  std::deque<Round> rounds_;
};

}  // namespace cuda_on_cpu
