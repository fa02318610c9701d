// SPDX-License-Identifier: MIT
// Asynchronous messages among ranks: publish tagged vectors, and collect the first q of a step.
// Replicated servers and gossip are built on this (docs/guide/lab.md).

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/error.hpp>
#include <byzccl/transport.hpp>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

namespace byzccl {

struct NodeOptions {
  /// The number of kinds of vectors, 1 to 64. Each kind has its own sequence of steps. It must be
  /// the same on all ranks.
  int kinds = 8;
  /// How many vectors of each kind and sender may wait here to be collected, 1 to 1024. The sender
  /// holds back later ones. It must be the same on all ranks.
  int kept = 4;
  /// How many vectors of each kind may wait here to be sent to each receiver, 1 to 1024. After that
  /// a new one replaces the oldest. With 2, ranks that need each other in every step never miss
  /// one, however slow the network is.
  int unsent = 2;
  std::vector<int> job_ranks = {};  ///< as in CommunicatorOptions
};

/// The vectors that collect() waits for.
struct Quorum {
  int kind = 0;
  std::int64_t step = 0;
  /// The number of vectors, each from a different rank: from 1 to the number of sources, plus one
  /// if `own` is given.
  int q = 1;
  /// The ranks that count, in any order, each once. Empty means all others. This rank may be among
  /// them if `own` is given.
  std::vector<int> sources = {};
  /// This rank's own vector [count]. If given, it is one of the q. It is not copied.
  std::optional<const void*> own = {};
};

/// The vectors of a quorum, in rank order. `owners` keeps their memory alive.
struct Collected {
  std::vector<int> ranks;                           ///< [q], ascending
  std::vector<const void*> rows;                    ///< [q], as aggregate() takes them
  std::vector<std::shared_ptr<const void>> owners;  ///< of every row but `own`, in order
};

/// A node's record of another rank.
struct PeerAccount {
  /// Whether the connection has ended; `why` has the reason. A rank that violates the protocol is
  /// disconnected.
  bool gone = false;
  std::string why = {};
  /// Vectors dropped because collect() had finished their step, or was asked for a later one.
  std::int64_t late = 0;
  /// Vectors dropped because their step was not later than the one before.
  std::int64_t replayed = 0;
};

/// One rank of a group whose ranks asynchronously send each other vectors of `count` elements of
/// one dtype. All methods are thread-safe.
///
/// A dead, suspended, slow or malicious rank costs the others only its vote. No call waits for it,
/// except that collect() waits until its deadline if the quorum needs that rank. The values in a
/// vector never cause an error.
///
/// A node uses two threads per peer. It holds at most (size - 1) * kinds * kept vectors that wait
/// to be collected, (size - 1) * (kinds * unsent + 1) that wait to be sent, and one per peer that
/// is being received.
class Node {
 public:
  /// `transport` must move host memory, and only this node may use it.
  /// @throws InvalidArgument
  Node(std::shared_ptr<Transport> transport, std::int64_t count, DType dtype,
       NodeOptions options = {});
  /// Closes the node, as close() does.
  ~Node();
  Node(const Node&) = delete;
  Node& operator=(const Node&) = delete;

  int rank() const;
  int size() const;
  std::int64_t count() const;
  DType dtype() const;

  /// Copies x [count] once and returns. The vector is sent to each rank of `to` as soon as that
  /// rank has buffer space. If `unsent` vectors of the kind still wait for a rank, the new one
  /// replaces the oldest.
  ///
  /// @param step  at least 0; for each kind and receiver it must increase from call to call
  /// @param to    other ranks, each once; disconnected ranks are skipped
  /// @throws InvalidArgument, in which case nothing is sent; Error after close()
  void publish(int kind, std::int64_t step, const void* x, const std::vector<int>& to);

  /// Publishes without a copy: the node keeps x until it has been sent to every rank of `to` or
  /// replaced. Do not write to x before then; use flush() to find out. A thread of the node may
  /// release the last reference, so x's deleter must not call the node.
  void publish(int kind, std::int64_t step, const std::shared_ptr<const void>& x,
               const std::vector<int>& to);

  /// Returns the first q vectors of that kind and step. Collect the steps of each source and kind
  /// in increasing order: vectors of earlier steps are dropped and counted as late, and so are
  /// further vectors of a step whose quorum is complete.
  ///
  /// @throws QuorumError at `deadline`; or as soon as too many sources are disconnected or have
  ///         passed the step; or once a quorum of sources has reached a later step, and so has
  ///         continued without this node. Vectors of the step itself are then kept
  /// @throws InvalidArgument; Error once the node is closed
  Collected collect(const Quorum& quorum, Deadline deadline);

  /// Waits like collect() but does not consume the step's vectors. Returns whether collect() would
  /// now return or throw at once. Vectors of earlier steps are dropped, as by collect().
  bool wait(const Quorum& quorum, Deadline deadline);

  /// Waits until everything published so far has arrived at all connected ranks, or until
  /// `deadline`, and returns whether it has arrived. Call it before close(), which drops unsent
  /// vectors. It does not wait for vectors to be collected, but it does wait for a receiver whose
  /// buffers are full.
  bool flush(Deadline deadline);

  /// This node's record of each rank; empty for itself.
  std::vector<PeerAccount> accounts() const;
  /// Bytes of headers and vectors sent and received so far.
  std::int64_t bytes_sent() const;
  std::int64_t bytes_received() const;

  /// Aborts the transport and joins the threads. The others see this rank as disconnected, and
  /// blocked calls throw Error. Further calls do nothing.
  void close() noexcept;

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace byzccl
