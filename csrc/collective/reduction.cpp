// SPDX-License-Identifier: MIT
#include "csrc/collective/reduction.hpp"

#include <algorithm>
#include <mutex>
#include <utility>

namespace byzccl::collective {

bool decides_per_bucket(const Plan& plan, const Call& call, const Path& path) {
  if (!plan.separable || call.has_history) return false;
  return call.algorithm == Algorithm::kSketched ||
         (call.algorithm == Algorithm::kSharded && path.sharded_decides_per_bucket);
}

Reduction::Reduction(const Tools& tools, const Call& call, const Plan& plan, Votes votes)
    : tools_(tools),
      call_(call),
      plan_(plan),
      votes_(std::move(votes)),
      first_squares_(tools.history != nullptr ? Squares::kUnfiltered
                     : plan.needs_norms       ? Squares::kNorms
                                              : Squares::kDistances),
      reader_(tools.device, tools.drain),
      checks_(tools.vectors, plan.step, tools.headers, reader_),
      checks_of_parts_(tools.parts, plan.step, tools.headers_of_parts, reader_),
      sealed_gather_(tools.vectors, checks_, reader_),
      comparison_(tools.vectors, checks_, sealed_gather_, tools.parts, checks_of_parts_, reader_) {
  if (tools.history != nullptr) {
    const auto ignored = static_cast<int>(ignored_by(tools.headers.front()).size());
    history_.emplace(*tools.history, call.rule, plan, votes_, ignored, call.ceiling);
  }
  if (!keeps_vectors()) decide(nullptr);
  if (!call.enforces) mean_ = decide_mean(votes_, tools.device);
}

bool Reduction::sends_narrow() const {
  const Narrow first = tools_.headers.front().narrow;
  return first != Narrow::kNone &&
         std::ranges::count(tools_.headers, first, &Header::narrow) == std::ssize(tools_.headers);
}

void Reduction::add_by_shards(const Bucket& bucket, const WriteShard& write) {
  for (int owner = 0; owner < votes_.ranks; ++owner) write(owner);
  add(bucket);
}

void Reduction::count(const Bucket& bucket) {
  columns_ += bucket.d;
  if (bucket.dtype != DType::kFloat64 || decides_per_bucket()) narrowest_ = bucket.result_dtype();
}

void Reduction::keep_bucket_decision(std::int64_t columns) {
  of_adds_.push_back({selection_.without_distances(), columns});
  if (!all_distances_) {
    all_distances_ = selection_.distances;
    return;
  }
  tools_.device.add_shards(static_cast<const double*>(selection_.distances.get()), 1,
                           static_cast<std::size_t>(plan_.lines) * plan_.n,
                           static_cast<double*>(all_distances_.get()));
}

void Reduction::continue_after(const Reduction& other) {
  columns_ = other.columns_;
  of_adds_ = other.of_adds_;
  all_distances_ = other.all_distances_;
}

PendingReport Reduction::pending_report() const {
  PendingReport report{call_.rule,   selection_,           columns_,
                       nan_columns_, comparison_.healed(), of_adds_};
  report.filtered = filtered_;
  report.filter_inputs = filter_inputs_;
  if (all_distances_) {
    report.selection = of_adds_.front().selection;
    report.selection.distances = all_distances_;
  }
  return report;
}

std::optional<Report> Reduction::report_of_add(std::int64_t add) const {
  if (add >= std::ssize(of_adds_)) return std::nullopt;
  return of_adds_[static_cast<std::size_t>(add)].describe(call_.rule, tools_.device);
}

/// Payload is posted before the echoes arrive, so that both overlap. The echoes are awaited first,
/// because a rank that received a different header sends no payload.
void Reduction::exchange(Subgroup& group, Checks& checks, const ContentTag& tag,
                         const Transfers& transfers, bool shared) {
  const std::size_t end = group.post(tag, transfers);
  checks.post(tag, transfers, shared);
  tools_.echoes.settle();
  group.wait_through(end);
  checks.verify();
  group.clear();
}

/// NCCL takes megabytes for each pair of ranks that exchange messages, but not for its collectives.
void Reduction::gather(Subgroup& group, Checks& checks, const ContentTag& tag, void* table,
                       std::size_t row_bytes) {
  group.transport().await_device();
  if (group.has_sum() && !checks.on()) return group.all_gather(table, row_bytes);
  exchange(group, checks, tag, group.gathering(table, row_bytes), true);
}

void Reduction::share_summaries(std::span<const rules::SketchedView> own, void* table, int index) {
  Subgroup& group = tools_.compared;
  const DType dtype = summary_dtype(own.front().dtype);
  const std::size_t row_bytes = own.size() * summary_bytes(dtype);
  auto* next = static_cast<std::byte*>(table) + group.rank() * row_bytes;
  for (const rules::SketchedView& view : own) {
    const Timed timed(tools_.phases.distances, index);
    tools_.device.summarize(view, std::exchange(next, next + summary_bytes(dtype)));
  }
  const Timed timed(tools_.phases.gather, index);
  gather(group, checks_, {Content::kSketch, dtype}, table, row_bytes);
}

/// Most kernels for 16 bits add in another order than those for float32, so they would change D.
Rows Reduction::rows_of(const Votes& votes, const BucketState& state, Range columns,
                        RowMemory& memory, bool takes_narrow) const {
  std::vector<const void*>& x = memory.x;
  Rows rows = state.part(columns, x);
  x = votes.pick(x);
  rows.x = x;
  if (forgets_previous_) rows.x = rows.x.first(votes.voters.size());
  rows.widens = state.bucket.widens && takes_narrow;
  if (!state.bucket.widens || takes_narrow) return rows;
  constexpr std::int64_t kCacheLine = 64 / sizeof(float);
  const std::int64_t stride = (rows.columns + kCacheLine - 1) / kCacheLine * kCacheLine;
  memory.widened = tools_.device.allocate(state.result_bytes(stride) * rows.x.size());
  auto* next = static_cast<float*>(memory.widened.get());
  tools_.device.widen(rows, next, stride);
  for (const void*& row : x) row = std::exchange(next, next + stride);
  rows.dtype = DType::kFloat32;
  return rows;
}

void Reduction::sum_squares(const BucketState& state, Range columns, Squares squares,
                            const rules::Decision& decision, double* sums) {
  RowMemory memory;
  if (squares == Squares::kUnfiltered) {
    const bool takes_narrow = tools_.device.measures_narrow(history_->measuring());
    return measure_for_history(rows_of(history_->votes(), state, columns, memory, takes_narrow),
                               state.grid.tile, sums);
  }
  const bool takes_narrow = squares != Squares::kNorms && tools_.device.measures_narrow(plan_);
  Rows rows = rows_of(votes_, state, columns, memory, takes_narrow);
  if (squares == Squares::kNorms) return tools_.device.norms(plan_, rows, state.grid.tile, sums);
  std::shared_ptr<void> centre;
  if (plan_.needs_centre && votes_.on_device) {
    centre = votes_.on_device->device->centre(*votes_.on_device, rows);
    memory.x.push_back(centre.get());  // It takes the place of a previous output.
    rows.x = memory.x;
  }
  tools_.device.pairwise_distances(plan_, decision, rows, state.grid.tile, sums);
}

void Reduction::sketch_for_history(const BucketState& state) {
  if (!history_) return;
  const Timed timed(tools_.phases.distances, state.index);
  RowMemory memory;
  history_->sketch(tools_.device, rows_of(votes_, state, state.held, memory), state.index,
                   state.held.begin);
}

/// A sketch of one sketch only rotates it and changes signs, so it adds no error.
void Reduction::sketch_for_history(const Rows& sketches, int index) {
  if (!history_) return;
  const Timed timed(tools_.phases.distances, index);
  history_->sketch(tools_.device, sketches, index, 0);
}

void Reduction::measure_for_history(Rows rows, std::int64_t tile, double* sums) {
  if (!history_) return;
  rows.x = rows.x.first(history_->votes().voters.size());  // without a previous output
  tools_.device.pairwise_distances(history_->measuring(), {}, rows, tile, sums);
}

std::vector<double> Reduction::own_record() const {
  const int owners = call_.algorithm == Algorithm::kSharded ? tools_.vectors.size() : 1;
  return history_->record(owners * tools_.parts.size());
}

void Reduction::exchange_records() {
  Subgroup& group = tools_.vectors;
  const std::vector<double> record = own_record();
  records_.resize(record.size() * group.size());
  std::ranges::copy(record, records_.begin() + std::ssize(record) * group.rank());
  const Timed timed(tools_.phases.gather);
  exchange({Content::kHeld}, group.gathering(records_.data(), record.size() * sizeof(double)),
           true);
}

/// The filter decides on the host, because the voters that remain determine the later messages.
void Reduction::filter_by_history(const SourceOfSums& sums) {
  using enum HistoryStep::Columns;
  if (!history_) return;
  if (history_->proves_shared(columns_) && tools_.everybody.rank() == 0) {
    tools_.everybody.path().warn(
        {"filter-shared",
         "one history filter gets vectors of changing sizes, which it takes for the "
         "steps of one gradient. It can find a steady bias only if each tensor has its own "
         "filter"});
  }
  std::vector<double> pairs =
      read_sums(sums(Squares::kUnfiltered, {}), sums_count(plan_, Squares::kUnfiltered));
  const bool has_owners = call_.algorithm == Algorithm::kSharded;
  const bool are_compared = !records_.empty();
  if (!are_compared) exchange_records();
  std::vector<double> record = history_->merge(records_, has_owners ? kDisjoint : kSame);
  if (tools_.parts.size() > 1) add_other_parts(pairs, record);
  if (!are_compared || tools_.parts.size() > 1) {
    // Ranks that were told different things would expect different messages, and blame each other.
    const Timed timed(tools_.phases.gather);
    comparison_.run();
  }
  const Timed timed(tools_.phases.select);
  filtered_ = history_->decide(pairs, narrowest_, record, tools_.device, &selection_agreement_);
  if (!filtered_) return;
  plan_ = filtered_->plan;
  votes_ = filtered_->votes;
  if (call_.checks_result) keep_filter_inputs(std::move(record));
}

/// The device is idle here, so the copy cannot wait for another rank.
void Reduction::keep_filter_inputs(std::vector<double> record) {
  const Report& present = filtered_->before;
  record.insert(record.end(), present.distances.begin(), present.distances.end());
  record.insert(record.end(), present.norms.begin(), present.norms.end());
  const std::size_t bytes = record.size() * sizeof(double);
  filter_inputs_ = {tools_.device.allocate(bytes), static_cast<int>(record.size())};
  tools_.device.write(filter_inputs_.memory.get(), record.data(), bytes);
}

/// Extends the distances and the merged record from this rank's part to the whole vectors.
void Reduction::add_other_parts(std::vector<double>& pairs, std::vector<double>& record) {
  std::vector<double> own = pairs;
  own.insert(own.end(), record.begin(), record.end());
  const Sums on_device{tools_.device.allocate(own.size() * sizeof(double))};
  tools_.device.write(on_device.memory.get(), own.data(), own.size() * sizeof(double));
  const std::vector<double> all = read_sums(gather_parts(on_device, own.size()), own.size());
  std::ranges::fill(pairs, 0);
  std::vector<double> records;
  for (auto next = all.begin(); next != all.end(); next += std::ssize(record)) {
    for (double& pair : pairs) pair += *next++;
    records.insert(records.end(), next, next + std::ssize(record));
  }
  record = history_->merge(records, HistoryStep::Columns::kDisjoint);
}

/// Returns [sums.shards, count] on the host.
std::vector<double> Reduction::read_sums(const Sums& sums, std::size_t count) const {
  reader_.await_vectors();  // Unlike the read, this has a timeout.
  std::vector<double> values(count * sums.shards);
  tools_.device.read(values.data(), sums.memory.get(), values.size() * sizeof(double));
  return values;
}

void Reduction::decide(const SourceOfSums& sums) {
  filter_by_history(sums);
  const SourceOfSums over_all_parts = [&](Squares squares, const rules::Decision& decision) {
    return gather_parts(sums(squares, decision), sums_count(plan_, squares));
  };
  selection_ = byzccl::decide(plan_, votes_, narrowest_, tools_.device, over_all_parts,
                              tools_.phases, &tools_.budget, &selection_agreement_);
}

/// Afterwards every rank of the communicator has identical sums and makes the same decision.
Sums Reduction::gather_parts(const Sums& total, std::size_t count) {
  Subgroup& parts = tools_.parts;
  if (parts.size() == 1 || count == 0) return total;
  const Timed timed(tools_.phases.gather);
  const std::size_t bytes = count * sizeof(double);
  const ContentTag tag{.content = Content::kSums};
  // Ranks that hold the same part must agree on its total before sending it to others. Otherwise an
  // honest rank that was deceived would appear malicious.
  checks_of_parts_.record_own(tag, total.memory.get(), bytes);
  if (checks_.on()) tools_.echoes.settle();  // The comparison clears all posted messages.
  comparison_.run();
  totals_ = tools_.device.allocate(bytes * static_cast<std::size_t>(parts.size()));
  tools_.device.copy(
      static_cast<std::byte*>(totals_.get()) + bytes * static_cast<std::size_t>(parts.rank()),
      total.memory.get(), bytes);
  gather(parts, checks_of_parts_, tag, totals_.get(), bytes);
  return {totals_, parts.size()};
}

void Reduction::combine(const BucketState& state, Range columns, void* out) {
  if (columns.size() == 0) return;
  const Timed timed(tools_.phases.combine, state.index);
  RowMemory memory;
  const Rows rows = rows_of(call_.enforces ? votes_ : mean_.votes, state, columns, memory,
                            tools_.device.combines_narrow(applied().plan));
  tools_.device.combine(applied().plan, applied().decision(), rows, out);
}

void Reduction::await_other_parts() {
  if (!checks_.on() || tools_.parts.size() == 1) return;
  const Timed timed(tools_.phases.gather);
  // Voters end with a barrier among the counterparts, which completes the one among all ranks.
  barrier(tools_.parts.path().has_voters() ? tools_.parts : tools_.everybody);
}

void Reduction::barrier(Subgroup& group) {
  done_.resize(static_cast<std::size_t>(group.size()));
  const PostedRange posted = group.post_uncut(Channel::kDigests, group.gathering(done_.data(), 1));
  // The timeout is doubled, because the other parts may still be auditing.
  group.wait_for(posted, group.deadline() + group.path().timeout);
  group.clear();
}

void Reduction::gather_nan_columns(const std::function<bool(int rank)>& combines) {
  const Timed timed(tools_.phases.gather);
  Subgroup& group = tools_.vectors;
  const int rank = group.rank();
  constexpr std::size_t kBytes = sizeof(std::int64_t);
  const std::size_t n = static_cast<std::size_t>(group.size());
  nan_columns_ = allocate_zeros(tools_.device, n * kBytes);
  std::int64_t* const counts = static_cast<std::int64_t*>(nan_columns_.get());
  tools_.device.copy(counts + rank, &selection_.decision().outcome->nan_columns, kBytes);
  // NCCL has not connected the pairs of a ring's ranks.
  if (call_.algorithm == Algorithm::kRing && group.has_sum() && !checks_.on()) {
    return gather(group, checks_, {.content = Content::kCount}, counts, kBytes);
  }
  Transfers transfers;
  for (const auto [to, from] : group.peers()) {
    if (combines(from)) transfers.receive(from, counts + from, kBytes);
    if (combines(rank)) transfers.send(to, counts + rank, kBytes);
  }
  group.transport().await_device();
  exchange({.content = Content::kCount}, transfers, true);
  if (tools_.device.enqueues()) return;
  try {
    pending_report().count_nan_columns(tools_.device);
  } catch (const ProtocolError& error) {
    throw ProtocolError(group.rank_of(error.peer()), error.what());
  }
}

void keep_forever(std::shared_ptr<void> memory) {
  static std::mutex mutex;
  static auto& kept = *new std::vector<std::shared_ptr<void>>;
  const std::lock_guard lock(mutex);
  kept.push_back(std::move(memory));
}

std::unique_ptr<Reduction> make_reduction(const Tools& tools, const Call& call, const Plan& plan,
                                          Votes votes) {
  switch (call.algorithm) {
    case Algorithm::kRing:
      return make_ring(tools, call, plan, std::move(votes));
    case Algorithm::kSketched:
      return make_sketched(tools, call, plan, std::move(votes));
    case Algorithm::kSharded:
      break;
  }
  return make_sharded(tools, call, plan, std::move(votes));
}

}  // namespace byzccl::collective
