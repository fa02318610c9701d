// SPDX-License-Identifier: MIT
// In step s a rank r sends shard r - 1 - s to its right and receives shard r - 2 - s from its left.
// In the first n - 1 steps it adds its own term to what it receives, so it ends with the sum of
// shard r. In the next n - 1 steps it passes finished shards on. Shards travel in pieces, so that
// one piece is added while the next arrives.
//
// With nodes, a reduce-scatter inside the node leaves part k of the node's sum on its k-th rank.
// The k-th ranks of all nodes run the ring on that part, and an all-gather inside the node follows.
// For a long vector both are done in slices, while the ring's messages are in flight. Slice j
// consists of shard j of every part.

#include "csrc/collective/algorithms/ring_sum.hpp"

#include <algorithm>
#include <array>
#include <utility>
#include <vector>

namespace byzccl::collective {
namespace {

/// A piece on the host stays in the cache between its arrival and its sum.
constexpr std::size_t kHostPieceBytes = std::size_t{1} << 20;
/// The number of receives in flight at a time.
constexpr std::int64_t kWindow = 2;
/// On NVLink, the sum of an eighth of a vector takes about as long as it takes to weight the rest.
constexpr int kHeadParts = 8;

std::size_t bytes_of(const Bucket& bucket, std::int64_t columns) {
  return static_cast<std::size_t>(columns) * size_of(bucket.dtype);
}

std::byte* column_of(const Bucket& bucket, const void* x, std::int64_t column) {
  return static_cast<std::byte*>(const_cast<void*>(x)) + bytes_of(bucket, column);
}

}  // namespace

Range ring_shard(std::int64_t d, int n, int k) {
  constexpr std::int64_t kAligned = 32;  // columns of a cache line, in the narrowest dtype
  const std::int64_t size = d % n == 0 ? d / n : (d / n + kAligned) / kAligned * kAligned;
  return {std::min(d, k * size), std::min(d, (k + 1) * size)};
}

bool is_worth_slicing(std::size_t shard_bytes, const Path& path) {
  return shard_bytes >= std::min(std::size_t{256} << 10, path.chunk_bytes);
}

/// Runs a range of ring steps for one bucket. Message m is piece m % pieces of step m / pieces.
class RingSum::Pass {
 public:
  /// @param whole  [d] the buffer in which shards are summed and gathered. If it is null, partial
  ///     sums alternate between two buffers, and this rank's shard ends up in bucket.out
  /// @param slice  limits a pass inside a node to these columns
  Pass(RingSum& ring, Subgroup group, Steps steps, void* share, const Bucket& bucket, void* whole,
       Slice slice = std::nullopt)
      : ring_(ring),
        group_(std::move(group)),
        share_(share),
        bucket_(bucket),
        whole_(whole),
        n_(group_.size()),
        slice_(slice),
        longest_(longest_shard()),
        piece_(piece_columns()),
        whole_pieces_(longest_ / piece_),
        short_piece_(short_piece_columns()),
        pieces_(whole_pieces_ + (longest_ % piece_ + short_piece_ - 1) / short_piece_),
        half_((n_ - 1) * pieces_),
        first_(steps == Steps::kGather ? half_ : 0),
        end_(steps == Steps::kScatter ? half_ : 2 * half_),
        next_(first_) {
    if (first_ >= half_) return;
    arriving_ = ring_.device_.allocate(bytes_of(bucket_, kWindow * piece_));
    if (whole_ == nullptr) partial_ = ring_.device_.allocate(bytes_of(bucket_, 2 * longest_));
  }

  /// Posts the messages that need not wait for the next to arrive. Returns whether more remain.
  bool post() {
    // A piece can be sent once it has arrived in the step before.
    const std::int64_t sends = std::min(end_, next_ + std::min(kWindow, pieces_));
    const std::int64_t receives = std::min(end_, next_ + std::min(kWindow, half_));
    // A transport may hold a copy of a piece until its send is awaited.
    await_send(next_ - kWindow);
    post_until(sends, receives);
    return sends < end_ || receives < end_;
  }

