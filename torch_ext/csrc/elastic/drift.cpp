// SPDX-License-Identifier: MIT
// The comparison consists only of reductions (reduction_sequence.hpp), so it works on devices and
// survives failures. Equal replicas need one differ(). Otherwise majority() finds each tensor's
// checksum, anybody() the tensors to repair, and majority() their bits. gather() serves only the
// messages, and must never decide what is written.

#include "torch_ext/csrc/elastic/drift.hpp"

#include <ATen/ATen.h>

#include <algorithm>
#include <cstddef>
#include <ranges>

#include "csrc/path/path.hpp"
#include "csrc/recovery/members.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"

namespace byzccl::torch {
namespace {

using ReplicaParts = std::vector<ReplicaPart>;

constexpr const char* kNoNames = "nobody can be named, as a rank lies or is lost";

at::Tensor as_words(const std::vector<std::int64_t>& numbers) {
  return at::tensor(numbers, at::kLong);
}

std::int64_t word_at(const ReductionSequence::Table& table, int rank, int column) {
  return table.rows[rank][column].item<std::int64_t>();
}

/// Returns [1] int64: a checksum of the parts' names, dtypes and shapes.
at::Tensor kinds_of(const ReplicaParts& parts) {
  std::string text;
  for (const ReplicaPart& part : parts) {
    text += concat(part.name, " ", part.tensor.scalar_type(), " ", part.tensor.sizes(), "\n");
  }
  text += "end";
  return digests({at::from_blob(text.data(), {std::ssize(text)}, at::kByte)});
}

/// Groups the ranks by the first word of their row, largest group first.
DriftError::Camps camps_of(const ReductionSequence::Table& table) {
  DriftError::Camps camps;
  for (const int rank : table.ranks) {
    const auto camp = std::find_if(camps.begin(), camps.end(), [&](const auto& ranks) {
      return word_at(table, ranks.front(), 0) == word_at(table, rank, 0);
    });
    (camp == camps.end() ? camps.emplace_back() : *camp).push_back(rank);
  }
  std::stable_sort(camps.begin(), camps.end(),
                   [](const auto& a, const auto& b) { return a.size() > b.size(); });
  return camps;
}

std::string ranks_text(const ReductionSequence& exchanges, const std::vector<int>& ranks) {
  return list_ranks(JobRanks(exchanges.communicator().options().job_ranks).of_each(ranks));
}

/// Joins the texts of the items. Returns kNoNames if there are none.
template <class Items, class Text>
std::string said_of(const Items& items, const char* between, const Text& text) {
  const auto all = items | std::views::transform(text) |
                   std::views::join_with(std::string_view(between)) |
                   std::ranges::to<std::string>();
  return all.empty() ? kNoNames : all;
}

std::string drifts_text(const ReductionSequence& exchanges, const std::vector<Drift>& drifts) {
  return said_of(drifts, "; ", [&](const Drift& drift) {
    return concat(ranks_text(exchanges, {drift.rank}), " in ", drift.first,
                  drift.tensors > 1 ? concat(" and ", drift.tensors - 1, " more") : "");
  });
}

MismatchError other_kinds(const std::string& held) {
  return MismatchError(concat("replicas hold tensors of other names, shapes or dtypes: ", held,
                              ". An optimizer has no state before its first step: load that of "
                              "another rank, or a checkpoint"));
}

void check_kinds(ReductionSequence& exchanges, const at::Tensor& kinds, std::int64_t count) {
  const ReductionSequence::Table table = exchanges.gather(at::cat({kinds, as_words({count})}));
  const DriftError::Camps camps = camps_of(table);
  if (camps.size() < 2) return;
  throw other_kinds(said_of(camps, "; ", [&](const std::vector<int>& camp) {
    return concat(word_at(table, camp.front(), 1), " on ", ranks_text(exchanges, camp));
  }));
}

DriftError no_majority(ReductionSequence& exchanges, const ReplicaPart& part) {
  const DriftError::Camps camps = camps_of(exchanges.gather(digests({part.tensor})));
  const auto camp_text = [&](const std::vector<int>& camp) { return ranks_text(exchanges, camp); };
  return DriftError(concat("replicas differ in ", part.name, ", and no majority agrees: ",
                           said_of(camps, " | ", camp_text), ". Load a checkpoint on all of them"),
                    {}, camps);
}

/// Gathers each rank's own report of which parts are `wrong` [k].
std::vector<Drift> drifts_of(ReductionSequence& exchanges, const ReplicaParts& parts,
                             const at::Tensor& wrong) {
  const ReductionSequence::Table table =
      exchanges.gather(at::stack({wrong.to(at::kInt).argmax(), wrong.sum()}));
  std::vector<Drift> drifts;
  for (const int rank : table.ranks) {
    const std::int64_t first = word_at(table, rank, 0);
    const std::int64_t count = word_at(table, rank, 1);
    if (first < 0 || count <= 0 || count > std::ssize(parts) - first) continue;
    drifts.push_back({rank, parts[static_cast<std::size_t>(first)].name, count});
  }
  return drifts;
}

/// The result of a comparison; the same on all ranks.
struct Differences {
  std::vector<Drift> drifts;  ///< self-reported by the ranks, so used only in reports
  std::vector<int> places;    ///< indices of the parts that need outvote()
  at::Tensor right;           ///< [places] int64: the majority's checksums of those parts
};

Differences compare_replicas(ReductionSequence& exchanges, const ReplicaParts& parts, bool heal) {
  std::vector<at::Tensor> tensors;
  for (const ReplicaPart& part : parts) tensors.push_back(part.tensor);
  const at::Tensor kinds = kinds_of(parts);
  const at::Tensor own = digests(tensors);
  const at::Tensor differs = exchanges.differ(at::cat({kinds, digests({own})}));
  if (!differs.any().item<bool>()) return {};
  if (differs[0].item<bool>()) check_kinds(exchanges, kinds, std::ssize(parts));

  const ReductionSequence::Majority most = exchanges.majority(at::cat({kinds, own}).unsqueeze(1));
  // A malicious rank may have corrupted the rows in which check_kinds() would see a mismatch.
  if (!most.held[0].item<bool>() || !most.rows[0].equal(kinds)) {
    throw other_kinds(concat(parts.size(), " on this rank"));
  }
  const at::Tensor held = most.held.slice(0, 1);
  for (const int place : places_of(held.logical_not())) {
    const ReplicaPart& part = parts[static_cast<std::size_t>(place)];
    if (!part.is_buffer) throw no_majority(exchanges, part);
  }
  const at::Tensor right = most.rows.select(1, 0).slice(0, 1);
  const at::Tensor wrong = (own != right).logical_and(held);
  const at::Tensor anywhere = exchanges.anybody(wrong);
  if (!anywhere.any().item<bool>()) return {};
  const std::vector<Drift> drifts = drifts_of(exchanges, parts, wrong);
  if (heal) return {drifts, places_of(anywhere), right.masked_select(anywhere)};
  throw DriftError("replicas differ from what most ranks hold: " + drifts_text(exchanges, drifts),
                   drifts);
}

/// Overwrites `part` with the bits that most ranks hold. The ranks vote on the bits themselves
/// before writing any, because a malicious rank could forge other bits with the right checksum.
void outvote(ReductionSequence& exchanges, const ReplicaPart& part, std::int64_t piece) {
  const Communicator& communicator = exchanges.communicator();
  const int kept = communicator.algorithm() == Algorithm::kRing ? communicator.size() : 1;
  const at::Tensor flat = part.tensor.contiguous();
  for (const at::Tensor& bits : bits_of(flat.view(-1)).unsqueeze(0).split(piece / kept, 1)) {
    const at::Tensor held = exchanges.majority(bits, [&](const ReductionSequence::Majority& most) {
      if (most.held.item<bool>() && !bits.equal(most.rows)) {
        bits.copy_(most.rows);
        part.take(flat);
      }
      return most.held;
    });
    if (!held.item<bool>()) throw no_majority(exchanges, part);
  }
}

/// Checks the repaired parts again, and warns that they differed.
void confirm_healed(ReductionSequence& exchanges, const ReplicaParts& parts,
                    const Differences& found) {
  if (found.places.empty()) return;
  std::vector<at::Tensor> healed;
  for (const int place : found.places) {
    healed.push_back(parts.at(static_cast<std::size_t>(place)).tensor);
  }
  const bool is_wrong = !digests(healed).equal(found.right);
  const Communicator& communicator = exchanges.communicator();
  const at::Tensor wrong = exchanges.gather(as_words({is_wrong})).rows.select(1, 0) != 0;
  wrong[communicator.rank()].fill_(is_wrong);  // even if a malicious rank corrupted this row
  if (const std::vector<int> still = places_of(wrong); !still.empty()) {
    throw DriftError(ranks_text(exchanges, still) +
                     " did not keep the majority's values: memory there is at fault, or what the "
                     "values travel through");
  }
  const JobRanks job_ranks(communicator.options().job_ranks);
  Warning warning{"replicas-healed", "replicas differed, and now have what most ranks hold: " +
                                         drifts_text(exchanges, found.drifts)};
  for (const Drift& drift : found.drifts) warning.job_ranks.push_back(job_ranks.of(drift.rank));
  give_warning(communicator.options(), warning);
}

/// The training progress of the majority of ranks.
struct CommonStep {
  std::int64_t step = 0;
  std::vector<bool> has_state;  ///< whether the optimizer has state for each parameter
};

CommonStep agree_on_step(ReductionSequence& exchanges, std::int64_t step,
                         const std::vector<bool>& has_state) {
  std::vector<std::int64_t> own{step};
  own.insert(own.end(), has_state.begin(), has_state.end());
  const ReductionSequence::Majority most = exchanges.majority(as_words(own).unsqueeze(0));
  if (most.held.item<bool>()) {
    const at::Tensor row = most.rows[0].contiguous();
    const auto* const words = row.const_data_ptr<std::int64_t>();
    return {words[0], std::vector<bool>(words + 1, words + own.size())};
  }
  const ReductionSequence::Table table = exchanges.gather(as_words({step}));
  throw DriftError("no majority of the ranks is at the same step: " +
                   said_of(table.ranks, ", ", [&](int rank) {
                     return concat(ranks_text(exchanges, {rank}), " at ", word_at(table, rank, 0));
                   }));
}

}  // namespace

std::vector<Drift> check_replicas(ReductionSequence& exchanges, const ReplicaParts& parts,
                                  bool heal, std::int64_t piece) {
  const Differences found = compare_replicas(exchanges, parts, heal);
  for (const int place : found.places) {
    outvote(exchanges, parts.at(static_cast<std::size_t>(place)), piece);
  }
  confirm_healed(exchanges, parts, found);
  return found.drifts;
}

std::int64_t catch_up(ReductionSequence& exchanges, std::int64_t step,
                      const std::vector<bool>& has_state, const MatchReplica& match) {
  const CommonStep common = agree_on_step(exchanges, step, has_state);
  check_replicas(exchanges, match(common.has_state), /*heal=*/true);
  return common.step;
}

}  // namespace byzccl::torch
