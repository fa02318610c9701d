// SPDX-License-Identifier: MIT
// The pipeline (csrc/pipeline/decide.hpp) uses the device that holds its buffers through this
// interface. A device knows nothing about ranks.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/bucket_decision.hpp>
#include <byzccl/rules/budget.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/message_digest.hpp>
#include <byzccl/rules/projection.hpp>
#include <byzccl/rules/result_check.hpp>
#include <byzccl/rules/share.hpp>
#include <byzccl/rules/sketch.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string_view>

struct CUstream_st;

namespace byzccl {

class FusedReducer;   // fused.hpp
class PlannedDevice;  // planned.hpp

/// The same range of columns of several vectors: x[i] points to the first column in vector i. If
/// the plan needs the previous output, it follows as one more vector; if it is missing, zeros are
/// used instead.
struct Rows {
  std::span<const void* const> x;
  std::int64_t columns = 0;
  DType dtype = DType::kFloat32;
  bool widens = false;  ///< whether combine() writes float32; only if Device::combines_narrow()

  bool has_previous(const Plan& plan) const {
    return x.size() > static_cast<std::size_t>(plan.ranks);
  }
};

/// The checksum with which ranks check that they hold identical copies of a vector.
struct Digest {
  std::uint64_t value = 0;  ///< a hash of the bytes; never 0
  bool finite = true;       ///< whether every element is finite
};

/// A point in the work of a device.
class DeviceEvent {
 public:
  virtual ~DeviceEvent() = default;
  virtual bool reached() const = 0;
  /// Blocks until the event is reached. @throws CudaError if it never will be
  virtual void wait() const = 0;
};

/// On the CPU, each call has finished its work when it returns, and there are no events. On other
/// devices, a call enqueues its work; the methods from use_device() on order it with the caller's
/// work and with messages.
class Device {
 public:
  virtual ~Device() = default;

  /// The kind of device and build, such as "cpu AVX3". It determines the exact bits of D
  /// (docs/rules.md, section 1).
  virtual std::string_view kind() const = 0;

  /// Memory on the device, aligned to 64 bytes; freed with the last owner.
  virtual std::shared_ptr<void> allocate(std::size_t bytes) = 0;
  /// Copies within the device's memory.
  virtual void copy(void* to, const void* from, std::size_t bytes) = 0;
  /// Sets every byte of the memory to `value`.
  virtual void fill(void* memory, std::uint8_t value, std::size_t bytes) = 0;
  void clear(void* memory, std::size_t bytes) { fill(memory, 0, bytes); }
  /// Copies from the device to the host, and waits for the copy and thus for all earlier work.
  /// Thread-safe.
  virtual void read(void* to, const void* from, std::size_t bytes) = 0;
  /// Copies from the host to the device, and waits as read() does. Thread-safe.
  virtual void write(void* to, const void* from, std::size_t bytes) { copy(to, from, bytes); }
  /// Like read(), for the concatenation of `pieces`. A device may wait only once for all of them.
  virtual void read_all(std::byte* to, std::span<const std::span<const std::byte>> pieces) {
    for (const std::span<const std::byte> piece : pieces) {
      read(to, piece.data(), piece.size());
      to += piece.size();
    }
  }

  /// Converts 16-bit rows to wide [rows, stride]. `stride` is a multiple of 4, or there is one row.
  virtual void widen(const Rows& rows, float* wide, std::int64_t stride) = 0;
  /// Whether pairwise_distances() gives 16-bit rows the bits that they would get after widen().
  virtual bool measures_narrow(const Plan& /*plan*/) const { return false; }
  /// The same for combine() with Rows::widens.
  virtual bool combines_narrow(const Plan& /*plan*/) const { return false; }

  /// The digest of x [columns].
  virtual Digest digest(const void* x, std::int64_t columns, DType dtype) = 0;

  /// Overwrites sums [pairs], float64 in the order of rules::pair_index, with the sums of squared
  /// differences between the pre-aggregated rows over the columns of one shard. If the plan has one
  /// more line, that row is zero, the previous output or the centre. Tiles of `tile` columns are
  /// added in ascending order, and non-finite values propagate. decision.scales is read if the plan
  /// needs norms.
  virtual void pairwise_distances(const Plan& plan, const rules::Decision& decision,
                                  const Rows& vectors, std::int64_t tile, double* sums) = 0;

