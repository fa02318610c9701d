// SPDX-License-Identifier: MIT
// Carries the bytes of long messages between ranks of one host, which costs less CPU time than TCP.
// Their frames still travel over the backend, so the order of messages, timeouts and failures do
// not depend on it. Only `sketched` and the ranks of a voter use it. Under the other algorithms,
// each rank would keep the memory of all its peers resident.
//
// A segment is a sealed memfd, which its peers can read whole but not alter. A rank's frames name
// it, and peers open it through /proc. That needs Linux 5.1 and the same user, PID namespace and
// network namespace. The receiver confirms a message's number in its own segment.

#pragma once

#include <sys/types.h>

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <span>

#include "torch_ext/csrc/transport/wire.hpp"

namespace byzccl::torch {

/// Consecutive ranks of a transport.
struct RankRange {
  int first = 0;
  int count = 0;

  bool contains(int rank) const { return rank >= first && rank - first < count; }
};

/// Each rank writes to a segment of its own, which its peers map read-only. No call waits for a
/// peer: a message that cannot be shared is left to the backend. The class is thread-safe.
class SharedMemory {
 public:
  /// @param ranks  the ranks that may share memory with `rank`, including itself
  /// @throws InvalidArgument  if the environment variable BYZCCL_SHM is neither 0 nor 1
  SharedMemory(int rank, RankRange ranks);
  ~SharedMemory();
  SharedMemory(const SharedMemory&) = delete;
  SharedMemory& operator=(const SharedMemory&) = delete;

  /// Copies a message for `peer` into this rank's segment if that is possible and worthwhile.
  /// Returns what the message's frame must say in either case.
  wire::Sharing write(int peer, std::span<const std::byte> message);
  /// Takes what a frame from `peer` says. If its message is shared, this call copies it to
  /// `message`, and lets the peer reuse the space. Returns false if there is no such message.
  bool read(int peer, const wire::Sharing& sharing, std::span<std::byte> message);

 private:
  struct Segment;
  struct Unmap {
    std::size_t bytes;
    pid_t process;  ///< A forked process does not have the mapping.
    void operator()(Segment* segment) const noexcept;
  };
  using Mapping = std::unique_ptr<Segment, Unmap>;
  /// A message in this rank's segment that its receiver may not have read yet.
  struct Unread {
    int peer;
    std::uint64_t number;
    std::size_t blocks;
  };

  void create();
  Mapping attach(int peer, const wire::SegmentId& id) const;
  Mapping map(int descriptor, int protection) const;
  std::size_t segment_bytes() const;
  std::size_t find_room(std::size_t blocks);

  const int rank_;
  const RankRange ranks_;
  std::mutex mutex_;
  wire::SegmentId id_;  // It is all zeros if this rank has no segment.
  Mapping own_;
  std::map<int, Mapping> peers_;          // A null entry means that the peer cannot be attached.
  std::map<std::size_t, Unread> unread_;  // by first block
  std::uint64_t written_ = 0;             // the number of messages so far
};

}  // namespace byzccl::torch
