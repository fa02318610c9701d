// SPDX-License-Identifier: MIT
// Robust collectives among ranks.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/element.hpp>
#include <byzccl/options.hpp>
#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/transport.hpp>
#include <byzccl/vote.hpp>
#include <byzccl/wrong_result_error.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <string_view>
#include <vector>

struct CUstream_st;  // cudaStream_t is a pointer to it

namespace byzccl {

/// A reduction that may still be in flight.
///
/// On a CUDA device, wait() returns once the work is enqueued, and orders the caller's stream after
/// it. The host does not wait for the device unless the result is checked (see Integrity). If the
/// reduction fails on the device, later calls throw, and so does the next wait().
///
/// If a CUDA graph captures the call, call wait() inside the capture. report() then describes the
/// latest replay, for which you must have synchronized, or throws the error of a failed one.
class Pending {
 public:
  class State;
  explicit Pending(std::shared_ptr<State> state);
  /// Blocks until the result is ready.
  /// @throws the reduction's exception, on every call
  void wait();
  /// On a CUDA device: orders `stream` after the result, instead of the stream of the call.
  void wait(CUstream_st* stream);
  /// Waits for at most `time`, and returns whether the other ranks have done their part: wait()
  /// would then return or throw without waiting for them.
  bool wait_for(std::chrono::milliseconds time) const;
  /// Whether the result or an error is available, also on a device, so that neither wait() nor
  /// report() would block. False if the device's state cannot be determined.
  bool done() const;
  /// Whether the library may still read or write x and `previous`. This can outlast an error if a
  /// device cannot be stopped. Keep the buffers alive for as long as it is true.
  bool in_use() const;
  /// Waits for the reduction, also on a device, and returns its report.
  Report report();
  /// Returns the reports of the replays that have finished since it was last called, oldest first.
  /// Only the latest 16 are kept. It waits for no replay, and any thread may call it. The result is
  /// empty unless a CUDA graph has captured the call.
  /// @throws the error of the call, or of a failed replay
  std::vector<Report> take_replay_reports();
  /// Waits as report() does, and returns the factor by which each bucket of this rank has entered
  /// the sum of `Algorithm::kSketched`. It is NaN if that sum has failed closed or this rank has
  /// added a previous output. For other algorithms the result is empty.
  std::vector<double> own_weights();
  /// Returns a word in the device's memory that is not 0 if Report::check has discarded the result.
  /// Work that wait() has ordered after the result may read it, and must precede the communicator's
  /// next call. It is null if the result has no check.
  std::shared_ptr<const std::int32_t> discard_flag();

  /// Waits as report() does, and copies the reports of these reductions from their device together.
  /// The next report() of each then reads no device. Errors are left to that call.
  static void prefetch_reports(const std::vector<Pending>& reductions);

 private:
  std::shared_ptr<State> state_;
};

/// Receives the decision for one bucket, whose x now holds its result and may be read. Fields of
/// the Report that describe the call, such as `step` and `enforced`, are not set.
using OnResult = std::function<void(const Report&)>;

/// One reduction over several buckets: add() each bucket as it becomes ready, then finish(). The
/// rule selects once, over everything that was added. The exceptions are guarded_mean and
/// clipped_mean with `Algorithm::kSketched`, or with `kSharded` and `planned`. They decide per
/// bucket, so that each bucket's result can be sent at once, and a StepBudget keeps a small or
/// rarely used bucket from deciding alone.
class Exchange {
 public:
  class State;
  explicit Exchange(std::shared_ptr<State> state);
  /// Starts to exchange the bucket x [d] and returns. Do not touch x until the Pending from
  /// finish() is done; x then holds the result. Buckets may differ in dtype: each is measured and
  /// combined in its own.
  ///
  /// `previous` [d], for a rule that needs it, is the last exchange's result for these columns. It
  /// must be the same on all ranks, must also stay untouched, and must not overlap x. Null counts
  /// as zeros, and so does a vector with any non-finite element; with `planned` on a CUDA device,
  /// only that element's bucket does.
  /// @throws InvalidArgument on a usage error, which ends the exchange on all ranks. The library
  ///         may access earlier buckets until a later call on the communicator is done or the
  ///         communicator is destroyed
  void add(void* x, std::int64_t d, DType dtype, const void* previous = nullptr);
  /// The same, with the dtype of the pointer.
  template <Element T>
  void add(T* x, std::int64_t d, const std::type_identity_t<T>* previous = nullptr) {
    add(x, d, kDTypeOf<T>, previous);
  }
  /// Like add(). If the bucket has its own decision, the communicator's thread calls `on_result`
  /// while later buckets are in flight. It does not for the last bucket, on a CUDA device, with
  /// voters, or if `integrity` or the test of the result, which is on by default, may still reject
  /// it. The function must not block or throw. The exchange can still fail.
  void add_with_callback(void* x, std::int64_t d, DType dtype, const void* previous,
                         OnResult on_result);
  /// Signals that all buckets were added. Call it once.
  /// @throws InvalidArgument as add(), if a bucket of Ballot::layout is missing
  Pending finish();
  /// Ends the exchange because of a usage error that the caller found, and notifies the other ranks
  /// at once.
  void refuse(std::string_view mistake);

