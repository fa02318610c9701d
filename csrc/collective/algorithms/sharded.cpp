// SPDX-License-Identifier: MIT
// The algorithm `sharded`: rank k owns shard k of every bucket, the columns that rules::Grid
// assigns to it. It receives these columns of all n vectors, measures them and combines them. Each
// rank sends (n-1)/n d elements to scatter the shards, and as many to gather the result.
//
//   add, for each bucket:
//     1. Exchange.  This rank sends shard k of its vector to rank k, and receives its own shard of
//                   the other ranks' vectors.
//     2. Measure.   A background thread computes norms or distances over this rank's shard while
//                   the next bucket is in flight.
//   finish, once:
//     3. Gather.    Every rank gets the sums of all ranks, and adds the same bytes in the same
//                   order: shards first, then buckets, unless adds_buckets_first().
//     4. Decide.    So all ranks make the same decision.
//     5. Combine.   The owner combines its shard, and sends each rank the part that the rank wants.
//     6. Count.     The ranks gather the NaN column counts of all owners, for the report.
//     7. Compare.   With the option `integrity`, the ranks compare their results by digest.
//     8. Audit.     With `Integrity::kAudited`, each rank sometimes repeats the work of one owner.
//
// A rule without norms or distances decides before the first bucket; 5 then follows 1 in each add.
// If the rule decides per bucket, 2 to 5 do.
// A history filter runs 2 to 4 for itself first, and may leave the rule fewer vectors.
// If the ranks have agreed on all buckets at once, 1 runs for several of them at a time, and their
// messages are verified as a Batch, whose receipts are those of 3. A repair then repeats 2.
//
// All messages of a bucket are posted at once. Pacing them would be slightly faster, but a rank
// that waits for a dead peer would then stall others and look dead itself. Buffers are reused,
// because on the CPU a fresh page costs more than sending its contents.
//
// benchmarks/cases/wire_bytes.py has the exact bytes of each step, and compares them with what TCP
// carries.

#include <algorithm>
#include <deque>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "csrc/collective/checks/audits.hpp"
#include "csrc/collective/measuring.hpp"
#include "csrc/collective/reduction.hpp"

namespace byzccl::collective {
namespace {

/// The maximum size of the sums that are gathered at a time; a single bucket may exceed it.
constexpr std::size_t kGatherBytes = std::size_t{64} << 20;
/// On a device, the results of consecutive buckets are sent together until they have this size.
/// Each NCCL group costs a launch from a new thread, and nothing overlaps with these.
constexpr std::size_t kResultGroupBytes = std::size_t{256} << 20;
/// The transport's all-gather needs a padded copy of a result, which has at most so many chunks.
constexpr std::size_t kGatheredChunks = 8;
/// So many buckets may stay in flight while the next is posted. A host sends only once it knows of
/// the receive, and that notice queues behind a bucket, so a link would idle with fewer.
constexpr std::size_t kBucketsInFlight = 2;

class Sharded final : public Reduction {
 public:
  Sharded(const Tools& tools, const Call& call, const Plan& plan, Votes votes)
      : Reduction(tools, call, plan, std::move(votes)),
        audits_(*this),
        measuring_(!tools.device.enqueues()) {}

  bool expect_buckets(std::size_t buckets) override {
    if (defers_results()) expected_ = buckets;
    return expected_ > 0;
  }

  void add(const Bucket& bucket) override { add_by_shards(bucket, nullptr); }

