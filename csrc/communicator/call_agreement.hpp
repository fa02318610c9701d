// SPDX-License-Identifier: MIT
// How the ranks agree on each task before any payload moves: they exchange headers, or they check
// that all of them repeat a call whose headers a plan has kept. Both executors use it.

#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <optional>
#include <vector>

#include "csrc/collective/agreement/agreement.hpp"
#include "csrc/collective/agreement/echoes.hpp"
#include "csrc/collective/agreement/plan_check.hpp"
#include "csrc/collective/agreement/voter_claims.hpp"
#include "csrc/communicator/call_plans.hpp"
#include "csrc/communicator/group.hpp"
#include "csrc/communicator/request.hpp"

namespace byzccl {

/// After a PeerError the object must live until the transport has been aborted.
class CallAgreement {
 public:
  /// @param drain  waits until the device has finished all enqueued work
  CallAgreement(Group& group, std::function<void(const Request&)> drain);

  /// Returns this rank's announcement of the task, without the fields that Fusing::declare() sets.
  /// @param previous  Header::previous
  Declaration declare(const Task& task, collective::MessageKind message,
                      std::uint64_t previous) const;
  /// Updates Request::is_zero. declare() does that for a bucket that has a header.
  void search_for_nonzero(const Task& task) const;
  /// Returns the plan of the call that this rank declares by `own`, or null.
  const CallPlan* find_plan(const Request& request, const collective::Header& own) const;

  struct Outcome {
    collective::Agreement agreement;
    const CallPlan* plan = nullptr;  ///< null if the ranks have exchanged headers
  };
  /// Sends the header of a task ahead of its agree(), which must be the next call.
  void send_ahead(const Task& task, const Declaration& mine);
  /// Returns the declaration that was sent ahead, if there is one.
  const std::optional<Declaration>& sent_ahead() const { return sent_ahead_; }
  /// Either all ranks continue, or the outcome has an error on all of them. @throws PeerError
  Outcome agree(const Task& task, const Declaration& mine);
  /// Call it after the first agreement without an error, in which the ranks compared their options.
  /// @param fused  whether the self-test of the fused kernels has passed
  void start_plans(const Task& task, bool fused);
  bool must_start_plans() const { return group_.path.uses_plans && !plan_check_.has_started(); }
  /// Call it once the request has its reduction. It keeps a new agreement as a plan, or gives the
  /// reduction the summaries that have traveled with the headers or the check of a plan.
  void conclude(const Task& task, const collective::Header& own, const Outcome& outcome);

  /// The step of the next exchange.
  std::int64_t step() const { return step_; }
  /// Counts an exchange that needs no agreement of its own.
  void skip_step() { step_ = std::min(step_ + 1, collective::kMaxStep); }
  /// The latest header of each rank, or of each voter.
  const std::vector<collective::Header>& headers() const { return across_.headers(); }
  /// The latest header of each rank in this rank's voter.
  const std::vector<collective::Header>& member_headers() const { return inside_.headers(); }
  /// It begins with the header of each subgroup in the latest exchange of headers.
  const std::vector<collective::Header>& subgroup_headers() const { return between_.headers(); }
  /// Their nonces seed the sketches. They are the same on all ranks that add up the same columns.
  const std::vector<collective::Header>& seeding_headers() const {
    return group_.path.has_subgroups() ? with_nonces_ : headers();
  }
  /// Returns the vectors whose parts are all zero according to the latest headers.
  std::vector<int> declared_zeros() const;
  collective::Echoes& echoes() { return across_.echoes(); }
  collective::PlanCheck& plan_check() { return plan_check_; }
  const CallPlans& plans() const { return plans_; }

 private:
  void post_header(const Task& task, const Declaration& mine);
  bool sends_summary(const Task& task, const collective::Header& own) const;
  collective::Agreement exchange_headers(const Task& task, const Declaration& mine);
  collective::Agreement exchange_headers_of_voters(Declaration mine);
  collective::Agreement exchange_headers_of_subgroups(Declaration mine, const Request& request);
  const CallPlan* check_plan(const Task& task, const CallPlan* plan);
  collective::Agreement recall(const CallPlan& plan, Request& request);
  void keep_plan(const Task& task, const collective::Header& own, bool last);

  Group& group_;
  const std::function<void(const Request&)> drain_;
  // Headers go to all ranks. With `ranks_per_voter` they go to the ranks of this voter, and then
  // from each of these to its counterpart in the other voters. With subgroups, those are the
  // voters of this subgroup, and the subgroup's header then goes to one rank of each other one.
  collective::HeaderExchange across_;
  collective::HeaderExchange inside_;
  collective::HeaderExchange between_;
  std::optional<Declaration> sent_ahead_;
  // The headers of the latest `sketched` call. Their nonces seed a summary that is sent before the
  // headers of its own bucket have arrived. With subgroups, it has only the first one's header.
  std::vector<collective::Header> with_nonces_;
  collective::VoterClaims voter_claims_;
  CallPlans plans_;
  collective::PlanCheck plan_check_;
  std::int64_t step_;
  const std::uint64_t nonce_;
  const std::uint64_t node_;  // the Header::place under `sketched`, and otherwise 0
};

}  // namespace byzccl
