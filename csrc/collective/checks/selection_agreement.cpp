// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/selection_agreement.hpp"

#include <algorithm>
#include <cstddef>
#include <string_view>

#include "csrc/base/rank_lists.hpp"
#include "csrc/collective/reduction.hpp"
#include "csrc/integrity/digest.hpp"

namespace byzccl::collective {
namespace {

std::uint64_t short_digest(std::span<const std::byte> bytes) {
  static const integrity::Digester digester(0);  // A liar can claim any digest anyway.
  return digester(0, bytes.data(), bytes.size()).lanes[0];
}

template <class Row>
std::uint64_t seal_of_row(const Row& row) {
  return short_digest(std::as_bytes(std::span(&row, 1)).first(offsetof(Row, seal)));
}

}  // namespace

void SelectionAgreement::await_distances() {
  reduction_.tools_.echoes.settle();
  reduction_.drain();  // Sums that are not enforced share their channel with the rows.
  reduction_.reader_.await_vectors();
}

void SelectionAgreement::compare(const FunctionCall& own) {
  const Tools& tools = reduction_.tools_;
  rows_.assign(tools.everybody.size(), {});
  Row& row = rows_[tools.everybody.rank()];
  row.distances = short_digest(std::as_bytes(std::span(own.distances)));
  row.weights = short_digest(std::as_bytes(std::span(own.weights)));
  write_text(row.failure, own.failure);
  row.seal = seal_of_row(row);

  // A rank may be connected only to the ranks of these two groups.
  const std::size_t parts = tools.parts.size();
  gather(tools.parts, reduction_.checks_of_parts_,
         std::span(rows_).subspan(tools.vectors.rank() * parts, parts), false);
  gather(tools.vectors, reduction_.checks_, rows_, true);
  // Ranks that were told different things would expect different messages, and blame each other.
  reduction_.comparison_.run();
  check_failures(own);
  check_weights();
}

void SelectionAgreement::gather(Subgroup& group, Checks& checks, std::span<Row> table,
                                bool shared) {
  if (group.size() == 1) return;
  const std::size_t of_rank = table.size() / group.size();
  reduction_.exchange(group, checks, {Content::kHeld},
                      group.gathering(table.data(), of_rank * sizeof(Row)), shared);
  for (std::size_t i = 0; i < table.size(); ++i) {
    if (table[i].seal == seal_of_row(table[i])) continue;
    const auto from = static_cast<int>(i / of_rank);
    const auto [low, high] = std::minmax({group.rank_of(from), group.rank_of(group.rank())});
    throw ContradictionError({low, high},
                             concat("the decision of a rule was damaged on its way from rank ",
                                    group.job_rank_of(from), " to rank ", group.job_rank()));
  }
}

void SelectionAgreement::check_failures(const FunctionCall& own) const {
  const Subgroup& all = reduction_.tools_.everybody;
  std::vector<int> failed;
  char first[sizeof Row().failure] = {};  // Another rank's text is untrusted.
  for (int rank = 0; rank < all.size(); ++rank) {
    const auto& failure = rows_[rank].failure;
    if (failure[0] == '\0') continue;
    if (failed.empty()) write_text(first, {failure, sizeof failure});
    failed.push_back(all.job_rank_of(rank));
  }
  if (failed.empty()) return;
  const std::string start =
      concat("the rule ", row_of(reduction_.call_.rule.kind).name, " failed on ",
             std::ssize(failed) == all.size() ? "all ranks" : list_ranks(failed), ": ");
  if (!own.failure.empty()) throw AgreedError(InvalidArgument(start + own.failure));
  throw AgreedError(MismatchError(start + first));
}

/// If the distances differ too, the cause is a link or a rank's arithmetic. That is left to the
/// checks of the result, as it is under any other rule.
void SelectionAgreement::check_weights() const {
  const Subgroup& all = reduction_.tools_.everybody;
  for (const Row& row : rows_) {
    if (std::ranges::find(rows_, row.distances, &Row::distances)->weights == row.weights) continue;
    std::vector<int> alike;
    std::vector<int> others;
    for (int rank = 0; rank < all.size(); ++rank) {
      if (rows_[rank].distances != row.distances) continue;
      (rows_[rank].weights == row.weights ? alike : others).push_back(all.job_rank_of(rank));
    }
    throw AgreedError(MismatchError(
        concat("the rule ", row_of(reduction_.call_.rule.kind).name, " gave different weights on ",
               list_ranks(alike), " than on ", list_ranks(others),
               " for the same distances: all ranks must register the same function, and its "
               "weights must depend only on its arguments")));
  }
}

}  // namespace byzccl::collective