  void add_by_shards(const Bucket& bucket, const WriteShard& write) override {
    count(bucket);
    Add& add = adds_.emplace_back(static_cast<int>(adds_.size()), bucket, votes_.ranks);
    const bool overlaps = defers_results() && (write || expected_ > 0 || !in_flight_.empty());
    {
      const Timed timed(tools_.phases.exchange, add.index);
      const std::size_t end = post_shards(add, write);  // 1.
      if (overlaps) {
        in_flight_.push_back({&add, end, tools_.vectors.suspend()});
      } else {
        await_shards(end);
      }
    }
    if (adds_.size() == expected_) {
      drain();
      const Timed timed(tools_.phases.exchange, add.index);
      if (checks_.on()) sealed_gather_.batch().compare_checksums();
      return;
    }
    if (overlaps) {
      while (in_flight_.size() > most_in_flight(write != nullptr)) measure_oldest();  // 2.
      return;
    }
    if (defers_results()) return start_measuring(add);  // 2.
    if (decides_per_bucket()) {
      decide([&](Squares squares, const rules::Decision& decision) -> Sums {  // 4.
        measure(add, squares, decision);                                      // 2.
        return {gather_total(squares, adds_.size() - 1)};                     // 3.
      });
      keep_bucket_decision(bucket.d);
    }
    send_results(adds_.size() - 1);  // 5.
    await_result(add);
    tools_.vectors.clear();
  }

  void drain() override {
    while (!in_flight_.empty()) measure_oldest();  // 2.
  }

  /// With parts, the header also reaches ranks that get no sums from this one.
  bool carries_statuses() const override { return batches_shards() && tools_.parts.size() == 1; }

  std::vector<Status> exchange_statuses(Status own) override {
    status_ = own;
    settle_shards();
    return statuses_;
  }

  const ResultDigest* digest_of(std::size_t add) const override {
    return add < adds_.size() && adds_[add].digest ? &*adds_[add].digest : nullptr;
  }

  void finish() override { finish_by_buckets(nullptr); }

  void finish_by_buckets(const TakeResult& take) override {
    settle_shards();
    if (keeps_vectors() && of_adds_.empty()) {
      decide([&](Squares squares, const rules::Decision& decision) -> Sums {  // 4.
        if (is_measured(squares) && first_total_) return *first_total_;
        if (!is_measured(squares)) {
          for (Add& add : adds_) measure(add, squares, decision);
        }
        return {gather_total(squares, 0)};  // 3.
      });
      tools_.echoes.settle();
      // 5. One group of results is in flight while the next is combined.
      for (std::size_t next = 0; next < adds_.size();) next = send_results(next);
      for (Add& add : adds_) {
        await_result(add);
        if (take && &add != &adds_.back()) tools_.vectors.run_beside(take);
      }
      tools_.vectors.clear();
    }
    tools_.echoes.settle();
    if (plan_.combiner == Combiner::kColumns) {
      gather_nan_columns(
          [&](int rank) { return owns_columns(rank, {0, std::ssize(adds_)}); });  // 6.
    }
    audits_.run();  // 7. and 8.
    await_other_parts();
  }

 private:
  struct Add : BucketState {
    using BucketState::BucketState;
    std::shared_ptr<void> sums;      ///< [sums_count()] float64 over this rank's shard
    std::shared_ptr<void> combined;  ///< this shard's result, unless all of it belongs in `out`
    std::size_t sent = 0;            ///< the argument of wait_through() that awaits the result
    std::optional<ResultDigest> digest;
  };

  /// The shards of a bucket that add_by_shards() has not waited for.
  struct InFlightShards {
    Add* add;
    std::size_t end;  ///< the argument of wait_through()
    Messenger::Suspended messages;
  };

  bool batches_shards() const { return expected_ > 0 && checks_.on(); }

