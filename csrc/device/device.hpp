// SPDX-License-Identifier: MIT
// The pipeline (csrc/pipeline/decide.hpp) uses the device that holds its buffers through this
// interface. A device knows no rank.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/message_digest.hpp>
#include <byzccl/rules/projection.hpp>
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

class FusedReducer;  // fused.hpp
struct FusedGroup;

/// The same range of columns of several vectors: x[i] points to the first of them in vector i. For
/// a plan that needs it, the previous output is one more, behind the others; if it is missing,
/// zeros stand for it.
struct Rows {
  std::span<const void* const> x;
  std::int64_t columns = 0;
  DType dtype = DType::kFloat32;

  bool has_previous(const Plan& plan) const {
    return x.size() > static_cast<std::size_t>(plan.ranks);
  }
};

/// By this, ranks check that they hold identical copies of a vector.
struct Digest {
  std::uint64_t value = 0;  ///< of the bytes; never 0
  bool finite = true;       ///< every element is
};

/// A point in the work of a device.
class DeviceEvent {
 public:
  virtual ~DeviceEvent() = default;
  virtual bool reached() const = 0;
  /// Returns once it is reached. @throws CudaError if it never will be
  virtual void wait() const = 0;
};

/// On the host a call has done its work when it returns, and there are no events. Elsewhere it
/// enqueues its work: the second part says how that is ordered with the caller's work and with
/// messages.
class Device {
 public:
  virtual ~Device() = default;

  /// The kind of device and build that fixes the bits of D (docs/rules.md, section 1), such as "cpu
  /// AVX3".
  virtual std::string_view kind() const = 0;

  /// Memory on the device, aligned to 64 bytes; freed with the last owner.
  virtual std::shared_ptr<void> allocate(std::size_t bytes) = 0;
  /// Between two places on the device.
  virtual void copy(void* to, const void* from, std::size_t bytes) = 0;
  /// Sets every byte of the memory to `value`.
  virtual void fill(void* memory, std::uint8_t value, std::size_t bytes) = 0;
  void clear(void* memory, std::size_t bytes) { fill(memory, 0, bytes); }
  /// From the device to the host; waits until it is there, and so for all work before it. Any
  /// thread.
  virtual void read(void* to, const void* from, std::size_t bytes) = 0;

  /// The digest of x [columns].
  virtual Digest digest(const void* x, std::int64_t columns, DType dtype) = 0;

  /// Sums of squared differences over the columns of one shard, between the rows that
  /// pre-aggregation makes of the vectors and, if the plan has a line more, zero, the previous
  /// output or the centre: sums [pairs] float64, pair order of rules::pair_index, tiles of `tile`
  /// columns added in ascending order. Overwrites sums. Values that are not finite stay as they
  /// come. decision.scales is read if the plan needs norms.
  virtual void pairwise_distances(const Plan& plan, const rules::Decision& decision,
                                  const Rows& vectors, std::int64_t tile, double* sums) = 0;

  /// The same for the squared norms of the rows before they are scaled: sums [n].
  virtual void norms(const Plan& plan, const Rows& vectors, std::int64_t tile, double* sums) = 0;

  /// total [sums] += the sum of shards [count, sums], shards added in ascending order first.
  virtual void add_shards(const double* shards, int count, std::size_t sums, double* total) = 0;

  /// decision.scales from norms [n], squared, which become those of the scaled rows; what is not
  /// finite becomes +inf.
  virtual void scale(const Plan& plan, double* norms, const rules::Decision& decision) = 0;

  /// D [lines, n] from pairs [shards, pairs] of `lines` >= n rows, shards added in ascending order:
  /// symmetric in its first n lines, with zeros on their diagonal; what is not finite, or below 0
  /// as no sum of squares is, becomes +inf.
  virtual void assemble(const double* pairs, int shards, int lines, int n, double* distances) = 0;

  /// Decides. `distances` is not read unless the plan needs it. Not called when plan.rows is 0.
  virtual void select(const Plan& plan, const rules::Distances& distances,
                      const rules::Decision& decision) = 0;

  /// The one row of W becomes that of the weighted mean. weights [ranks], above 0.
  virtual void weigh(std::span<const double> weights, const rules::Decision& decision) = 0;

  /// out [columns] by the plan's combiner; adds to decision.outcome->nan_columns. A decision that
  /// failed closed gives NaN. `out` may be one of the rows or the previous output; otherwise it
  /// overlaps none.
  virtual void combine(const Plan& plan, const rules::Decision& decision, const Rows& rows,
                       void* out) = 0;

  /// Writes the summary of a vector: rules::kSummaryValues of its compute type, as
  /// rules/sketch.hpp defines them. It reads the vector once.
  virtual void summarize(const rules::SketchedView& vector, void* summary) = 0;

  /// Writes what one vector adds to a weighted sum, as rules::take_share().
  virtual void take_share(const Plan& plan, const rules::Decision& decision,
                          const rules::ShareOf& whose, rules::Share* share) = 0;

  /// The calling thread gives the device work from now on, beside any capture of a CUDA graph.
  virtual void use_device() {}
  /// Whether calls return before their work is done.
  virtual bool enqueues() const { return false; }
  /// Memory that messages may be received into at once, whatever the device is doing. When its last
  /// owner goes, it is freed behind the work that is enqueued by then.
  virtual std::shared_ptr<void> allocate_receive_buffer(std::size_t bytes) {
    return allocate(bytes);
  }
  /// Behind all work that is enqueued by now; null: it is done.
  virtual std::shared_ptr<const DeviceEvent> record_event() { return nullptr; }
  /// The same for the caller's work on `stream`. Any thread.
  virtual std::shared_ptr<const DeviceEvent> record_caller_event(CUstream_st* /*stream*/) {
    return nullptr;
  }
  /// Orders the device's work and messages from now on after an event of record_caller_event().
  virtual void wait_event(const DeviceEvent& /*event*/) {}
  /// Orders the caller's work on `stream` from now on after an event of record_event(). Any thread.
  virtual void caller_wait_event(const DeviceEvent& /*event*/, CUstream_st* /*stream*/) {}
  /// [messages] rules::ChunkHashes, for digests. Only where enqueues(): the host reads its own
  /// memory itself.
  virtual std::shared_ptr<void> hash_chunks(std::span<const rules::MessageView> /*messages*/) {
    return nullptr;
  }
  /// [vectors, 2] float64: r . x and x . x of each vector x, as integrity::Projection. Likewise.
  virtual std::shared_ptr<void> project(std::span<const rules::ProjectedView> /*vectors*/,
                                        DType /*dtype*/) {
    return nullptr;
  }
  /// Memory for vectors that a FusedReducer need not copy. Peers may touch it for `rest` after its
  /// last owner has let go. Any thread.
  virtual std::shared_ptr<void> allocate_for_peers(std::size_t bytes,
                                                   std::chrono::milliseconds /*rest*/) {
    return allocate(bytes);
  }
  /// Where x [bytes] lies in such memory of this device; 0: elsewhere. Any thread.
  virtual std::uint64_t place_for_peers(const void* /*x*/, std::size_t /*bytes*/) { return 0; }
  /// Reduces vectors of all ranks without messages; null: devices of this kind cannot.
  virtual std::shared_ptr<FusedReducer> make_fused(const FusedGroup& /*group*/) { return nullptr; }
};

/// The host.
std::unique_ptr<Device> make_cpu_device();

}  // namespace byzccl
