// SPDX-License-Identifier: MIT
// Each add() and finish() has a header, with these exceptions:
//
// - A single call marks its add() as including the finish(). A ring of messages does not, because a
//   rank could then finish alone when another dies.
// - If all first headers have the same hash of Ballot::layout, and the rule decides over all
//   buckets, the later buckets need none. The echoes cover the hash, and every size comes from a
//   rank's own layout. So a rank that announces another layout only makes its peers agree on each
//   bucket.
// - The calls of a series share one (call_series.hpp), and a planned call has none
//   (call_plans.hpp).
//
// None of these changes a bit of the result. On a device, the hosts finish the headers and echoes
// before they enqueue anything, because enqueued work cannot be withdrawn.
//
// Without a header, no message shows which rank has stalled between two buckets on a device, and a
// death there may take the timeout to show. With `survive` on GPUs, the DDP hook therefore keeps a
// header for each bucket.

#include "csrc/communicator/call_agreement.hpp"

#include <algorithm>
#include <byzccl/nodes.hpp>
#include <optional>
#include <string>
#include <utility>

#include "csrc/collective/agreement/device_voting.hpp"
#include "csrc/communicator/subgroup_headers.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl {
using collective::Header;
using collective::MessageKind;

namespace {

/// Only speed depends on it, so an environment that cannot be read is no error here.
std::uint64_t hash_of_node(int rank) {
  try {
    return std::hash<std::string>()(node_of(rank));
  } catch (const InvalidArgument&) {
    return 0;
  }
}

std::uint64_t draw_nonce(const Path& path) {
  if (!collective::has_nonce(path.algorithm, path.integrity)) return 0;
  return path.sketch_seed ? *path.sketch_seed : Scheduler::current().draw_secret();
}

/// A plan does not depend on what the devices tell each other in every step.
Header as_planned(const Request& request, Header own) {
  if (request.always_votes) own.abstains = 0;
  return own;
}

}  // namespace

CallAgreement::CallAgreement(Group& group, std::function<void(const Request&)> drain)
    : group_(group),
      drain_(std::move(drain)),
      across_(group.path.has_voters() || group.path.has_subgroups() ? group.compared()
                                                                    : group.everybody,
              *group.device, group.path.parts),
      inside_(group.parts, *group.device),
      between_(group.row, *group.device),
      voter_claims_(group.parts),
      plan_check_(group.everybody, *group.device),
      step_(group.path.first_step),
      nonce_(draw_nonce(group.path)),
      node_(group.path.algorithm == Algorithm::kSketched ? hash_of_node(group.transport->rank())
                                                         : 0) {}

Declaration CallAgreement::declare(const Task& task, MessageKind message,
                                   std::uint64_t previous) const {
  Request& request = *task.request;
  Declaration mine = byzccl::declare(task, message, group_.path);
  Header& header = mine.header;
  header.rank = group_.messenger.rank();
  header.previous = previous;
  if (collective::has_nonce(header.algorithm, header.integrity)) header.nonce = nonce_;
  collective::write_text(header.kind, group_.device->kind());
  if (message == MessageKind::kAdd) {
    if (header.algorithm == Algorithm::kSketched) header.place = node_;
    if (mine.refusal) request.is_zero = false;
    search_for_nonzero(task);
  }
  if (message == MessageKind::kAdd || request.follows_layout) header.zero = request.is_zero ? 1 : 0;
  return mine;
}

void CallAgreement::search_for_nonzero(const Task& task) const {
  Request& request = *task.request;
  request.is_zero = request.is_zero && request.ballot.finds_zeros && request.ballot.vote.counts() &&
                    !group_.device->enqueues() &&
                    is_zero(task.bucket.x, task.bucket.d, task.bucket.dtype);
}

const CallPlan* CallAgreement::find_plan(const Request& request, const Header& own) const {
  return plans_.find(request.position, as_planned(request, own));
}

void CallAgreement::send_ahead(const Task& task, const Declaration& mine) {
  post_header(task, mine);
  sent_ahead_ = mine;
}