  /// With await_shards(), it is like exchange(), but does more work while the messages are in
  /// flight. This rank's own columns of its shard are read in place, unless an audit needs a copy.
  std::size_t post_shards(Add& add, const WriteShard& write) {
    Subgroup& group = tools_.vectors;
    add.hold(shard(add.grid, group.rank()), group, tools_.device,
             audits_.on() ? OwnColumns::kHeld : OwnColumns::kStay);
    Transfers transfers;
    for (const auto [to, from] : group.peers()) {
      transfers.receive(from, add.place(from, add.held.begin), add.bytes(add.held.size()));
      const Range theirs = shard(add.grid, to);
      transfers.send(to, add.own(theirs.begin), add.bytes(theirs.size()));
    }
    const ContentTag tag{Content::kOwn, add.bucket.dtype};
    const std::size_t end =
        write ? post_as_written(tag, transfers, write) : group.post(tag, transfers);
    if (batches_shards()) {
      sealed_gather_.batch().add(tag, transfers);
      if (adds_.size() == expected_) sealed_gather_.batch().send_checksums();
    } else {
      checks_.post(tag, transfers, false);
    }
    tools_.echoes.settle();
    audits_.record(add);
    tools_.send_next_header();
    return end;
  }

  void await_shards(std::size_t end) {
    Subgroup& group = tools_.vectors;
    group.wait_through(end);
    tools_.send_next_header();  // The next task may have been submitted only now.
    if (batches_shards()) {
      sealed_gather_.batch().hash_next_arrivals();
    } else {
      checks_.verify();
    }
    group.clear();
  }

  std::size_t most_in_flight(bool is_sliced) const {
    if (expected_ > 0 && !tools_.device.enqueues() && tools_.has_next_task())
      return kBucketsInFlight;
    return is_sliced ? 1 : 0;
  }

  void measure_oldest() {
    const InFlightShards shards = std::move(in_flight_.front());
    in_flight_.pop_front();
    tools_.vectors.resume(shards.messages);
    {
      const Timed timed(tools_.phases.exchange, shards.add->index);
      await_shards(shards.end);
    }
    start_measuring(*shards.add);
  }

  /// Waits until all shards are measured and intact. A batch needs the first sums for that.
  void settle_shards() {
    measuring_.wait();
    if (batches_shards() && !first_total_) first_total_ = Sums{gather_total(first_squares_, 0)};
  }

  void measure_again() {
    forget_sketches();
    for (Add& add : adds_) start_measuring(add);
    measuring_.wait();
    form_terms(first_squares_, 0);
  }

  /// Sends each shard as soon as it is written. This rank's own comes last, because it stays here.
  std::size_t post_as_written(const ContentTag& tag, const Transfers& transfers,
                              const WriteShard& write) {
    Subgroup& group = tools_.vectors;
    std::size_t end = group.post(tag, {.in = transfers.in});
    for (int offset = 1; offset <= group.size(); ++offset) {
      const int owner = group.peer(offset);
      group.run_beside([&] { write(owner); });
      const auto out = std::ranges::find(transfers.out, owner, &Outgoing::peer);
      if (out != transfers.out.end()) end = group.post(tag, {.out = {*out}});
    }
    return end;
  }

  void start_measuring(Add& add) {
    measuring_.start([this, &add] {
      measure(add, first_squares_, {});
      sketch_for_history(add);
    });
  }

  void measure(Add& add, Squares squares, const rules::Decision& decision) {
    const Timed timed(tools_.phases.distances, add.index);
    add.sums = tools_.device.allocate(sums_count(plan_, squares) * sizeof(double));
    sum_squares(add, add.held, squares, decision, static_cast<double*>(add.sums.get()));
  }

  /// Divides the buckets from `begin` on into terms, for each of which an owner sends one set of
  /// sums. They replace those of the term's first bucket.
  std::vector<Range> form_terms(Squares squares, std::size_t begin) {
    std::vector<Range> terms;
    for (auto add = static_cast<std::int64_t>(begin); add < std::ssize(adds_); ++add) {
      if (terms.empty() || !adds_buckets_first(squares)) {
        terms.push_back({add, add + 1});
        continue;
      }
      ++terms.back().end;
      tools_.device.add_shards(static_cast<const double*>(adds_[add].sums.get()), 1,
                               sums_count(plan_, squares),
                               static_cast<double*>(adds_[begin].sums.get()));
    }
    return terms;
  }

