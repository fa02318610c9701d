// SPDX-License-Identifier: MIT
#include "csrc/pipeline/cuda/fused_rank.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <thread>
#include <utility>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/pipeline/ring_memory.hpp"
#include "kernels/launch.hpp"

namespace byzccl::cuda {
namespace {

using kernels::FusedShape;

/// The smallest piece, in bytes, into which a vector is split. A smaller one is not worth a kernel.
constexpr std::size_t kLeastCut = std::size_t{1} << 20;
/// The alignment of vectors in the shared memory.
constexpr std::size_t kAlignment = 64;

std::size_t bytes_of(const FusedVector& vector) {
  return static_cast<std::size_t>(vector.d) * size_of(vector.dtype);
}

FusedShape shape_of(const FusedVector& vector) {
  if (vector.algorithm == Algorithm::kRing) return FusedShape::kRing;
  const bool fits = bytes_of(vector) <= kernels::kOneShotBytes;
  return fits && vector.path == FusedPath::kOneShot ? FusedShape::kOneShot : FusedShape::kSharded;
}

/// The columns of all vectors that a call keeps at the beginning of its memory.
struct KeptColumns {
  explicit KeptColumns(const kernels::FusedCall& call) {
    const kernels::FusedColumns columns(call.plan, call.d, call.shape, call.rank);
    first = columns.first;
    count = columns.strips.columns;
    stride = kernels::fused_memory(call.plan, columns, call.dtype, call.shape, 1, 0).stride;
  }

  std::int64_t first = 0;
  std::int64_t count = 0;
  std::int64_t stride = 0;  ///< in elements, which is the same for every dtype
};

/// Whether the streams finish within 10 seconds.
bool ends(const StreamPair& streams) noexcept {
  constexpr std::chrono::seconds kPatience{10};
  const auto deadline = std::chrono::steady_clock::now() + kPatience;
  while (!streams.is_idle()) {
    if (std::chrono::steady_clock::now() > deadline) return false;
    std::this_thread::sleep_for(std::chrono::microseconds(100));
  }
  cudaGetLastError();  // a failed stream is idle too; clear its error for the next caller
  return true;
}

/// Puts the kernels that are launched on a stream during its lifetime into the remote memory
/// synchronization domain, as NCCL does. From sm_90 on, the fences of other kernels then do not
/// wait for their stores to peers. Only speed depends on it, so errors are ignored.
class RemoteDomain {
 public:
  explicit RemoteDomain(cudaStream_t stream) : stream_(stream) {
    set(cudaLaunchMemSyncDomainRemote);
  }
  ~RemoteDomain() { set(cudaLaunchMemSyncDomainDefault); }
  RemoteDomain(const RemoteDomain&) = delete;
  RemoteDomain& operator=(const RemoteDomain&) = delete;

 private:
  void set(cudaLaunchMemSyncDomain domain) const {
    cudaLaunchAttributeValue value{};
    value.memSyncDomain = domain;
    if (cudaStreamSetAttribute(stream_, cudaLaunchAttributeMemSyncDomain, &value) != cudaSuccess) {
      cudaGetLastError();
    }
  }

  const cudaStream_t stream_;
};

}  // namespace

FusedRank::FusedRank(int rank, int ranks, std::chrono::milliseconds limit,
                     std::shared_ptr<StreamPair> streams)
    : rank_(rank),
      ranks_(ranks),
      limit_(limit),
      streams_(std::move(streams)),
      signals_(streams_->peer_kernels()),
      vectors_(rank, streams_->peer_vectors()) {}

FusedRank::~FusedRank() {
  if (memory_.of.empty() || ends(*streams_)) return;
  keep_forever({signals_});
  keep_forever(memory_.of);
  keep_forever(vectors_.memory());
}

struct FusedRank::Call {
  std::vector<void*> control;
  std::vector<const void*> x;
  std::vector<void*> out;
  std::shared_ptr<void> memory;
  kernels::FusedCall call;