  /// Waits for the next message, and adds this rank's term to a partial sum.
  void receive() {
    const std::int64_t m = next_++;
    group_.wait(receives_[static_cast<std::size_t>(m - first_)]);
    if (m >= half_) return;
    if (whole_ == nullptr) await_send(m - pieces_);  // Its buffer is reused.
    ring_.add_term(share_, bucket_, sent(m + pieces_), target(m), source(m + pieces_));
    if (next_ == half_) arriving_.reset();
  }

  /// Receives all messages of so many ring steps from the beginning.
  void complete_steps(int steps, const std::function<void()>& between_messages = [] {}) {
    while (next_ < std::min(end_, steps * pieces_)) {
      post();
      between_messages();
      receive();
    }
  }

  void finish() {
    complete_steps(2 * (n_ - 1));
    for (const std::size_t send : sends_) group_.wait(send);
    group_.clear();
  }

 private:
  Range shard_of(int k) const {
    return slice_ ? ring_.owned_by(bucket_.d, *slice_ * n_ + k) : ring_shard(bucket_.d, n_, k);
  }

  std::int64_t longest_shard() const {
    std::int64_t longest = 0;
    for (int k = 0; k < n_; ++k) longest = std::max(longest, shard_of(k).size());
    return longest;
  }

  std::int64_t piece_columns() const {
    const std::size_t bytes = std::min(group_.path().chunk_bytes, kHostPieceBytes);
    const auto most = static_cast<std::int64_t>(bytes / size_of(bucket_.dtype));
    return std::max<std::int64_t>(1, std::min(most, longest_));
  }

  /// Over Gloo, the remainder after the full-size pieces is copied at both ends. In a long shard it
  /// is split into smaller pieces, so that those copies take little memory.
  std::int64_t short_piece_columns() const {
    return whole_pieces_ >= 4 ? (piece_ + 7) / 8 : piece_;
  }

  /// The first column of a piece, counted from the beginning of its shard.
  std::int64_t offset_of(std::int64_t piece) const {
    const std::int64_t whole = std::min(piece, whole_pieces_);
    return whole * piece_ + (piece - whole) * short_piece_;
  }

  /// The columns that this rank sends in message m. It receives those of m + pieces.
  Range sent(std::int64_t m) const {
    const Range shard = shard_of(group_.peer(-static_cast<int>((1 + m / pieces_) % n_)));
    return {std::min(shard.end, shard.begin + offset_of(m % pieces_)),
            std::min(shard.end, shard.begin + offset_of(m % pieces_ + 1))};
  }

  /// The address of the columns sent in message m.
  std::byte* source(std::int64_t m) const {
    if (whole_ != nullptr) return column_of(bucket_, whole_, sent(m).begin);
    const std::int64_t offset = offset_of(m % pieces_);
    if (m >= half_) return column_of(bucket_, bucket_.out, std::min(offset, longest_));
    return column_of(bucket_, partial_.get(), m / pieces_ % 2 * longest_ + offset);
  }

  /// The address at which message m is received.
  std::byte* target(std::int64_t m) const {
    if (m >= half_) return source(m + pieces_);
    return column_of(bucket_, arriving_.get(), m % kWindow * piece_);
  }

  void await_send(std::int64_t m) {
    if (m >= first_) group_.wait(sends_[static_cast<std::size_t>(m - first_)]);
  }

  void post_until(std::int64_t sends, std::int64_t receives) {
    while (true) {
      const std::int64_t send = first_ + std::ssize(sends_);
      const std::int64_t receive = first_ + std::ssize(receives_);
      if (send >= sends && receive >= receives) return;
      Outgoing out{group_.peer(1)};
      Incoming in{group_.peer(-1)};
      if (send < sends) {
        if (send < pieces_) ring_.add_term(share_, bucket_, sent(send), nullptr, source(send));
        out = {out.peer, source(send), bytes_of(bucket_, sent(send).size())};
      }
      if (receive < receives) {
        await_send(receive - half_);  // The finished sum replaces the partial one that was sent.
        in = {in.peer, target(receive), bytes_of(bucket_, sent(receive + pieces_).size())};
      }
      const Content content = send < half_ ? Content::kOwn : Content::kCombined;
      const auto posted = group_.post_pair({content, bucket_.dtype}, out, in);
      if (send < sends) group_.detach(sends_.emplace_back(posted.out));
      if (receive < receives) group_.detach(receives_.emplace_back(posted.in));
    }
  }

