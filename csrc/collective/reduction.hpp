// SPDX-License-Identifier: MIT
// The base class of the algorithms: one rank's side of one exchange. Each algorithm is described in
// its own file: sharded.cpp, ring.cpp and sketched.cpp.

#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/echoes.hpp"
#include "csrc/collective/bucket_state.hpp"
#include "csrc/collective/call.hpp"
#include "csrc/collective/checks/checks.hpp"
#include "csrc/collective/checks/comparison.hpp"
#include "csrc/collective/checks/message_reader.hpp"
#include "csrc/collective/checks/result_digest.hpp"
#include "csrc/collective/checks/selection_agreement.hpp"
#include "csrc/collective/messenger.hpp"
#include "csrc/collective/pending_report.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/device/device.hpp"
#include "csrc/pipeline/decide.hpp"
#include "csrc/pipeline/history_step.hpp"
#include "csrc/pipeline/phases.hpp"

namespace byzccl::collective {

/// The objects that a Reduction works with. All of them outlive it.
struct Tools {
  Subgroup& vectors;    ///< the ranks that hold the same columns, each of its own vector
  Subgroup& parts;      ///< the ranks that hold the parts of one vector; usually only this rank
  Subgroup& everybody;  ///< all ranks of the communicator
  Subgroup& compared;   ///< `vectors`, or with Path::subgroups those of this rank's subgroup
  Subgroup& row;        ///< It begins with one rank of each subgroup, in their order.
  const std::vector<Header>& headers;  ///< the latest header of each rank, or of each voter
  const std::vector<Header>& seeding;  ///< as CallAgreement::seeding_headers()
  const std::vector<Header>& headers_of_parts;  ///< the same, or those of this rank's voter
  Echoes& echoes;
  Device& device;
  Phases& phases;
  BudgetUse& budget;
  /// Waits until the device has finished all enqueued work. It does nothing on the CPU.
  /// @throws PeerError  if the device waits for another rank that does not respond
  std::function<void()> drain;
  /// Sends the header of the exchange's next task, if the path allows it and the task is waiting.
  std::function<void()> send_next_header;
  std::function<bool()> has_next_task;        ///< whether that task is waiting
  const std::int64_t* device_step = nullptr;  ///< PlannedDevice::step(), if there is one
  HistoryFilter* history = nullptr;           ///< Ballot::history
};

/// Whether each bucket of an exchange has its own decision, so that its result need not wait.
bool decides_per_bucket(const Plan& plan, const Call& call, const Path& path);

/// Whether sums of this kind are added over the buckets first and then over the shards, unlike
/// those of a rule. An owner then sends one set of them, however many buckets there are.
inline bool adds_buckets_first(Squares squares) { return squares == Squares::kUnfiltered; }

/// Before each add() and finish(), this rank has received matching headers from all ranks and has
/// echoed them; both functions settle the echoes before they write a result. A reduction that
/// defers_results() keeps the vectors until finish(), decides over all buckets, and then writes the
/// results. Any other writes each bucket's result before add() returns, or with Path::overlaps_sums
/// before the next add() or drain() does. On a device that enqueues
/// its work, a reduction only enqueues too: it neither waits for the device nor reads the decision.
///
/// After a PeerError the object must live until the transport has been aborted, because messages
/// may still arrive in its buffers.
class Reduction {
 public:
  virtual ~Reduction() = default;
  Reduction(const Reduction&) = delete;
  Reduction& operator=(const Reduction&) = delete;