  /// The copy of this rank's vector that peers access; null if no copy is needed.
  void* shared = nullptr;
  /// The output of a reduce-scatter that has no such copy.
  std::shared_ptr<void> result;
};

std::string FusedRank::prepare(const FusedVector& vector, const Gather& gather) {
  // No message may precede the check.
  std::string reason = make_room(vector, [&](std::span<const std::byte> own) {
    launch_check();
    return gather(own);
  });
  if (reason.empty() || deferred_.memory.counters == nullptr) return reason;
  launch_check();
  streams_->comm_after_compute();
  return reason;
}

std::string FusedRank::make_room(const FusedVector& vector, const Gather& gather) {
  if (!kernels::fuses(vector.plan, vector.dtype)) {
    return concat("no kernel does that for ", vector.plan.ranks, " vectors of ",
                  to_text(vector.dtype));
  }
  if (std::string failure = self_test(gather); !failure.empty()) return failure;
  // A fused ring keeps all columns of all vectors, and one of messages only those that it combines.
  const bool scatters_over_ring = vector.algorithm == Algorithm::kRing && vector.part > 0;
  if (scatters_over_ring && bytes_of(vector) > vector.most_shared / 2) {
    return "messages need less memory";
  }
  const bool measures = vector.plan.needs_distances;
  std::size_t wanted = 0;
  if (!kernels::has_all_columns(shape_of(vector)) &&
      !vectors_.open(vector.places, bytes_of(vector), gather)) {
    const std::size_t place = (bytes_of(vector) + kAlignment - 1) / kAlignment * kAlignment;
    wanted = measures && !vector.whole ? 2 * place : place;
  }
  // Reserve room to split later buckets. A fallback to messages would reduce earlier ones twice.
  if (!measures && !vector.whole) wanted = std::max(wanted, kLeastCut);
  std::size_t bytes = kernels::control_bytes() + wanted;
  if (bytes > vector.most_shared && measures) {
    return concat("it needs more than ", vector.most_shared, " bytes of shared memory");
  }
  bytes = std::min(bytes, vector.most_shared);
  const std::string reason = share(bytes, vector.most_shared, gather);
  // Without distances the columns are independent, so the vector can be split to fit.
  return measures || room() < kLeastCut ? reason : "";
}

std::string FusedRank::share(std::size_t bytes, std::size_t most, const Gather& gather) {
  if (bytes <= memory_.bytes) return "";
  if (!refusal_.empty() && bytes >= refused_) return refusal_;
  const auto share = [&](std::size_t wanted) {
    return share_memory(rank_, wanted, 2 * limit_, streams_->compute(), gather);
  };
  // Blocks are never freed, so each new one has at least twice the size of the last if possible.
  const std::size_t twice = std::min(2 * memory_.bytes, most);
  PeerMemory more = share(std::max(bytes, twice));
  if (!more.reason.empty() && bytes < twice) more = share(bytes);
  if (!more.reason.empty()) {
    refused_ = bytes;
    refusal_ = more.reason;
    return refusal_;
  }
  // All ranks have finished their work in the old memory.
  if (streams_->was_captured()) outgrown_.push_back(memory_);
  memory_ = std::move(more);
  signals_->set_control(memory_.of[static_cast<std::size_t>(rank_)]);
  return "";
}

std::size_t FusedRank::room() const {
  return memory_.bytes < kernels::control_bytes() ? 0 : memory_.bytes - kernels::control_bytes();
}

std::vector<void*> FusedRank::control() const {
  std::vector<void*> blocks;
  blocks.reserve(memory_.of.size());
  for (const std::shared_ptr<void>& of : memory_.of) blocks.push_back(of.get());
  return blocks;
}

void FusedRank::check_plan(const kernels::PlanCheck& check, bool is_deferred) {
  deferred_ = check;
  if (!is_deferred) launch_check();
}

void FusedRank::launch_check() {
  if (deferred_.memory.counters == nullptr) return;
  const RemoteDomain remote(streams_->compute());
  kernels::fused_plan_check(std::exchange(deferred_, {}), control(), signals_->abort_word(), limit_,
                            streams_->compute());
}

FusedRank::Call FusedRank::call_for(const FusedVector& vector, FusedShape shape, std::size_t place,
                                    std::shared_ptr<void> memory) const {
  Call made;
  made.control = control();
  // A kernel that has all columns reads no vector from another rank's memory.
  const bool alone = kernels::has_all_columns(shape);
  if (!alone) made.out = vectors_.find(vector.places, bytes_of(vector));
  const bool stays = alone || !made.out.empty();
  for (std::size_t rank = made.out.size(); rank < made.control.size(); ++rank) {
    auto* const begin = static_cast<std::byte*>(made.control[rank]);
    made.out.push_back(alone ? nullptr : begin + kernels::control_bytes() + place);
  }
  made.x.assign(made.out.begin(), made.out.end());
  const auto own = static_cast<std::size_t>(rank_);
  made.x[own] = vector.x;
  if (stays) {
    if (vector.part > 0) made.result = streams_->allocate(bytes_of(vector));
    made.out[own] = made.result ? made.result.get() : vector.x;
  } else {
    made.shared = made.out[own];
  }
  made.call = {.plan = vector.plan,
               .shape = shape,
               .rank = rank_,
               .d = vector.d,
               .dtype = vector.dtype,
               .x = made.x,
               .out = made.out,
               .previous = vector.previous,
               .control = made.control,
               .most_blocks = most_blocks_,
               .abort = signals_->abort_word(),
               .limit = limit_,
               .part = vector.part,
               .first = vector.first};
  made.memory = std::move(memory);
  if (!made.memory) {
    const std::size_t bytes = kernels::fused_bytes(made.call);
    const auto allocate = [&] { return streams_->allocate(bytes); };
    made.memory = shape == FusedShape::kRing ? allocate_for_ring(bytes, allocate) : allocate();
  }
  made.call.memory = made.memory.get();
  if (!vector.narrow) return made;
  // The kernel finds the columns of each vector where it would keep them, and reads no others.
  const KeptColumns kept(made.call);
  for (int rank = 0; rank < ranks_; ++rank) {
    made.x[rank] = static_cast<const float*>(made.call.memory) + (rank * kept.stride - kept.first);
  }
  return made;
}

void FusedRank::copy_in(const FusedVector& vector, const Call& call) const {
  if (call.shared == nullptr || vector.d == 0) return;
  check(cudaMemcpyAsync(call.shared, vector.x, bytes_of(vector), cudaMemcpyDeviceToDevice,
                        streams_->compute()),
        "cudaMemcpyAsync");
}

/// The kernel of the mean measures nothing, so it ends once the vectors are accessible. Peers write
/// results over the shared copy only after the next kernel's first barrier, when all have read it.
void FusedRank::bring_narrow(const FusedVector& vector, DType narrow, const Call& call) {
  const FusedVector sent{
      .plan = plan(Rule(), ranks_), .x = vector.x, .d = vector.d, .dtype = narrow};
  Call arrival = call_for(sent, call.call.shape, 0);
  arrival.call.check = std::exchange(deferred_, {});
  const std::size_t bytes = std::max(1, rules::pair_count(sent.plan.lines)) * sizeof(double);
  const std::shared_ptr<void> unread_sums = streams_->allocate(bytes);
  check(cudaMemsetAsync(unread_sums.get(), 0, bytes, streams_->compute()), "cudaMemsetAsync");
  copy_in(sent, arrival);
  {
    const RemoteDomain remote(streams_->compute());
    kernels::fused_measure(arrival.call, static_cast<double*>(unread_sums.get()),
                           streams_->compute());
  }
  const KeptColumns kept(call.call);
  std::vector<const void*> rows(static_cast<std::size_t>(ranks_));
  for (int rank = 0; rank < ranks_; ++rank) {
    const bool was_copied = call.call.shape == FusedShape::kRing && rank != rank_;
    rows[rank] = was_copied ? static_cast<const Float16*>(arrival.call.memory) + rank * kept.stride
                            : static_cast<const Float16*>(arrival.x[rank]) + kept.first;
  }
  widen_rows({rows, kept.count, narrow}, static_cast<float*>(call.call.memory), kept.stride,
             streams_->compute());
}

void FusedRank::measure_kept_rows(const FusedVector& vector, const Call& call,
                                  double* total) const {
  const int pairs = rules::pair_count(vector.plan.lines);
  if (pairs == 0) return;
  const std::shared_ptr<void> memory = streams_->allocate(sizeof(double) * pairs * ranks_);
  auto* const sums = static_cast<double*>(memory.get());
  shard_distances(vector.plan, {}, {call.x, vector.d, vector.dtype},
                  rules::grid(vector.d, ranks_).tile, ranks_, sums, streams_->compute());
  kernels::add_shards(sums, ranks_, pairs, total, streams_->compute());
}

void FusedRank::copy_out(const FusedVector& vector, const Call& call) const {
  const auto* from = static_cast<const std::byte*>(call.result ? call.result.get() : call.shared);
  if (from == nullptr) return;
  const bool scatters = vector.part > 0;
  auto* const to = static_cast<std::byte*>(scatters ? vector.out : vector.x);
  const std::int64_t wanted = scatters ? rank_ * vector.part - vector.first : 0;
  const std::int64_t begin = std::max<std::int64_t>(wanted, 0);
  const std::int64_t end = scatters ? std::min(wanted + vector.part, vector.d) : vector.d;
  if (begin >= end) return;
  const std::size_t element = size_of(vector.dtype);
  check(cudaMemcpyAsync(to + (begin - wanted) * element, from + begin * element,
                        (end - begin) * element, cudaMemcpyDeviceToDevice, streams_->compute()),
        "cudaMemcpyAsync");
}

void FusedRank::enqueue_whole(const FusedVector& vector, Call& call) {
  if (vector.narrow) {
    bring_narrow(vector, *vector.narrow, call);
  } else {
    call.call.check = std::exchange(deferred_, {});
    copy_in(vector, call);
  }
  const RemoteDomain remote(streams_->compute());
  kernels::fused_all_reduce(call.call, streams_->compute());
  copy_out(vector, call);
}

std::shared_ptr<void> FusedRank::copy(const void* from, std::size_t bytes) const {
  std::shared_ptr<void> to = streams_->allocate(bytes);
  check(cudaMemcpyAsync(to.get(), from, bytes, cudaMemcpyDeviceToDevice, streams_->compute()),
        "cudaMemcpyAsync");
  return to;
}

FusedDecision FusedRank::all_reduce(const FusedVector& vector, const rules::BudgetCall* budget) {
  if (vector.narrow && shape_of(vector) == FusedShape::kOneShot) {  // Its bytes cost no time.
    const std::shared_ptr<void> x = streams_->allocate(bytes_of(vector));
    const void* const row = vector.x;
    widen_rows({{&row, 1}, vector.d, *vector.narrow}, static_cast<float*>(x.get()), vector.d,
               streams_->compute());
    FusedVector wide = vector;
    wide.x = x.get();
    wide.narrow = std::nullopt;
    return all_reduce(wide, budget);
  }
  Call call = call_for(vector, shape_of(vector), 0);
  call.call.budget = budget;
  enqueue_whole(vector, call);
  // Copy the decision out: a report may live long, and the call's memory holds whole vectors.
  // The decision follows D there.
  const auto* const distances =
      reinterpret_cast<const std::byte*>(kernels::fused_distances(call.call));
  const auto offset =
      reinterpret_cast<const std::byte*>(kernels::fused_decision(call.call).outcome) - distances;
  const std::shared_ptr<void> both = copy(distances, offset + rules::decision_bytes(vector.plan));
  return {{both, static_cast<std::byte*>(both.get()) + offset}, both};
}

std::shared_ptr<void> FusedRank::measure(const FusedVector& vector, double* total) {
  second_ = false;  // Every exchange begins alike, because a replay does not advance this.
  Call call = call_for(vector, shape_of(vector), 0);
  if (vector.narrow) {
    bring_narrow(vector, *vector.narrow, call);
    measure_kept_rows(vector, call, total);
    return call.memory;
  }
  call.call.check = std::exchange(deferred_, {});
  copy_in(vector, call);
  const RemoteDomain remote(streams_->compute());
  kernels::fused_measure(call.call, total, streams_->compute());
  return call.memory;
}

void FusedRank::combine(const FusedVector& vector, std::shared_ptr<void> kept,
                        const rules::Decision& decision) {
  const FusedShape shape = shape_of(vector);
  if (kept) {
    // Alternate halves: a peer may write the next output while this rank still copies the last.
    if (!kernels::has_all_columns(shape)) second_ = !second_;
    const std::size_t place = second_ ? room() / 2 / kAlignment * kAlignment : 0;
    Call call = call_for(vector, shape, place, std::move(kept));
    call.call.outcome = decision.outcome;
    const RemoteDomain remote(streams_->compute());
    kernels::fused_combine(call.call, decision, streams_->compute());
    return copy_out(vector, call);
  }
  const auto element = static_cast<std::int64_t>(size_of(vector.dtype));
  const bool stays =
      kernels::has_all_columns(shape) || !vectors_.find(vector.places, bytes_of(vector)).empty();
  const std::int64_t most = stays ? vector.d : static_cast<std::int64_t>(room()) / element;
  std::int64_t first = 0;
  do {
    FusedVector cut = vector;
    cut.x = static_cast<std::byte*>(vector.x) + first * element;
    cut.d = std::min(vector.d - first, most);
    cut.first = first;
    Call call = call_for(cut, shape, 0);
    call.call.outcome = decision.outcome;
    enqueue_whole(cut, call);
    first += cut.d;
  } while (first < vector.d);
}

std::shared_ptr<FusedReducer> make_fused(int rank, int ranks, std::chrono::milliseconds limit,
                                         std::shared_ptr<StreamPair> streams) {
  return std::make_shared<FusedRank>(rank, ranks, limit, std::move(streams));
}

}  // namespace byzccl::cuda