  /// The same for the squared norms of the rows before they are scaled: sums [n].
  virtual void norms(const Plan& plan, const Rows& vectors, std::int64_t tile, double* sums) = 0;

  /// total [sums] += the sum of shards [count, sums], shards added in ascending order first.
  virtual void add_shards(const double* shards, int count, std::size_t sums, double* total) = 0;

  /// Computes decision.scales from the squared norms [n], and replaces those with the squared norms
  /// of the scaled rows. Non-finite norms become +inf.
  virtual void scale(const Plan& plan, double* norms, const rules::Decision& decision) = 0;

  /// Builds D [lines, n] from pairs [shards, pairs] of `lines` >= n rows, adding the shards in
  /// ascending order. The first n rows of D are symmetric with a zero diagonal. A sum that is not
  /// finite, or is negative and hence invalid, becomes +inf.
  virtual void assemble(const double* pairs, int shards, int lines, int n, double* distances) = 0;

  /// Computes W. `distances` is not read unless the plan needs it. Not called when plan.rows is 0.
  virtual void select(const Plan& plan, const rules::Distances& distances,
                      const rules::Decision& decision) = 0;

  /// Revises W after select(), as rules::apply_budget().
  virtual void apply_budget(const Plan& plan, const rules::BudgetCall& call, const double* D,
                            const rules::Decision& decision) = 0;

  /// Turns the single row of W into that of the weighted mean. weights [ranks] must be above 0.
  virtual void weigh(std::span<const double> weights, const rules::Decision& decision) = 0;

  /// Writes out [columns] with the plan's combiner, and adds to decision.outcome->nan_columns. A
  /// decision that failed closed gives NaN. `out` may be one of the rows or the previous output;
  /// otherwise it overlaps none.
  virtual void combine(const Plan& plan, const rules::Decision& decision, const Rows& rows,
                       void* out) = 0;

  /// Writes the summary of a vector: rules::kSummaryValues of its compute type, as
  /// rules/sketch.hpp defines them. It reads the vector once.
  virtual void summarize(const rules::SketchedView& vector, void* summary) = 0;

  /// Adds the sketches of 1 to kMaxVectors vectors to sums [vectors, rules::kSketchValues].
  /// `seed` and `first` are as in rules::SketchedView.
  virtual void accumulate_sketches(const Rows& vectors, std::uint64_t seed, std::int64_t first,
                                   double* sums) = 0;

  /// Writes what one vector adds to a weighted sum, as rules::take_share().
  virtual void take_share(const Plan& plan, const rules::Decision& decision,
                          const rules::ShareOf& whose, rules::Share* share) = 0;