  /// The sums of a rank that owns no columns are known to be zero.
  bool owns_columns(int rank, Range term) const {
    return std::any_of(adds_.begin() + term.begin, adds_.begin() + term.end,
                       [&](const Add& add) { return add.grid.columns(rank) > 0; });
  }

  /// Returns the total [sums_count()] over all ranks and the buckets from `begin` on.
  std::shared_ptr<void> gather_total(Squares squares, std::size_t begin) {
    const std::size_t count = sums_count(plan_, squares);
    const std::shared_ptr<void> total = allocate_zeros(tools_.device, count * sizeof(double));
    if (count == 0 && !sealed_gather_.has_batch()) return total;
    const std::vector<Range> terms = form_terms(squares, begin);
    const std::size_t of_term = votes_.ranks * std::max<std::size_t>(1, count) * sizeof(double);
    const std::size_t most = std::max<std::size_t>(1, kGatherBytes / (2 * of_term));
    std::vector<double> on_host(checks_.on() ? count : 0);
    for (std::size_t first = 0; first < terms.size(); first += most) {
      const auto some = std::span(terms).subspan(first, std::min(most, terms.size() - first));
      if (checks_.on()) {
        add_checked_sums(squares, some, on_host);
        continue;
      }
      gather_sums(some, count * sizeof(double));
      const Timed timed(tools_.phases.distances);
      for (std::size_t i = 0; i < some.size(); ++i) {
        const double* const sums =
            static_cast<const double*>(gathered_.get()) + i * votes_.ranks * count;
        tools_.device.add_shards(sums, votes_.ranks, count, static_cast<double*>(total.get()));
      }
    }
    if (checks_.on()) reader_.write(total.get(), std::as_bytes(std::span(on_host)));
    return total;
  }

  /// Adds the sums of all ranks to `total` on the host, which has to read them for the checks
  /// anyway.
  ///
  /// A row has the sums, the record for a history filter and the status. An answer has the hashes
  /// of all broadcasts so far, so that no honest ranks decide differently, and a witness's seed.
  void add_checked_sums(Squares squares, std::span<const Range> terms, std::vector<double>& total) {
    const Timed timed(tools_.phases.gather);
    const int n = votes_.ranks;
    const std::size_t count = total.size();
    const std::vector<double> record =
        squares == Squares::kUnfiltered ? own_record() : std::vector<double>();
    Witnesses* const witnesses = audits_.witnesses();
    const auto own_row = [&] {
      std::vector<MessageReader::Block> own;
      for (const Range term : terms)
        own.push_back({adds_[term.begin].sums, count * sizeof(double)});
      Packet row = reader_.read(own);
      pack_all(row, record);
      pack(row, status_);
      return row;
    };
    std::vector<std::vector<double>> sums(terms.size());  // [terms, ranks * count]
    std::vector<double> records;
    statuses_.clear();
    const auto take_rows = [&](const auto& rows) {
      for (int rank = 0; rank < n; ++rank) {
        checks_.record_broadcast(rank, rows[rank]);
        Unpacker row(rows[rank]);
        for (std::size_t i = 0; i < terms.size(); ++i) {
          row.append_to(sums[i], count);
          if (!owns_columns(rank, terms[i])) std::ranges::fill(std::span(sums[i]).last(count), 0);
        }
        row.append_to(records, record.size());
        row.append_to(statuses_, 1);
      }
    };
    const auto answer_to = [&](int rank) {
      Packet answer;
      pack_all(answer, checks_.broadcasts());
      pack(answer, witnesses != nullptr ? witnesses->seed_for(rank) : std::uint64_t{0});
      return answer;
    };
    read_answers(
        sealed_gather_.run({.tag = {Content::kSums},
                            .own_row = own_row,
                            .meanwhile = [this] { tools_.echoes.settle(); },
                            .after_repair = [this] { measure_again(); },
                            .take_rows = take_rows,
                            .answer_bytes = n * sizeof(integrity::Digest) + sizeof(std::uint64_t),
                            .answer_to = answer_to}));
    if (!record.empty()) take_records(std::move(records));
    const std::unique_ptr<Device> host = make_cpu_device();
    for (std::size_t i = 0; i < terms.size(); ++i) {
      audits_.hold_sums(squares, terms[i], sums[i]);
      host->add_shards(sums[i].data(), n, count, total.data());
    }
  }