CallAgreement::Outcome CallAgreement::agree(const Task& task, const Declaration& mine) {
  Request& request = *task.request;
  const CallPlan* const plan =
      plan_check_.has_started() ? check_plan(task, find_plan(request, mine.header)) : nullptr;
  Outcome outcome{plan != nullptr ? recall(*plan, request) : exchange_headers(task, mine), plan};
  request.planned = request.planned && plan != nullptr;
  // The device counts the replays of a captured call.
  if (plan == nullptr || task.capture == 0) step_ = outcome.agreement.next_step;
  return outcome;
}

void CallAgreement::start_plans(const Task& task, bool fused) {
  plan_check_.start(fused);
  // This connects and allocates for later checks, and sets the step on the device.
  if (plan_check_.on_device() != nullptr) check_plan(task, nullptr);
}

void CallAgreement::conclude(const Task& task, const Header& own, const Outcome& outcome) {
  if (outcome.plan == nullptr) {
    if (group_.path.uses_plans) keep_plan(task, own, outcome.agreement.last);
    const CheckTable summaries = across_.take_summaries();
    if (summaries.memory && task.request->reduction->takes_summaries(task.bucket)) {
      task.request->reduction->use_summaries(summaries);
    }
  } else if (outcome.plan->takes_summaries) {
    task.request->reduction->use_summaries(plan_check_.take_summaries());
  }
}

std::vector<int> CallAgreement::declared_zeros() const {
  const int voters = group_.compared().size();
  const auto parts = std::ssize(headers()) / voters;
  std::vector<int> zeros;
  auto part = headers().begin();
  for (int vector = 0; vector < voters; ++vector, part += parts) {
    const auto says_zero = [](const Header& header) { return header.zero != 0; };
    if (std::all_of(part, part + parts, says_zero)) zeros.push_back(vector);
  }
  return zeros;
}

/// Whether the summary travels beside the header, which saves it a round trip.
bool CallAgreement::sends_summary(const Task& task, const Header& own) const {
  if (with_nonces_.empty() || own.message != MessageKind::kAdd || own.refused != 0 ||
      own.algorithm != Algorithm::kSketched || !collective::can_send_summary_early(task.bucket)) {
    return false;
  }
  try {
    const Plan planned = plan(task.request->call.rule, group_.path.voters);
    return planned.needs_norms || planned.needs_distances;
  } catch (const InvalidArgument&) {  // The reduction reports that, unless the votes lower f.
    return false;
  }
}

void CallAgreement::post_header(const Task& task, const Declaration& mine) {
  if (!sends_summary(task, mine.header)) return across_.post(mine.header);
  Request& request = *task.request;
  const Timed timed(request.phases.distances, static_cast<int>(request.adds));
  const rules::SketchedView view =
      collective::sketched_view(task.bucket, static_cast<int>(request.adds), with_nonces_, 0,
                                collective::step_of_seed(request.call, request.step), nullptr);
  across_.post(mine.header, &view);
}

collective::Agreement CallAgreement::exchange_headers(const Task& task, const Declaration& mine) {
  if (group_.path.has_subgroups()) return exchange_headers_of_subgroups(mine, *task.request);
  if (group_.path.has_voters()) return exchange_headers_of_voters(mine);
  if (!std::exchange(sent_ahead_, std::nullopt)) post_header(task, mine);
  collective::Agreement agreement = across_.agree(mine.refusal);
  if (group_.path.sends_ahead && !agreement.error &&
      mine.header.algorithm == Algorithm::kSketched) {
    with_nonces_ = headers();
  }
  return agreement;
}