  /// Offers, before the first add(), that so many buckets follow without a header between them.
  /// Returns whether the reduction accepts that, which it may only if it defers its results.
  virtual bool expect_buckets(std::size_t /*buckets*/) { return false; }
  /// Whether add() takes a bucket that widens. If not, the caller converts x to float32 first.
  virtual bool sends_narrow() const;
  virtual void add(const Bucket& bucket) = 0;
  /// Writes the columns of a bucket's x that rules::Grid assigns to `owner`. It may exchange
  /// messages with ranks outside Tools::vectors.
  using WriteShard = std::function<void(int owner)>;
  /// Like add(), on the host, for a vector that is not written yet. An algorithm may send one shard
  /// while it has the next one written. If it defers its results, it may leave the shards in
  /// flight, so drain() must be the next call, unless it expects more buckets.
  virtual void add_by_shards(const Bucket& bucket, const WriteShard& write);
  /// Treats the whole previous output as zeros, because it is not finite in some bucket. Call it
  /// before finish().
  virtual void forget_previous() { forgets_previous_ = true; }
  /// What the header of finish() says that the first one could not.
  struct Status {
    std::uint32_t refuses = 0;
    std::uint32_t is_zero = 0;  ///< as Header::zero
  };
  /// Whether exchange_statuses() can replace that header, once all expected buckets are added.
  virtual bool carries_statuses() const { return false; }
  /// Returns [ranks] the statuses, which are the same on all honest ranks that get any. They travel
  /// with messages that finish() would send anyway. No result is written yet.
  virtual std::vector<Status> exchange_statuses(Status /*own*/) { return {}; }
  virtual void finish() = 0;
  /// Takes the next bucket's result, which a repair may still change. It may exchange messages with
  /// ranks outside Tools::vectors.
  using TakeResult = std::function<void()>;
  /// Like finish(), on the host. An algorithm may pass on results while later ones are in flight.
  virtual void finish_by_buckets(const TakeResult& /*take*/) { finish(); }
  /// Completes the messages that add() has left in flight. All ranks call it, or else finish().
  virtual void drain() {}
  /// Valid after finish().
  virtual PendingReport pending_report() const;
  /// Returns the report of one bucket, if that has its own decision. It waits for the device.
  std::optional<Report> report_of_add(std::int64_t add) const;
  /// What this rank has put into the sum of a bucket. The reduction owns the memory.
  struct Term {
    rules::SketchedView view;  ///< It has the seed of the summaries.
    rules::OwnTerm own;
  };
  /// It is empty unless `sketched` has begun that sum, with Call::checks_result.
  virtual Term term_of(std::size_t /*add*/) const { return {}; }
  /// The digest of a bucket's result, if the algorithm has begun it while the result arrived.
  virtual const ResultDigest* digest_of(std::size_t /*add*/) const { return nullptr; }
  /// Whether a result that has been written can no longer change, as it may in a repair.
  virtual bool is_final(std::int64_t /*add*/) const { return !checks_.on(); }
  virtual bool defers_results() const { return keeps_vectors() && !decides_per_bucket(); }
  /// Whether add() of this bucket begins by gathering float32 summaries from all ranks of the
  /// communicator. It then accepts them from use_summaries() instead.
  virtual bool takes_summaries(const Bucket& /*bucket*/) const { return false; }
  /// Whether it also takes CheckTable::measures with them.
  virtual bool takes_measures() const { return false; }
  /// Gives the next add() the summaries [ranks] that have traveled with the headers or the plan
  /// check.
  virtual void use_summaries(const CheckTable& /*summaries*/) {}
  /// What is broadcast with these checks before finish() is compared among the ranks.
  Checks& checks() { return checks_; }
  /// Takes over the report of the buckets that `other` has decided and reduced one by one.
  void continue_after(const Reduction& other);

 protected:
  /// @param plan  the rule's plan for the participating voters
  Reduction(const Tools& tools, const Call& call, const Plan& plan, Votes votes);