  void read_answers(const std::vector<Packet>& answers) {
    std::vector<integrity::Digest> broadcasts;
    std::vector<std::uint64_t> seeds;
    for (const Packet& packet : answers) {
      Unpacker answer(packet);
      answer.append_to(broadcasts, answers.size());
      answer.append_to(seeds, 1);
    }
    comparison_.compare_broadcasts(broadcasts);
    if (Witnesses* const witnesses = audits_.witnesses()) witnesses->take_seeds(std::move(seeds));
  }

  /// Fills gathered_ [terms, n, bytes]. A rank sends its sums for all terms in one packet, without
  /// those that are known to be zero.
  void gather_sums(std::span<const Range> terms, std::size_t bytes) {
    const Timed timed(tools_.phases.gather);
    Subgroup& group = tools_.vectors;
    const std::size_t n = static_cast<std::size_t>(group.size());
    const int rank = group.rank();
    const std::size_t adds = terms.size();
    gathered_ = tools_.device.allocate(adds * n * bytes);
    // The sums of a single term need no unpacking, so they are received in place.
    packets_ = adds == 1 ? gathered_ : tools_.device.allocate(adds * n * bytes);
    const auto owns = [&](int k, std::size_t i) { return owns_columns(k, terms[i]); };
    const auto sums_at = [&](std::size_t i, int k) {
      return static_cast<std::byte*>(gathered_.get()) +
             (i * n + static_cast<std::size_t>(k)) * bytes;
    };
    const auto packet = [&](int k) {
      return static_cast<std::byte*>(packets_.get()) + static_cast<std::size_t>(k) * adds * bytes;
    };
    std::vector<std::size_t> packed(n);  // bytes of each rank's packet
    for (std::size_t i = 0; i < adds; ++i) {
      for (int k = 0; k < group.size(); ++k) {
        if (!owns(k, i)) {
          tools_.device.clear(sums_at(i, k), bytes);
          continue;
        }
        if (k == rank) {
          const void* const own = adds_[terms[i].begin].sums.get();
          tools_.device.copy(sums_at(i, k), own, bytes);
          if (adds > 1) tools_.device.copy(packet(k) + packed[k], own, bytes);
        }
        packed[k] += bytes;
      }
    }
    Transfers transfers;
    for (const auto [to, from] : group.peers()) {
      transfers.receive(from, packet(from), packed[from]);
      transfers.send(to, packet(rank), packed[rank]);
    }
    group.transport().await_device();
    exchange({.content = Content::kSums}, transfers, true);
    if (adds == 1) return;
    for (int k = 0; k < group.size(); ++k) {
      const std::byte* next = packet(k);
      for (std::size_t i = 0; i < adds; ++i) {
        if (k == rank || !owns(k, i)) continue;
        tools_.device.copy(sums_at(i, k), next, bytes);
        next += bytes;
      }
    }
  }

  /// Whether all ranks get the same result. If so, it is compared by digest at the end, and its
  /// messages need no digests of their own.
  bool all_compare() const { return call_.operation == Operation::kAllReduce; }
  /// Other calls have one bucket, whose result is a Batch with the receipts of the comparison.
  bool batches_result() const { return checks_.on() && !all_compare(); }

  /// An all-gather sends each shard into a node once, and not once for each of its ranks.
  bool uses_all_gather(const Add& add) const {
    const Path& path = tools_.vectors.path();
    const bool may_relay = path.trusts_relays || (path.relays_agreed_buckets && expected_ > 0);
    return may_relay && tools_.vectors.has_sum() && all_compare() && add.bucket.d > 0;
  }

