// SPDX-License-Identifier: MIT
#include "csrc/communicator/call_plans.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>

#include "csrc/base/rank_lists.hpp"
#include "csrc/device/planned.hpp"

namespace byzccl {
namespace {

/// This bounds the memory of a program whose sizes never repeat.
constexpr std::size_t kMaxPlans = 4096;
/// Plans that nobody has asked for keep at most so many bytes of headers.
constexpr std::size_t kMaxPreferredBytes = std::size_t{16} << 20;

bool holds_for_later_steps(const collective::Header& header) {
  // Without weights, a voter's weight is the number of its ranks that participate.
  const double full_weight = header.more_ranks == 0 ? 0 : header.more_ranks + 1;
  return header.planning != collective::Planning::kDeclined && header.abstains == 0 &&
         header.weighs == 0 && header.zero == 0 && header.previous == 0 &&
         std::bit_cast<double>(header.weight) == full_weight;
}

}  // namespace

CallPlans::Key CallPlans::key_of(unsigned position, collective::Header own) {
  own.step = 0;
  if (own.weighs != 0) own.weight = own.abstains = 0;
  return {position, std::string(reinterpret_cast<const char*>(&own), sizeof own)};
}

const CallPlan* CallPlans::find(Position position, const collective::Header& own) const {
  if (!position) return nullptr;
  const auto found = by_call_.find(key_of(*position, own));
  return found == by_call_.end() ? nullptr : found->second;
}

CallPlans::Position CallPlans::add(Position position, const collective::Header& own,
                                   CallPlan plan) {
  if (!position || plans_.size() == kMaxPlans) return std::nullopt;
  const std::size_t bytes = (plan.headers.size() + plan.member_headers.size()) * sizeof own;
  const bool is_preferred = own.planning == collective::Planning::kPreferred;
  if (is_preferred && (plans_.size() + 1) * bytes > kMaxPreferredBytes) return std::nullopt;
  if (!plan.has_device_data &&
      !std::all_of(plan.headers.begin(), plan.headers.end(), holds_for_later_steps))
    return std::nullopt;
  plan.number = static_cast<unsigned>(plans_.size()) + 1;
  by_call_[key_of(*position, own)] = &plans_.emplace_back(std::move(plan));
  return plans_.back().number;
}

std::string CallPlans::describe(unsigned number) const {
  if (number == 0) return "a call without a plan (new, invalid or in other peer memory)";
  if (number >= LaunchedPlan::kFirstDigest)
    return concat("a previous output with digest ", number - LaunchedPlan::kFirstDigest);
  if (number > plans_.size()) return "an unknown plan";
  const collective::Header& header = plans_[number - 1].headers.front();
  const std::string bucket =
      header.message == collective::MessageKind::kAdd
          ? concat("bucket ", header.index, " with ", header.count, " ", to_text(header.dtype))
          : concat("finish after ", header.index, " buckets");
  return concat("plan ", number, " of step ", header.step, " (",
                to_text(header.operation, header.root), " ", header.rule,
                header.narrow != collective::Narrow::kNone ? " of 16-bit vectors" : "",
                header.weighs != 0 ? " with weights" : "",
                header.previous != 0 ? " with a previous output" : "", ", ", bucket, ")");
}

std::string CallPlans::describe_mismatch(std::span<const unsigned> numbers,
                                         const JobRanks& job_ranks) const {
  std::map<unsigned, std::vector<int>> ranks_of;
  for (int rank = 0; rank < std::ssize(numbers); ++rank) ranks_of[numbers[rank]].push_back(rank);
  std::string list;
  for (const auto& [number, ranks] : ranks_of) {
    list += concat(list.empty() ? "" : "; ", describe(number), " from ",
                   list_ranks(job_ranks.of_each(ranks)));
  }
  if (!plans_.empty() && plans_.front().headers.front().planning != collective::Planning::kAlways) {
    list += ". If a rank may stay out of a call, pass `participating` on all ranks";
  }
  return "ranks disagree on a planned call, which ends the communicator: " + list;
}

}  // namespace byzccl
