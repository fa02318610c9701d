// SPDX-License-Identifier: MIT
// The connections of one rank of an NCCL communicator whose ranks are processes of this machine.

#pragma once

#include <atomic>
#include <cstddef>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

namespace torch_on_cpu {

struct Message {
  bool sends = false;
  int peer = 0;
  void* data = nullptr;
  std::size_t bytes = 0;
};

/// A Unix socket to every rank, this one included.
class Mesh {
 public:
  /// What a rank tells the others while they connect.
  struct Member {
    int rank = 0;
    int color = 0;
    int key = 0;
  };

  /// All ranks must give the same name, which no other mesh of the machine has.
  explicit Mesh(std::string name) : name_(std::move(name)) {}
  ~Mesh();
  Mesh(const Mesh&) = delete;
  Mesh& operator=(const Mesh&) = delete;

  /// Meets all `size` ranks, and keeps those of its own color, in the order of their keys. It
  /// returns early after abort().
  void connect(const Member& own, int size);
  bool is_connected() const { return is_connected_; }

  /// These three are known once the mesh is connected. The name then includes the color.
  const std::string& name() const { return name_; }
  int rank() const { return rank_; }
  int size() const { return static_cast<int>(links_.size()); }

  /// Moves the messages together, and in order between two ranks. A receive from a rank that has
  /// exited waits until abort().
  /// @throws std::runtime_error if a send and its receive differ in size
  void move(const std::vector<Message>& messages);

  /// Closes the connection to a live peer, in both directions.
  void cut(int peer) const;
  /// A peer whose connection a move has found closed, or -1.
  int lost_peer() const;

  /// Ends the current and all later moves, and returns once no buffer is in use. As in NCCL, the
  /// sends of those moves may still complete their receives, which then keep their old contents.
  void abort();

 private:
  struct Link {
    int out = -1;
    int in = -1;  ///< differs from `out` only in a rank's link to itself
  };

  int dial(int rank) const;
  int answer(int listener) const;
  static void hang_up(const Link& link);

  std::string name_;
  int rank_ = 0;
  std::vector<Link> links_;
  std::mutex moving_;
  std::atomic<bool> is_connected_ = false;
  std::atomic<bool> is_aborted_ = false;
  std::atomic<int> closed_socket_ = -1;
};

}  // namespace torch_on_cpu