  void all_gather_result(Add& add) {
    Subgroup& group = tools_.vectors;
    const rules::Grid& grid = add.grid;
    const std::size_t row_bytes = add.bytes((grid.tiles + grid.n - 1) / grid.n * grid.tile);
    const bool pads = row_bytes * grid.n != add.bytes(grid.d);
    const std::size_t most = kGatheredChunks * group.path().chunk_bytes / grid.n;
    if (pads && row_bytes > most) {
      const auto tiles = static_cast<std::int64_t>(most / add.bytes(grid.tile));
      return all_gather_pieces(add, std::max<std::int64_t>(1, tiles) * grid.tile);
    }
    if (pads) add.combined = tools_.device.allocate(row_bytes * grid.n);
    auto* const table = static_cast<std::byte*>(pads ? add.combined.get() : add.bucket.out);
    combine(add, add.held, table + row_bytes * group.rank());
    group.transport().await_device();
    group.all_gather(table, row_bytes);
    if (pads) tools_.device.join_shards(table, row_bytes, grid, add.bucket.dtype, add.bucket.out);
    add.combined.reset();
  }

  /// Each all-gather returns the next `width` columns of every shard.
  void all_gather_pieces(Add& add, std::int64_t width) {
    Subgroup& group = tools_.vectors;
    const rules::Grid& grid = add.grid;
    add.combined = tools_.device.allocate(add.bytes(width) * grid.n);
    auto* const table = static_cast<std::byte*>(add.combined.get());
    const std::int64_t longest = (grid.tiles + grid.n - 1) / grid.n * grid.tile;
    for (std::int64_t first = 0; first < longest; first += width) {
      const std::size_t row_bytes = add.bytes(std::min(width, longest - first));
      const auto piece_of = [&](int owner) -> Range {
        const Range whole = shard(grid, owner);
        return {std::min(whole.end, whole.begin + first),
                std::min(whole.end, whole.begin + first + width)};
      };
      combine(add, piece_of(group.rank()), table + row_bytes * group.rank());
      group.transport().await_device();
      group.all_gather(table, row_bytes);
      for (int owner = 0; owner < grid.n; ++owner) {
        const Range piece = piece_of(owner);
        tools_.device.copy(static_cast<std::byte*>(add.bucket.out) + add.bytes(piece.begin),
                           table + row_bytes * owner, add.bytes(piece.size()));
      }
    }
    add.combined.reset();
  }

  /// Combines one or more buckets from `first` on, and posts the transfers of their results as one
  /// batch. Returns the index of the next bucket.
  std::size_t send_results(std::size_t first) {
    if (uses_all_gather(adds_[first])) {
      all_gather_result(adds_[first]);
      return first + 1;
    }
    const ContentTag tag{Content::kCombined, adds_[first].bucket.result_dtype()};
    const std::size_t enough = tools_.device.enqueues() ? kResultGroupBytes : 0;
    Transfers transfers;
    std::size_t end = first;
    std::size_t bytes = 0;
    do {
      Add& add = adds_[end++];
      audits_.before_result(add);
      combine_shard(add, transfers);
      bytes += add.bytes(add.bucket.d);
    } while (end < adds_.size() && bytes < enough && adds_[end].bucket.dtype == tag.dtype);
    tools_.vectors.transport().await_device();
    const std::size_t sent = tools_.vectors.post(tag, transfers);
    for (std::size_t i = first; i < end; ++i) adds_[i].sent = sent;
    if (batches_result()) {
      sealed_gather_.batch().add(tag, transfers);
      sealed_gather_.batch().send_checksums();
    }
    return end;
  }