/// Every group of counterparts has one rank of each voter, and so learns of any voter whose ranks
/// disagree. All ranks thus reach the same outcome, although most pairs of them exchange nothing.
collective::Agreement CallAgreement::exchange_headers_of_voters(Declaration mine) {
  inside_.post(mine.header);
  const collective::Agreement inside = inside_.agree(mine.refusal);
  inside_.echoes().settle();
  const std::exception_ptr inner_mismatch = inside.error != mine.refusal ? inside.error : nullptr;
  mine = declare_for_voter(std::move(mine), member_headers(), inside);
  across_.post(mine.header);
  collective::Agreement agreement = across_.agree(mine.refusal);
  // After an error the ranks of this voter may differ in the option itself.
  if (group_.path.is_checked() && !inside.error) voter_claims_.compare(headers());
  // A header carries only the beginning of the error text.
  if (inner_mismatch) agreement.error = inner_mismatch;
  return agreement;
}

/// As with voters, each stage passes on a refusal if its ranks disagree, and so all ranks learn of
/// it.
collective::Agreement CallAgreement::exchange_headers_of_subgroups(Declaration mine,
                                                                   const Request& request) {
  std::exception_ptr first_error;  // A header carries only the beginning of its text.
  const auto exchange = [&](collective::HeaderExchange& stage) {
    stage.post(mine.header);
    collective::Agreement agreement = stage.agree(mine.refusal);
    if (!first_error) first_error = agreement.error;
    return agreement;
  };
  if (group_.parts.size() > 1) {
    const auto declare_for = group_.path.has_voters() ? declare_for_voter : declare_for_parts;
    const collective::Agreement inside = exchange(inside_);
    mine = declare_for(mine, member_headers(), inside);
  }
  const collective::Agreement across = exchange(across_);
  mine = declare_for_subgroup(mine, headers(), across, !request.reduction);
  collective::Agreement agreement = exchange(between_);
  agreement.error = first_error;
  if (agreement.error || request.reduction) return agreement;
  with_nonces_ = {subgroup_headers().front()};
  agreement.error = find_vote_error(subgroup_headers());
  return agreement;
}

/// Returns `plan` if the call may continue with it, and null if all ranks exchange headers.
const CallPlan* CallAgreement::check_plan(const Task& task, const CallPlan* plan) {
  Request& request = *task.request;
  std::optional<rules::SketchedView> summarized;
  if (plan != nullptr && plan->takes_summaries) {
    summarized =
        collective::sketched_view(task.bucket, static_cast<int>(request.adds), plan->headers,
                                  group_.parts.rank(), request.step, plan_check_.device_step());
  }
  const LaunchedPlan launched{.number = plan != nullptr ? plan->number : 0,
                              .step = request.step,
                              .begins_step = request.adds == 0,
                              .is_deferred = plan != nullptr && plan->defers_check,
                              .weight = collective::weight_of(request.ballot.vote)};
  if (!plan_check_.run(launched, summarized, summarized && plan->takes_measures)) return nullptr;
  if (plan == nullptr) drain_(request);  // Ranks with a plan would not answer a header.
  return plan;
}

collective::Agreement CallAgreement::recall(const CallPlan& plan, Request& request) {
  across_.recall(plan.headers);
  inside_.recall(plan.member_headers);
  request.position = plan.number;
  return {.next_step = std::min(request.step + 1, collective::kMaxStep),
          .error = nullptr,
          .last = plan.last};
}

void CallAgreement::keep_plan(const Task& task, const Header& own, bool last) {
  Request& request = *task.request;
  const bool adds = own.message == MessageKind::kAdd;
  const bool takes_summaries = adds && request.reduction->takes_summaries(task.bucket);
  // A previous output is compared, and buckets are drawn from the step, before the fused kernel.
  const bool defers_check = adds && request.fused != nullptr &&
                            own.algorithm == Algorithm::kSharded && own.previous == 0 &&
                            !request.call.rule.before.bucketing;
  const bool has_device_data =
      request.votes_on_device ||
      (plan_check_.on_device() != nullptr && group_.path.planned && own.previous != 0);
  request.position =
      plans_.add(request.position, as_planned(request, own),
                 {headers(), member_headers(), last, takes_summaries,
                  request.reduction->takes_measures(), has_device_data, defers_check});
}

}  // namespace byzccl