  /// Whether norms or distances are needed, so that the vectors are kept until finish().
  bool keeps_vectors() const { return history_ || plan_.needs_norms || plan_.needs_distances; }
  bool decides_per_bucket() const {
    return collective::decides_per_bucket(plan_, call_, tools_.vectors.path());
  }
  /// Adds the latest decision, which was for one bucket of so many columns, to the report.
  void keep_bucket_decision(std::int64_t columns);
  /// Records the size and dtype of a bucket that the decision covers.
  void count(const Bucket& bucket);
  /// Posts the messages, settles the echoes, and then waits for the messages and verifies them.
  /// @param shared  as Checks::post()
  /// @throws as Echoes::settle() and Checks::verify()
  void exchange(const ContentTag& tag, const Transfers& transfers, bool shared) {
    exchange(tools_.vectors, checks_, tag, transfers, shared);
  }
  /// The same among other ranks, or with other checks.
  void exchange(Subgroup& group, Checks& checks, const ContentTag& tag, const Transfers& transfers,
                bool shared);
  /// Completes `table` [among.size() rows], in which the device has written this rank's row.
  void gather(Subgroup& group, Checks& checks, const ContentTag& tag, void* table,
              std::size_t row_bytes);
  /// Gives every rank the summaries of each rank's `own`, in `table` [ranks, own.size()].
  /// @param index  the first of their buckets
  void share_summaries(std::span<const rules::SketchedView> own, void* table, int index);
  /// Computes `sums` [sums_count()] over `columns`, which this rank must hold.
  void sum_squares(const BucketState& state, Range columns, Squares squares,
                   const rules::Decision& decision, double* sums);
  /// Gives the history filter, if there is one, the columns that this rank holds of a bucket.
  void sketch_for_history(const BucketState& state);
  /// Gives the history filter, if there is one, the voters' sketches of a bucket.
  void sketch_for_history(const Rows& sketches, int index);
  /// Computes `sums` of the kind Squares::kUnfiltered, from the rows of all voters.
  void measure_for_history(Rows rows, std::int64_t tile, double* sums);
  /// Runs the history filter, if there is one. decide() begins with that.
  void filter_by_history(const SourceOfSums& sums);
  void forget_sketches() {
    if (history_) history_->forget_sketches();
  }
  /// This rank's record for the history filter, which the reduction must have.
  std::vector<double> own_record() const;
  /// Spares decide() the exchange of the records [ranks]. The ranks must have compared them, and
  /// the sums for the filter.
  void take_records(std::vector<double> records) { records_ = std::move(records); }
  /// Whether add() has already measured sums of this kind, and they are still valid.
  bool is_measured(Squares squares) const {
    return squares == first_squares_ && !forgets_previous_;
  }
  /// Decides over all buckets. @param sums  totals over the columns of the group `Tools::vectors`
  void decide(const SourceOfSums& sums);
  const Selection& selection() const { return selection_; }
  rules::Decision decision() const { return selection_.decision(); }
  /// The decision that produces the result: the rule's, or the plain mean if it is not enforced.
  const Selection& applied() const { return call_.enforces ? selection_ : mean_; }
  /// Gathers the totals of all parts of the vectors. `total` is the one of this rank's part.
  Sums gather_parts(const Sums& total, std::size_t count);
  /// The dtype of the buckets that the decision covers; float64 only if all of them are.
  DType narrowest() const { return narrowest_; }
  /// Adopts a decision that was made outside decide().
  void take_decision(Selection selection) { selection_ = std::move(selection); }
  /// Whether the previous output is treated as zeros.
  bool forgets_previous() const { return forgets_previous_; }
  /// Writes `columns` of the result to `out`. This rank must hold these columns.
  void combine(const BucketState& state, Range columns, void* out);
  /// A final barrier for vectors that are split into parts, from `Integrity::kChecked` on. No rank
  /// returns before all ranks have compared and repaired their part, so a fault in one part fails
  /// the call on all ranks.
  void await_other_parts();
  void barrier(Subgroup& group);
  /// Gathers the report's NaN column counts from the ranks that combined any column.
  void gather_nan_columns(const std::function<bool(int rank)>& combines);

  const Tools tools_;
  const Call& call_;
  Plan plan_;  ///< In decide(), the history filter may replace it and the voters.
  Votes votes_;
  /// The kind of sums that add() measures, which is the kind that decide() asks for first.
  const Squares first_squares_;
  const MessageReader reader_;
  Checks checks_;
  Checks checks_of_parts_;  ///< for messages among the ranks that hold this rank's vector
  SealedGather sealed_gather_;
  Comparison comparison_;
  SelectionAgreement selection_agreement_{*this};
  std::vector<PendingReport::OfAdd> of_adds_;