  RingSum& ring_;
  Subgroup group_;
  void* const share_;
  const Bucket bucket_;
  void* const whole_;
  const int n_;
  const Slice slice_;
  const std::int64_t longest_;  // columns of a shard
  const std::int64_t piece_;    // columns of a whole piece
  const std::int64_t whole_pieces_;
  const std::int64_t short_piece_;  // columns of each piece of the remainder
  const std::int64_t pieces_;       // pieces per shard
  const std::int64_t half_;         // messages of the reduce-scatter
  const std::int64_t first_;
  const std::int64_t end_;
  std::int64_t next_;  // the next message to arrive
  std::shared_ptr<void> arriving_;
  std::shared_ptr<void> partial_;
  std::vector<std::size_t> sends_;
  std::vector<std::size_t> receives_;
};

RingSum::RingSum(Subgroup& group, Device& device) : group_(group), device_(device) {}
RingSum::~RingSum() = default;

void RingSum::run(Subgroup group, Steps steps, void* share, const Bucket& bucket, void* whole,
                  Slice slice) {
  running_ = std::make_unique<Pass>(*this, std::move(group), steps, share, bucket, whole, slice);
  running_->finish();
  running_.reset();
}

std::shared_ptr<void> RingSum::share_of(const Selection& selection, const rules::ShareOf& whose) {
  std::shared_ptr<void> share = device_.allocate(sizeof(rules::Share));
  device_.take_share(selection.plan, selection.decision(), whose,
                     static_cast<rules::Share*>(share.get()));
  return share;
}

void RingSum::use_weight(const Selection& selection, int vector, std::shared_ptr<void> share) {
  selection_ = selection;
  vector_ = vector;
  share_ = std::move(share);
}

const std::shared_ptr<void>& RingSum::applied_share() {
  // The previous output is the same on all ranks, so one of them adds its term.
  if (!share_) share_ = share_of(selection_, {vector_, group_.rank() == 0});
  return share_;
}

void RingSum::use_nodes(int ranks_per_node) {
  if (ranks_per_node == 1 || ranks_per_node == group_.size() || group_.has_sum()) return;
  ranks_per_node_ = ranks_per_node;
  whole_share_ = share_of(decide_mean(plain_votes(1), device_), {0});
}

Range RingSum::owned_by(std::int64_t d, int rank) const {
  const Range part = ring_shard(d, ranks_per_node_, rank % ranks_per_node_);
  const Range own =
      ring_shard(part.size(), group_.size() / ranks_per_node_, rank / ranks_per_node_);
  return {part.begin + own.begin, part.begin + own.end};
}

void RingSum::add_term(void* share, const Bucket& bucket, Range columns, const void* partial,
                       void* out) {
  if (columns.size() == 0) return;
  std::array<const void*, 3> rows{column_of(bucket, bucket.x, columns.begin), partial};
  Plan plan;
  plan.ranks = partial == nullptr ? 1 : 2;
  plan.n = plan.ranks;
  plan.rows = 1;
  auto count = static_cast<std::size_t>(plan.ranks);
  if (bucket.previous != nullptr) rows[count++] = column_of(bucket, bucket.previous, columns.begin);
  // These are addresses on the device, and nothing is read here.
  auto* const at = static_cast<std::byte*>(share);
  const rules::Decision decision{reinterpret_cast<rules::Outcome*>(at),
                                 reinterpret_cast<double*>(at + offsetof(rules::Share, weights))};
  device_.combine(plan, decision, {std::span(rows).first(count), columns.size(), bucket.dtype},
                  out);
}

/// A long vector is summed in two calls, so that most of it is weighted while the first is in
/// flight.
void RingSum::sum_by_transport(const Bucket& bucket, void* out) {
  const bool is_long = bytes_of(bucket, bucket.d) / kHeadParts >= group_.path().chunk_bytes;
  const std::int64_t head = is_long ? ring_shard(bucket.d, kHeadParts, 0).end : bucket.d;
  std::byte* const tail = column_of(bucket, out, head);
  // Later work may reuse scratch memory, so only a sum in the caller's vector stays in flight.
  const bool overlaps = group_.path().overlaps_sums && out == bucket.out;
  const auto overlap = overlaps ? PlainSum::Overlap::kLaterWork : PlainSum::Overlap::kNothing;
  add_term(own_share(), bucket, {0, head}, nullptr, out);
  group_.transport().await_device();
  add_term(own_share(), bucket, {head, bucket.d}, nullptr, tail);
  group_.sum({out, out, head, bucket.dtype, false, overlap});
  if (head == bucket.d) return;
  group_.transport().await_device();
  group_.sum({tail, tail, bucket.d - head, bucket.dtype, false, overlap});
}

Subgroup RingSum::node() const {
  return group_.subgroup(group_.rank() - group_.rank() % ranks_per_node_, 1, ranks_per_node_);
}

/// The slice that lies so many nodes to the left of this one.
RingSum::Slice RingSum::slice_at(int distance) const {
  const int nodes = group_.size() / ranks_per_node_;
  return (group_.rank() / ranks_per_node_ + nodes - distance % nodes) % nodes;
}

/// Begins with the reduce-scatter inside the node, or with its first slice. The pass sums this
/// rank's part across the nodes, and only it uses the network.
std::unique_ptr<RingSum::Pass> RingSum::start_across_nodes(const Bucket& bucket, void* out,
                                                           bool is_sliced) {
  run(node(), Steps::kScatter, own_share(), bucket, out, is_sliced ? slice_at(1) : std::nullopt);
  const int local_rank = group_.rank() % ranks_per_node_;
  const Range own = ring_shard(bucket.d, ranks_per_node_, local_rank);
  std::byte* const part = column_of(bucket, out, own.begin);
  return std::make_unique<Pass>(
      *this, group_.subgroup(local_rank, ranks_per_node_, group_.size() / ranks_per_node_),
      Steps::kBoth, whole_share_.get(), Bucket{part, part, own.size(), bucket.dtype}, part);
}

/// During each step across the nodes, the node sums the slice that is arriving, or spreads the one
/// that is leaving. The slice of the last step is left to end_previous().
void RingSum::run_slices(const Bucket& bucket, void* out,
                         const std::function<void()>& between_messages) {
  const int half = group_.size() / ranks_per_node_ - 1;
  for (int step = 0; step < 2 * half; ++step) {
    starting_->complete_steps(step, between_messages);
    starting_->post();
    if (step < half) {
      run(node(), Steps::kScatter, own_share(), bucket, out, slice_at(step + 2));
    } else {
      run(node(), Steps::kGather, nullptr, bucket, out, slice_at(step + 1));
    }
  }
}

void RingSum::all_reduce(const Bucket& bucket, const std::function<void()>& between_messages,
                         const std::function<void()>& after_previous) {
  if (bucket.d == 0) {
    drain();
    return after_previous();
  }
  void* out = bucket.out;
  if (out == nullptr) {
    unwanted_ = device_.allocate(bytes_of(bucket, bucket.d));
    out = unwanted_.get();
  }
  if (group_.size() == 1) return add_term(own_share(), bucket, {0, bucket.d}, nullptr, out);
  if (group_.has_sum()) return sum_by_transport(bucket, out);
  const bool is_sliced =
      ranks_per_node_ > 1 &&
      is_worth_slicing(bytes_of(bucket, bucket.d / group_.size()), group_.path());
  starting_ = ranks_per_node_ > 1
                  ? start_across_nodes(bucket, out, is_sliced)
                  : std::make_unique<Pass>(*this, group_, Steps::kBoth, own_share(), bucket, out);
  starting_->post();  // These messages keep the link busy while the bucket before ends.
  between_messages();
  end_previous();
  after_previous();
  if (is_sliced) run_slices(bucket, out, between_messages);
  while (starting_->post()) {
    between_messages();
    starting_->receive();
  }
  ending_ = std::move(starting_);
  ending_bucket_ = {out, out, bucket.d, bucket.dtype};
  ending_slice_ = is_sliced ? slice_at(group_.size() / ranks_per_node_ - 1) : std::nullopt;
}

void RingSum::end_previous() {
  if (!ending_) return;
  ending_->finish();
  ending_.reset();
  if (ranks_per_node_ == 1) return;
  run(node(), Steps::kGather, nullptr, ending_bucket_, ending_bucket_.out, ending_slice_);
}

void RingSum::drain() {
  end_previous();
  unwanted_.reset();
}

void RingSum::reduce_scatter(const Bucket& bucket, const void* factor) {
  if (bucket.d == 0) return;
  if (group_.size() == 1) return add_term(own_share(), bucket, {0, bucket.d}, nullptr, bucket.out);
  if (!group_.has_sum()) return run(group_, Steps::kScatter, own_share(), bucket, nullptr);
  void* x = const_cast<void*>(bucket.x);
  if (factor == nullptr) {
    if (!bucket.is_discarded) {
      partial_ = device_.allocate(bytes_of(bucket, bucket.d));
      x = partial_.get();
    }
    add_term(own_share(), bucket, {0, bucket.d}, nullptr, x);
  }
  group_.transport().await_device();
  group_.sum({.x = x,
              .out = bucket.out,
              .count = bucket.d / group_.size(),
              .dtype = bucket.dtype,
              .scatters = true,
              .factor = factor});
  partial_.reset();
}

/// NCCL's shards have equal sizes, so other vectors are padded in a copy.
void RingSum::scatter_in_place(const Bucket& bucket) {
  if (!group_.has_sum()) return run(group_, Steps::kScatter, own_share(), bucket, bucket.out);
  if (bucket.d == 0) return;
  const int n = group_.size();
  const std::int64_t longest = ring_shard(bucket.d, n, 0).size();
  const bool pads = longest * n != bucket.d;
  if (pads) partial_ = device_.allocate(bytes_of(bucket, longest * n));
  void* const whole = pads ? partial_.get() : bucket.out;
  if (pads)
    device_.clear(column_of(bucket, whole, bucket.d), bytes_of(bucket, longest * n - bucket.d));
  std::byte* const row = column_of(bucket, whole, longest * group_.rank());
  add_term(own_share(), bucket, {0, bucket.d}, nullptr, whole);
  group_.transport().await_device();
  group_.sum({whole, row, longest, bucket.dtype, true});
  const Range own = ring_shard(bucket.d, n, group_.rank());
  if (pads)
    device_.copy(column_of(bucket, bucket.out, own.begin), row, bytes_of(bucket, own.size()));
  partial_.reset();
}

void RingSum::scatter_in_place(const Bucket& bucket,
                               const std::function<Range(int rank)>& columns_of, const Step& step) {
  if (bucket.d == 0) return;
  const int n = group_.size();
  const auto place = [&](Range columns) { return column_of(bucket, bucket.out, columns.begin); };
  arriving_ = device_.allocate(bytes_of(bucket, ring_shard(bucket.d, n, 0).size()));
  Range sent = columns_of(group_.peer(-1));
  add_term(own_share(), bucket, sent, nullptr, place(sent));
  for (int back = 2; back <= n; ++back) {
    const Range received = columns_of(group_.peer(-back));
    group_.transport().await_device();
    step({group_.peer(1), place(sent), bytes_of(bucket, sent.size())},
         {group_.peer(-1), arriving_.get(), bytes_of(bucket, received.size())});
    add_term(own_share(), bucket, received, arriving_.get(), place(received));
    sent = received;
  }
  arriving_.reset();
}

void RingSum::all_gather(const Bucket& bucket) {
  if (!group_.has_sum()) return run(group_, Steps::kGather, nullptr, bucket, bucket.out);
  if (bucket.d == 0) return;
  const int n = group_.size();
  const std::int64_t longest = ring_shard(bucket.d, n, 0).size();
  const bool pads = longest * n != bucket.d;
  if (pads) {
    const Range own = ring_shard(bucket.d, n, group_.rank());
    partial_ = device_.allocate(bytes_of(bucket, longest * n));
    device_.copy(column_of(bucket, partial_.get(), longest * group_.rank()),
                 column_of(bucket, bucket.out, own.begin), bytes_of(bucket, own.size()));
  }
  group_.transport().await_device();
  group_.all_gather(pads ? partial_.get() : bucket.out, bytes_of(bucket, longest));
  if (pads) device_.copy(bucket.out, partial_.get(), bytes_of(bucket, bucket.d));
  partial_.reset();
}

}  // namespace byzccl::collective
