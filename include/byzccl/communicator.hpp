// SPDX-License-Identifier: MIT
// Robust collectives among ranks.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/options.hpp>
#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/transport.hpp>
#include <byzccl/vote.hpp>
#include <chrono>
#include <cstdint>
#include <memory>
#include <string_view>

struct CUstream_st;  // cudaStream_t is a pointer to it

namespace byzccl {

/// A reduction that may still be under way.
///
/// On a CUDA device, wait() returns once the work is enqueued; the caller's stream is ordered after
/// it. The host does not wait for the device, but for a result that is checked (Integrity). If the
/// reduction fails there, later calls throw, and so does the next wait().
class Pending {
 public:
  class State;
  explicit Pending(std::shared_ptr<State> state);
  /// Returns when the result is ready. @throws what the reduction threw, each time
  void wait();
  /// On a CUDA device: orders `stream` after the result, instead of the stream of the call.
  void wait(CUstream_st* stream);
  /// Waits at most `time`, and returns whether the other ranks have done their part: wait() would
  /// then return or throw without waiting for them.
  bool wait_for(std::chrono::milliseconds time) const;
  /// Whether the result or an error is there, on a device too: neither wait() nor report() would
  /// wait. False if the device cannot tell.
  bool done() const;
  /// Whether x and `previous` may still be read or written. That can last beyond an error, if a
  /// device cannot be stopped. Keep them for as long as this is true.
  bool in_use() const;
  /// Describes this reduction. Waits for it first, on a device too.
  Report report();

 private:
  std::shared_ptr<State> state_;
};

/// One reduction in pieces: add() each bucket as it becomes ready, then finish(). The rule selects
/// once, over everything that was added. Only with `Algorithm::kSketched` do guarded_mean and
/// clipped_mean decide for each add, so that its sum can start at once.
class Exchange {
 public:
  class State;
  explicit Exchange(std::shared_ptr<State> state);
  /// Starts to exchange x [d] and returns. Do not touch x until finish() is done; then it holds the
  /// result. Adds may differ in dtype: each is measured and combined in its own.
  ///
  /// `previous` [d], for a rule that needs it, is what the last exchange made of these columns. It
  /// must be the same on all ranks, stay untouched too, and not overlap x. Null counts as zeros,
  /// and so does the whole of it if an element is not finite.
  /// @throws InvalidArgument after a mistake. The exchange is then over, on all ranks. Earlier adds
  ///         may be touched until a later call of the communicator is done, or it is destroyed
  void add(void* x, std::int64_t d, DType dtype, const void* previous = nullptr);
  /// Ends the adds. Call it once.
  Pending finish();
  /// Ends the exchange because of a mistake that the caller found. The others are told at once.
  void refuse(std::string_view mistake);

 private:
  std::shared_ptr<State> state_;
};

/// Checks before any call that `algorithm` can run `rule` among n voters.
/// @throws InvalidArgument with the reason
void check_algorithm(const Rule& rule, int n, Algorithm algorithm);

/// One rank of a group that reduces by robust rules. A thread of its own does the work, in the
/// order of the calls.
///
/// All ranks must make the same calls in the same order. If they do not, every rank gets a
/// MismatchError that lists who sent what. If a rank does not answer in time, the others get a
/// TransportError that names it; after that the communicator cannot be used again.
class Communicator {
 public:
  explicit Communicator(std::shared_ptr<Transport> transport, CommunicatorOptions options = {});
  ~Communicator();
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

  int rank() const;
  int size() const;
  Algorithm algorithm() const;

  /// x [d] becomes the aggregate of all ranks' x, with the same bits on every rank. `previous` is
  /// as in Exchange::add; reduce() and reduce_scatter() take none, so it counts as zeros there.
  ///
  /// A rank whose vector does not participate gets the result, too. If the others are too few for
  /// the rule, every rank gets an InvalidArgument, and the communicator stays usable.
  Pending all_reduce(void* x, std::int64_t d, DType dtype, const Rule& rule,
                     const void* previous = nullptr, const Ballot& ballot = {});
  /// x [d] becomes the aggregate on rank `root`; on other ranks x does not change.
  Pending reduce(void* x, std::int64_t d, DType dtype, const Rule& rule, int root);
  /// out [d / n] becomes columns [rank d / n, (rank + 1) d / n) of the aggregate. d must be a
  /// multiple of n. out lies outside x, or exactly at this rank's columns of x; the rest of x does
  /// not change.
  Pending reduce_scatter(const void* x, void* out, std::int64_t d, DType dtype, const Rule& rule,
                         const Ballot& ballot = {});

  /// Opens an exchange. Finish it before you begin the next one. The ballot is for all its adds.
  Exchange begin(const Rule& rule, const Ballot& ballot = {});

  /// Memory for vectors, on the transport's device. Where all_reduce is a kernel on each GPU, it
  /// reduces vectors in place if those of all ranks lie in such memory; others are copied before
  /// and after. All ranks should allocate alike, and once, not for each call: the peers keep it
  /// open until their communicators end. After a TransportError a late peer may still write there:
  /// do not use it again.
  std::shared_ptr<void> allocate(std::size_t bytes);

  /// On a CUDA device: later calls read x in the order of `stream`, and after wait() `stream` sees
  /// the result. Initially the default stream.
  void use_stream(CUstream_st* stream);

  /// Bytes of headers and payload that this rank has received and sent so far, over all exchanges.
  /// You may read them at any time, even during an exchange.
  std::int64_t bytes_received() const;
  std::int64_t bytes_sent() const;
  /// The number of reductions that this rank has begun so far, refused ones included.
  std::int64_t calls() const;

  /// Gives up: everything under way fails with a TransportError that carries `reason`.
  void abort(std::string_view reason) noexcept;

 private:
  class Impl;
  std::shared_ptr<Impl> impl_;
};

}  // namespace byzccl