  /// Prepares the calling thread to submit work, even while other threads capture CUDA graphs.
  virtual void use_device() {}
  /// Whether calls return before their work is done.
  virtual bool enqueues() const { return false; }
  /// A device whose read() does not wait for this one's work. Use it for memory whose writers have
  /// finished. Thread-safe.
  virtual Device& reader() { return *this; }
  /// Identifies the graph capture that records `stream`; 0 if there is none. Thread-safe.
  virtual std::uint64_t capture_of(CUstream_st* /*stream*/) { return 0; }
  /// The same for the device's own work.
  virtual std::uint64_t capture() { return 0; }
  /// Writes out [grid.d] from `table` [grid.n rows of `row_bytes`], whose row k begins with shard
  /// k.
  virtual void join_shards(const void* table, std::size_t row_bytes, const rules::Grid& grid,
                           DType dtype, void* out) {
    for (int k = 0; k < grid.n; ++k) {
      copy(static_cast<std::byte*>(out) + grid.first_column(k) * size_of(dtype),
           static_cast<const std::byte*>(table) + k * row_bytes, grid.columns(k) * size_of(dtype));
    }
  }
  /// Memory that messages may be received into at once, whatever the device is doing. When its last
  /// owner releases it, it is freed after the work that is enqueued by then.
  virtual std::shared_ptr<void> allocate_receive_buffer(std::size_t bytes) {
    return allocate(bytes);
  }
  /// Frees the released receive buffers that the device has finished with. Returns whether others
  /// remain, so that a later call would free more.
  virtual bool free_unused_buffers() noexcept { return false; }
  /// Begins the completion check of an exchange among so many ranks (kernels/fill_nan.hpp), behind
  /// its messages. Sum the float64 at the beginning of the result over all ranks.
  virtual std::shared_ptr<void> begin_completion_check(int /*ranks*/) { return nullptr; }
  /// Begins a completion check that also checks the results: reads `blocks` behind all messages,
  /// and writes the copies of this rank's record. Sum those over the ranks, and then pass the
  /// returned value to judge_records(). Both are available only if enqueues().
  virtual std::shared_ptr<void> write_record(const rules::ResultCheck& /*check*/,
                                             std::span<const rules::CheckedBlock> /*blocks*/) {
    return nullptr;
  }
  /// Writes the verdict. If that discards the results, fill_nan_if_aborted() fills them with zeros.
  virtual void judge_records(const rules::ResultCheck& /*check*/, void* /*completion*/) {}
  /// Enqueues work that fills `results` with NaN if messages or fused kernels have been aborted by
  /// then. The caller's later work runs in that case too, and must not mistake them for results.
  /// @param completion  from begin_completion_check(), or null. If that check fails, the device
  ///     stops until the transport has been aborted, and Transport::poll() throws
  virtual void fill_nan_if_aborted(std::span<const std::span<std::byte>> /*results*/,
                                   const void* /*completion*/) {}
  /// Records an event after all work enqueued so far; null means that the work is already done.
  virtual std::shared_ptr<const DeviceEvent> record_event() { return nullptr; }
  /// Like record_event(), for the caller's work on `stream`. Thread-safe.
  virtual std::shared_ptr<const DeviceEvent> record_caller_event(CUstream_st* /*stream*/) {
    return nullptr;
  }
  /// Makes the device's later work and messages wait for an event of record_caller_event().
  virtual void wait_event(const DeviceEvent& /*event*/) {}
  /// Makes the caller's later work on `stream` wait for an event of record_event(). Thread-safe.
  virtual void caller_wait_event(const DeviceEvent& /*event*/, CUstream_st* /*stream*/) {}
  /// Returns [messages] rules::ChunkHashes, for checksums. Available only if enqueues(); host
  /// memory is hashed directly.
  virtual std::shared_ptr<void> hash_chunks(std::span<const rules::MessageView> /*messages*/) {
    return nullptr;
  }
  /// Returns [vectors, 2] float64: r . x and x . x of each vector x, as in integrity::Projection.
  /// Available only if enqueues().
  virtual std::shared_ptr<void> project(std::span<const rules::ProjectedView> /*vectors*/,
                                        DType /*dtype*/) {
    return nullptr;
  }
  /// Returns [rules::measure_count(vectors)] float64 for summaries of `dtype` that are `row_bytes`
  /// apart. Available only if enqueues().
  virtual std::shared_ptr<void> measure_summaries(const void* /*rows*/, std::size_t /*row_bytes*/,
                                                  int /*vectors*/, DType /*dtype*/) {
    return nullptr;
  }
  /// Does all from assemble() to take_share() for one bucket. Available only if enqueues().
  /// @param call  lists the voters; its state is null if there is no budget
  virtual void decide_bucket(const rules::BucketDecision& /*job*/,
                             const rules::BudgetCall& /*call*/) {}
  /// Memory for vectors that a FusedReducer need not copy. Peers may access it for `rest` after its
  /// last owner has released it. Thread-safe.
  virtual std::shared_ptr<void> allocate_for_peers(std::size_t bytes,
                                                   std::chrono::milliseconds /*rest*/) {
    return allocate(bytes);
  }
  /// The place of x [bytes] in memory from allocate_for_peers(); 0 if it is elsewhere. Thread-safe.
  virtual std::uint64_t place_for_peers(const void* /*x*/, std::size_t /*bytes*/) { return 0; }
  /// The reducer that needs no messages; null if this kind of device has none.
  virtual std::shared_ptr<FusedReducer> fused() { return nullptr; }
  /// Creates the state of one communicator's planned calls; null unless enqueues().
  virtual std::shared_ptr<PlannedDevice> make_planned(int /*rank*/, int /*ranks*/) {
    return nullptr;
  }
};

/// The Device for the host's CPU.
std::unique_ptr<Device> make_cpu_device();

}  // namespace byzccl
