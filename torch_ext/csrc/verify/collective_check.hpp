// SPDX-License-Identifier: MIT
// Takes the fingerprints of a collective's inputs before the call, and of its results afterwards.

#pragma once

#include <ATen/core/ivalue.h>
#include <c10/core/Event.h>

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Work.hpp>
#include <vector>

#include "torch_ext/csrc/verify/collective_records.hpp"
#include "torch_ext/csrc/verify/comparison.hpp"

namespace byzccl::torch::verify {

/// Returns a hash of integers and enumerators, which is the same in all processes.
template <class... Numbers>
std::uint64_t hash_of(Numbers... numbers) {
  std::uint64_t hash = 0;
  ((hash = rules::draw(hash, static_cast<std::uint64_t>(numbers))), ...);
  return hash;
}

/// reason_of() begins with this unless the call merely has a form that is not supported.
inline constexpr const char* kCheckFailed = "its check has failed";

/// Says why an error leaves a call unverified. The text has no sizes or addresses, so that the
/// reasons of all ranks are few.
std::string reason_of(const std::exception& error);

/// Whether the tensor is an ordinary strided one, whose storage holds all its elements.
bool has_memory(const at::Tensor& x);

/// The addresses from a tensor's first element to its last.
struct AddressRange {
  static AddressRange of(const at::Tensor& x);
  bool overlaps(const AddressRange& other) const { return begin < other.end && other.begin < end; }
  auto operator<=>(const AddressRange&) const = default;

  std::uintptr_t begin = 0, end = 0;
};

/// Consecutive elements of a dense tensor, in the order of its memory.
struct Operand {
  /// It begins at element `offset` of `x`. The address and the type in `place` are not read.
  Operand(const at::Tensor& x, std::int64_t offset, const verification::Piece& place);

  // A copy of the tensor itself could take Python's GIL on a backend's thread.
  c10::Storage storage;
  c10::VariableVersion version;
  c10::ScalarType dtype;
  verification::Piece piece;
  AddressRange addresses;
};

/// One vector that is reduced or moved. A coalesced call has several.
struct Transfer {
  /// Returns `x` as the elements from `first` on, of a vector of `record.elements`.
  Operand operand(const at::Tensor& x, std::int64_t first) const;

  CollectiveRecord record;  ///< Its `call` is also the seed, so no two calls have the same keys.
  std::vector<Operand> inputs = {}, results = {};
  double weight = 1;
  at::Tensor factor = {};  ///< If it is defined, its only element is the weight.
};

/// How this rank learns that a call has written its results.
struct Completion {
  enum Kind {
    kUnknown,
    kOwn,     ///< byzccl's communicator says so, or a callback in Work::wait().
    kFuture,  ///< The future completes.
    kCopy,    ///< Work::wait() copies them into place.
    kStream,  ///< A stream waits for the Work or for its future.
    kBatch,   ///< A stream waits for the Work of a receive, or for that of its batch.
    kUse,     ///< An operator reads what was received, so the program must have waited.
  };
  Kind kind = kUnknown;
  c10::intrusive_ptr<c10::ivalue::Future> future = {};
  std::string group = {};  ///< With `number`, it identifies the Work.
  std::int64_t number = -1;
  c10::intrusive_ptr<c10d::Work> work = {};
  /// Whether the program may read a part of the result before it waits, because that is the input.
  bool keeps_input = false;
  bool records_waits = true;  ///< whether the observer sees every Work::wait() of its thread
  /// Whether it is a sum in a backward pass whose Work was dropped before the next operator. DDP
  /// does that with its buckets, and waits for their futures.
  bool is_bucket = false;
};

/// One call on this rank. It is open until its results are read, or it is closed. The class is
/// thread-safe, and does not throw: an error leaves the call unverified.
class CollectiveCheck {
 public:
  /// Sets what the transfers have lacked during the step. Returns false if it is too early.
  using Resolve = std::function<bool(std::vector<Transfer>&, bool wait)>;

  CollectiveCheck(std::string name, at::Device device) : name_(std::move(name)), device_(device) {}

  /// Notes that the call may write to these tensors.
  void will_write(const Tensors& tensors);
  /// Reads the inputs, on the current stream.
  void add(Transfer transfer, PinnedMemory& pinned);
  void expect(Completion completion);
  void resolve_by(Resolve resolve);

  /// Reads the results on the current stream, which must be ordered after the call. If they have
  /// been read, it orders that stream after the reading. With `wait`, it waits for the device.
  void read_results(bool wait = false);
  /// Leaves the call unverified, but open.
  void skip(const std::string& reason);
  /// Leaves the call unverified if it is still open.
  void close(const std::string& reason);
  /// Call it before each operator. If only this check may be keeping the results alive, it
  /// subtracts their bytes from `allowance`, or releases them and leaves the call unverified.
  void limit_memory(std::int64_t& allowance);

  at::Device device() const { return device_; }
  bool is_open() const;
  Completion completion() const;
  /// Whether the program has dropped the Work, and so can wait only for its future.
  bool is_work_dropped() const;
  bool writes_to(const Tensors& tensors) const;
  bool is_last_result(const at::Tensor& x) const;
  /// Whether torch has counted a write to a result, or to its base, since expect().
  bool was_written() const;

  /// Adds the call, which must be skipped or closed, to `out`. Returns false if a device has not
  /// finished.
  bool report(CollectiveRecords& out, bool wait);

 private:
  struct Released;
  void release(Released& released);
  std::uint64_t versions() const;

  const std::string name_;
  const at::Device device_;
  mutable std::mutex mutex_;
  bool is_open_ = true;
  std::string skipped_;
  std::vector<AddressRange> written_;
  std::vector<c10::weak_intrusive_ptr<c10::StorageImpl>> storages_;  ///< those of `written_`
  std::vector<Transfer> transfers_;
  Tensors fingerprints_;  ///< on the host: those of the input and the result of each transfer
  Completion completion_;
  std::uint64_t versions_ = 0;
  Resolve resolve_;
  std::optional<c10::Event> read_;  ///< A torch without CUDA cannot create one.
};

/// The collectives of one verified step. The class is thread-safe.
class CollectiveChecks {
 public:
  using Check = std::shared_ptr<CollectiveCheck>;

  /// If the step has ended or has too many calls like `record`, the call is only counted.
  void add(const Check& check, const CollectiveRecord& record = {.is_own = 1});
  /// Follows a call until it is complete, without reporting it.
  void follow(const Check& check);
  /// Call it before a collective uses `tensors`. If an earlier one may still write to them, neither
  /// can be verified.
  void note_operands(const Check& check, const Tensors& tensors);
  /// Reads the results whose futures have completed, and returns the calls that are still open.
  std::vector<Check> poll();
  /// Returns the open and the recent calls with this Completion.
  std::vector<Check> find(Completion::Kind kind, const std::string& group, std::int64_t number);
  /// Closes the open calls, because nothing observes what the program does to their results later.
  void end();
  /// Moves the records to `out`, after end(). Returns false if a device has not finished them.
  bool report(CollectiveRecords& out, bool wait);

 private:
  std::mutex mutex_;
  bool has_ended_ = false;
  std::vector<Check> all_, open_;
  std::deque<Check> recent_;  ///< They are complete, but a second stream may yet wait for them.
  std::map<std::uint64_t, int>
      beyond_cap_;  ///< the calls by their category, and by their kind in it
  std::size_t reported_ = 0;
  CollectiveRecords records_;
};

}  // namespace byzccl::torch::verify
