// SPDX-License-Identifier: MIT
// One exchange as one rank carries it out. sharded.cpp, ring.cpp and sketched.cpp each tell how,
// from the first add to the last result; here is what all of them call.

#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "csrc/collective/bucket_state.hpp"
#include "csrc/collective/call.hpp"
#include "csrc/collective/checks.hpp"
#include "csrc/collective/comparison.hpp"
#include "csrc/collective/echoes.hpp"
#include "csrc/collective/message_reader.hpp"
#include "csrc/collective/messenger.hpp"
#include "csrc/collective/pending_report.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/device/device.hpp"
#include "csrc/pipeline/decide.hpp"
#include "csrc/pipeline/phases.hpp"

namespace byzccl::collective {

class Audits;

/// The parts that an exchange works with; all of them outlive it.
struct Tools {
  Subgroup& messenger;  ///< among the ranks that have the same columns, each of its own vector
  Subgroup& parts;  ///< among the ranks that have the parts of one vector; mostly it is one rank
  Subgroup& everybody;                 ///< among all ranks of the communicator
  const std::vector<Header>& headers;  ///< the last ones of all ranks, or of all voters
  Echoes& echoes;
  Device& device;
  Phases& phases;
  /// Waits until the device has done all that it was given; on the host there is nothing.
  /// @throws PeerError  the device waits for another rank in vain
  std::function<void()> drain;
};

/// Before each add() and finish() this rank has got the same header from all, and has echoed them:
/// both settle the echoes before they write a result. An exchange that defers_results() keeps the
/// vectors until finish(), decides over all adds, and then writes the results; any other one
/// writes the result of each add before add() returns. Where a device enqueues its work, so does an
/// exchange: it neither waits for the device nor reads what was decided there.
///
/// After a PeerError the object must stay until the transport has been aborted: messages may still
/// arrive in its buffers.
class Reduction {
 public:
  virtual ~Reduction() = default;
  Reduction(const Reduction&) = delete;
  Reduction& operator=(const Reduction&) = delete;

  virtual void add(const Bucket& bucket) = 0;
  /// The previous output of some add is not finite: zeros stand for all of it. Before finish().
  virtual void forget_previous() { forgets_previous_ = true; }
  virtual void finish() = 0;
  /// After finish().
  virtual PendingReport pending_report() const {
    return {call_.rule, selection_, columns_, nan_columns_, comparison_.healed()};
  }
  virtual bool defers_results() const { return keeps_vectors(); }

 protected:
  /// @param plan  for the voters
  Reduction(const Tools& tools, const Call& call, const Plan& plan, Votes votes);

  /// Norms or distances decide, so the vectors are kept until finish().
  bool keeps_vectors() const { return plan_.needs_norms || plan_.needs_distances; }
  /// Counts a bucket among those that are decided over.
  void count(const Bucket& bucket);
  /// Moves all of it, the echoes first. @throws as Echoes::settle() and Checks::verify()
  /// @param shared  as Checks::post()
  void exchange(const ContentTag& tag, std::span<const Outgoing> out, std::span<const Incoming> in,
                bool shared) {
    exchange(tools_.messenger, checks_, tag, out, in, shared);
  }
  /// sums [sums_count()] over `columns`, which this rank holds.
  void sum_squares(const BucketState& state, Range columns, Squares squares,
                   const rules::Decision& decision, double* sums);
  /// Whether the sums that add() had measured are those, and still hold.
  bool is_measured(Squares squares) const {
    return squares == first_squares_ && !forgets_previous_;
  }
  /// Decides over all adds. @param sums  totals over the columns that `messenger` moves
  void decide(const SourceOfSums& sums);
  const Selection& selection() const { return selection_; }
  rules::Decision decision() const { return selection_.decision(); }
  /// The decision that makes the result: the rule's, or the plain mean if that is not enforced.
  const Selection& applied() const { return call_.enforces ? selection_ : mean_; }
  /// The totals over every part of the vectors, of which `total` is this rank's.
  Sums gather_parts(const Sums& total, std::size_t count);
  /// The dtype of the adds so far; float64 only if all of them are.
  DType narrowest() const { return narrowest_; }
  /// Takes what was decided elsewhere.
  void take_decision(Selection selection) { selection_ = std::move(selection); }
  /// Whether zeros stand for the previous output.
  bool forgets_previous() const { return forgets_previous_; }
  /// out = `columns` of the result, which this rank holds.
  void combine(const BucketState& state, Range columns, void* out);
  /// The last thing in an exchange of vectors that lie in parts, from `Integrity::kChecked` on. No
  /// rank ends before all ranks have compared and repaired their part: so what is wrong with one of
  /// them fails the call on all.
  void await_other_parts();
  /// Runs `audits`, with what add() and finish() do with vectors.
  void audit(Audits& audits);
  /// For the report, from the ranks that have combined any column.
  void gather_nan_columns(const std::function<bool(int rank)>& combines);

  const Tools tools_;
  const Call& call_;
  const Plan plan_;
  const Votes votes_;
  /// add() measures these: decide() asks for them first.
  const Squares first_squares_;
  const MessageReader reader_;
  Checks checks_;
  Checks checks_of_parts_;  ///< of what the ranks tell each other that hold this rank's vector
  Comparison comparison_;

 private:
  void exchange(Subgroup& among, Checks& checks, const ContentTag& tag,
                std::span<const Outgoing> out, std::span<const Incoming> in, bool shared);
  /// `columns` of the voters' vectors, which this rank holds. `x` is what the result points into.
  Rows rows_of(const BucketState& state, Range columns, std::vector<const void*>& x) const;

  Selection selection_;
  Selection mean_;                             // only if the rule is not enforced
  std::atomic<bool> forgets_previous_{false};  // set while an add may be measured
  std::int64_t columns_ = 0;                   // over all adds
  DType narrowest_ = DType::kFloat64;          // of all adds
  std::shared_ptr<void> nan_columns_;          // as PendingReport
  std::shared_ptr<void> totals_;               // [parts, sums_count()], where vectors lie in parts
  std::vector<std::uint8_t> done_;             // [ranks of the communicator]
};

/// Of an exchange whose memory a device would not let go of.
void keep_for_good(std::unique_ptr<Reduction> exchange);

std::unique_ptr<Reduction> make_sharded(const Tools& tools, const Call& call, const Plan& plan,
                                        Votes votes);
std::unique_ptr<Reduction> make_ring(const Tools& tools, const Call& call, const Plan& plan,
                                     Votes votes);
std::unique_ptr<Reduction> make_sketched(const Tools& tools, const Call& call, const Plan& plan,
                                         Votes votes);
/// By the algorithm of the call.
std::unique_ptr<Reduction> make_reduction(const Tools& tools, const Call& call, const Plan& plan,
                                          Votes votes);
/// Runs that exchange on the means of the voters (CommunicatorOptions::ranks_per_voter).
/// @param members  the votes of the ranks of this rank's voter
std::unique_ptr<Reduction> make_voters(const Tools& tools, const Call& call, const Plan& plan,
                                       const Votes& votes, std::span<const Vote> members);

}  // namespace byzccl::collective