 private:
  friend class Audits;  // It repeats the operations that add() and finish() apply to the vectors.
  friend class SelectionAgreement;
  friend class SumChecks;

  /// What a Rows points to.
  struct RowMemory {
    std::vector<const void*> x;
    std::shared_ptr<void> widened;
  };
  /// Returns `columns` of the voters' vectors, which this rank holds, in the type of the result.
  /// @param takes_narrow  whether the pass needs no such conversion
  Rows rows_of(const Votes& votes, const BucketState& state, Range columns, RowMemory& memory,
               bool takes_narrow = false) const;
  void keep_filter_inputs(std::vector<double> record);
  void exchange_records();
  void add_other_parts(std::vector<double>& pairs, std::vector<double>& record);
  std::vector<double> read_sums(const Sums& sums, std::size_t count) const;

  std::optional<HistoryStep> history_;
  std::vector<double> records_;  // [ranks] HistoryStep::record(), which may arrive after a failure
  std::shared_ptr<const Filtered> filtered_;
  PendingReport::Values filter_inputs_ = {};
  Selection selection_;
  std::shared_ptr<void> all_distances_;        // D, summed by keep_bucket_decision()
  Selection mean_;                             // only if the rule is not enforced
  std::atomic<bool> forgets_previous_{false};  // may be set while another thread measures
  std::int64_t columns_ = 0;                   // over all buckets
  DType narrowest_ = DType::kFloat64;          // see narrowest()
  std::shared_ptr<void> nan_columns_;          // as PendingReport::nan_columns
  std::shared_ptr<void> totals_;    // [parts, sums_count()], if vectors are split into parts
  std::vector<std::uint8_t> done_;  // [ranks of the communicator]
};

/// The type of the values of a summary.
inline DType summary_dtype(DType dtype) {
  return dtype == DType::kFloat64 ? dtype : DType::kFloat32;
}

inline std::size_t summary_bytes(DType dtype) {
  return rules::kSummaryValues * size_of(summary_dtype(dtype));
}

/// Whether the summary of a bucket fits a message that is posted before the ranks agree on the
/// call.
inline bool can_send_summary_early(const Bucket& bucket) {
  return bucket.dtype != DType::kFloat64 && bucket.previous == nullptr;
}

/// The step that enters the seed of a sketch. A history adds up the sketches of many steps, so they
/// must all have the same seed.
inline std::int64_t step_of_seed(const Call& call, std::int64_t step) {
  return call.has_history ? 0 : step;
}

/// The view that `sketched` summarizes for a rank's bucket. It depends on the headers' nonces.
/// @param device_step  as in Tools; it takes the place of `step`
rules::SketchedView sketched_view(const Bucket& bucket, int index,
                                  const std::vector<Header>& headers, int part, std::int64_t step,
                                  const std::int64_t* device_step);

/// Deliberately leaks a reduction or other memory that the device may still access.
void keep_forever(std::shared_ptr<void> memory);

std::unique_ptr<Reduction> make_sharded(const Tools& tools, const Call& call, const Plan& plan,
                                        Votes votes);
std::unique_ptr<Reduction> make_ring(const Tools& tools, const Call& call, const Plan& plan,
                                     Votes votes);
std::unique_ptr<Reduction> make_sketched(const Tools& tools, const Call& call, const Plan& plan,
                                         Votes votes);
/// Creates the reduction for the call's algorithm.
std::unique_ptr<Reduction> make_reduction(const Tools& tools, const Call& call, const Plan& plan,
                                          Votes votes);
/// Creates a reduction that runs the call's algorithm on the voters' means
/// (CommunicatorOptions::ranks_per_voter).
/// @param members  the votes of the ranks in this rank's voter
/// @param participates  whether this rank's vector counts in its voter
std::unique_ptr<Reduction> make_voters(const Tools& tools, const Call& call, const Plan& plan,
                                       const Votes& votes, const Votes& members, bool participates);

}  // namespace byzccl::collective