 private:
  std::shared_ptr<State> state_;
};

/// Checks before any call that `algorithm` can run `rule` among n voters.
/// @throws InvalidArgument with the reason
void check_algorithm(const Rule& rule, int n, Algorithm algorithm);

/// One rank of a group that reduces by robust rules. A worker thread runs the calls in order.
/// With CommunicatorOptions::planned on a CUDA device, the calling thread runs them.
///
/// All ranks must make the same calls in the same order. If they do not, every rank gets a
/// MismatchError that lists who sent what. If a rank does not answer in time, the others get a
/// TransportError that identifies it; after that the communicator cannot be used again. If a link
/// has damaged a result, every rank gets a WrongResultError (CommunicatorOptions::tests_results).
class Communicator {
 public:
  explicit Communicator(std::shared_ptr<Transport> transport, CommunicatorOptions options = {});
  /// Finishes the pending calls first, because other ranks may need their results. Each of them
  /// ends as usual, at the latest with its timeout. After abort(), or while an exception unwinds
  /// the stack, they fail at once. So does an exchange that finish() has not ended.
  ~Communicator();
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

  int rank() const;
  int size() const;
  Algorithm algorithm() const;

  /// Replaces x [d] with the aggregate of all ranks' x, bitwise identical on every rank. `previous`
  /// is as in Exchange::add; reduce() and reduce_scatter() have no such argument and use zeros.
  ///
  /// A rank whose vector does not participate also gets the result. If too few vectors participate
  /// for the rule, every rank gets an InvalidArgument, and the communicator stays usable.
  Pending all_reduce(void* x, std::int64_t d, DType dtype, const Rule& rule,
                     const void* previous = nullptr, const Ballot& ballot = {});
  /// Replaces x [d] with the aggregate on rank `root`; on other ranks x does not change.
  Pending reduce(void* x, std::int64_t d, DType dtype, const Rule& rule, int root);
  /// Writes columns [rank d / n, (rank + 1) d / n) of the aggregate to out [d / n]. d must be a
  /// multiple of n. `out` must lie outside x, or exactly at this rank's columns of x; the rest of x
  /// does not change, except with Ballot::discards_input.
  Pending reduce_scatter(const void* x, void* out, std::int64_t d, DType dtype, const Rule& rule,
                         const Ballot& ballot = {});
  /// Gives the bits of reduce_scatter() on a float32 copy of x, but sends x in its own 16-bit
  /// `dtype`. It needs `sharded` or `ring`, and Ballot::layout lists float32.
  Pending reduce_scatter_to_float(const void* x, float* out, std::int64_t d, DType dtype,
                                  const Rule& rule, const Ballot& ballot = {});

  // These overloads take the dtype from the pointers, so that a wrong one does not compile.
  template <Element T>
  Pending all_reduce(T* x, std::int64_t d, const Rule& rule,
                     const std::type_identity_t<T>* previous = nullptr, const Ballot& ballot = {}) {
    return all_reduce(x, d, kDTypeOf<T>, rule, previous, ballot);
  }
  template <Element T>
  Pending reduce(T* x, std::int64_t d, const Rule& rule, int root) {
    return reduce(x, d, kDTypeOf<T>, rule, root);
  }
  template <Element T>
  Pending reduce_scatter(const T* x, T* out, std::int64_t d, const Rule& rule,
                         const Ballot& ballot = {}) {
    return reduce_scatter(x, out, d, kDTypeOf<T>, rule, ballot);
  }

  /// Opens an exchange. Finish it before you begin the next one. The ballot applies to all its
  /// buckets.
  Exchange begin(const Rule& rule, const Ballot& ballot = {});

  /// Allocates memory for vectors on the transport's device. A fused all_reduce works in place if
  /// the vectors of all ranks lie in such memory; other vectors are copied in and out. All ranks
  /// should make the same allocations, once rather than for each call, because peers keep the
  /// memory mapped until their communicators are destroyed. Do not reuse it after a TransportError:
  /// a straggler may still write to it. With `planned`, the place of a vector in this memory is
  /// part of the call, so all ranks must pass corresponding vectors.
  std::shared_ptr<void> allocate(std::size_t bytes);

  /// On a CUDA device: later calls read x in the order of `stream`, and after wait() `stream` sees
  /// the result. The initial value is the default stream.
  void use_stream(CUstream_st* stream);

  /// Bytes of headers and payload that this rank has received and sent so far, over all exchanges.
  /// You may read them at any time, even during an exchange.
  std::int64_t bytes_received() const;
  std::int64_t bytes_sent() const;
  /// The number of reductions that this rank has begun so far, rejected ones included.
  std::int64_t calls() const;

  /// @throws the error with which a call or a graph replay has ended the communicator, if any
  void poll() const;

  /// Fails all operations in flight with a TransportError that carries `reason`.
  void abort(std::string_view reason) noexcept;

 private:
  class Impl;
  std::shared_ptr<Impl> impl_;
};

}  // namespace byzccl