  /// Combines this rank's shard, directly into the bucket's output if this rank wants all of it,
  /// and appends the sends and receives of the result to `transfers`.
  void combine_shard(Add& add, Transfers& transfers) {
    Subgroup& group = tools_.vectors;
    const Range owned = add.held;
    const Range mine = wanted(call_, add.grid, group.rank());
    const Range kept = intersect(owned, mine);
    const auto place = [&](Range part) {
      return static_cast<std::byte*>(add.bucket.out) + add.result_bytes(part.begin - mine.begin);
    };
    std::byte* combined = nullptr;
    if (kept.size() == owned.size()) {
      combined = owned.size() > 0 ? place(owned) : nullptr;
    } else {
      add.combined = tools_.device.allocate(add.result_bytes(owned.size()));
      combined = static_cast<std::byte*>(add.combined.get());
    }
    combine(add, owned, combined);
    const auto at = [&](Range part) {
      return combined + add.result_bytes(part.begin - owned.begin);
    };
    if (kept.size() > 0 && at(kept) != place(kept)) {
      tools_.device.copy(place(kept), at(kept), add.result_bytes(kept.size()));
    }

    for (const auto [to, from] : group.peers()) {
      const Range theirs = intersect(shard(add.grid, from), mine);
      if (theirs.size() > 0)
        transfers.receive(from, place(theirs), add.result_bytes(theirs.size()));
      const Range part = intersect(owned, wanted(call_, add.grid, to));
      if (part.size() > 0) transfers.send(to, at(part), add.result_bytes(part.size()));
    }
  }

  /// Whether the results are final as they arrive, and those that a ResultChecker will compare.
  bool reads_arriving_results() const {
    return call_.checks_result && all_compare() && !checks_.on() && !tools_.device.enqueues() &&
           !tools_.vectors.path().has_voters();
  }

  /// Waits for a bucket's result, then releases its buffers unless a check may need them.
  void await_result(Add& add) {
    const Timed timed(tools_.phases.gather, add.index);
    if (reads_arriving_results()) {
      const std::span out(static_cast<const std::byte*>(add.bucket.out),
                          add.result_bytes(add.bucket.d));
      ResultDigest& digest = add.digest.emplace(out);
      digest.read(out.subspan(add.result_bytes(add.held.begin), add.result_bytes(add.held.size())));
      tools_.vectors.wait_through(add.sent, [&](auto part) { digest.read(part); });
    } else {
      tools_.vectors.wait_through(add.sent);
    }
    if (all_compare()) {
      auto* const out = static_cast<std::byte*>(add.bucket.out);
      for (int owner = 0; owner < votes_.ranks; ++owner) {
        const Range theirs = shard(add.grid, owner);
        comparison_.add(owner, out + add.bytes(theirs.begin), add.bytes(theirs.size()),
                        add.bucket.dtype);
      }
      audits_.record_result(add);
    } else if (batches_result()) {
      sealed_gather_.batch().hash_next_arrivals();
      sealed_gather_.batch().compare_checksums();
    }
    if (!audits_.on()) add.release();
    if (!batches_result()) add.combined.reset();
  }

  std::deque<Add> adds_;
  std::size_t expected_ = 0;  // the number of buckets, if the ranks have agreed on all at once
  std::deque<InFlightShards> in_flight_;
  std::optional<Sums> first_total_;  // from settle_shards()
  Status status_;
  std::vector<Status> statuses_;
  Audits audits_;
  // These buffers are members because messages may still arrive in them after a failure.
  std::shared_ptr<void> gathered_;  // sums [terms, n, sums_count()] float64
  std::shared_ptr<void> packets_;   // the same by rank: [n, terms, sums_count()]
  Measuring measuring_;             // declared last, so that it stops before its data is destroyed
};

}  // namespace

std::unique_ptr<Reduction> make_sharded(const Tools& tools, const Call& call, const Plan& plan,
                                        Votes votes) {
  return std::make_unique<Sharded>(tools, call, plan, std::move(votes));
}

}  // namespace byzccl::collective
