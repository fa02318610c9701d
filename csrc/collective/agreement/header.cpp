// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement/header.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <cmath>
#include <iterator>

namespace byzccl::collective {
namespace {

template <std::size_t size>
bool is_text(const char (&text)[size]) {
  const char* const end = std::find(std::begin(text), std::end(text), '\0');
  return end != std::end(text) &&
         std::all_of(std::begin(text), end, [](char c) { return c >= ' ' && c <= '~'; });
}

bool has_valid_narrow(const Header& header) {
  const bool may_widen =
      header.operation == Operation::kReduceScatter && header.dtype == DType::kFloat32;
  return header.narrow <= (may_widen ? Narrow::kBFloat16 : Narrow::kNone);
}

bool is_weight(std::uint64_t bits) {
  const double weight = std::bit_cast<double>(bits);
  return std::isfinite(weight) && weight >= 0;
}

}  // namespace

void write_ballot(const Ballot& ballot, Header& header) {
  header.abstains = ballot.vote.participates ? 0 : 1;
  header.lowers_f = ballot.lowers_f ? 1 : 0;
  header.widens = ballot.widens ? 1 : 0;
  if (ballot.checks_result) header.testing = Testing::kDiscards;
  header.discards_non_finite = ballot.discards_non_finite ? 1 : 0;
  header.has_history = ballot.history ? 1 : 0;
  header.weighs = ballot.vote.weight ? 1 : 0;
  header.weight = std::bit_cast<std::uint64_t>(ballot.vote.weight.value_or(0));
  header.weight_cap = std::bit_cast<std::uint64_t>(ballot.weight_cap);
  header.ceiling = std::bit_cast<std::uint64_t>(ballot.ceiling.value_or(0));
  for (const int rank : ballot.ignored) {
    header.ignored[rank / 8] |= static_cast<std::uint8_t>(1 << rank % 8);
  }
}

std::uint64_t common_layout(const std::vector<Header>& headers) {
  const std::uint64_t layout = headers.front().layout;
  return std::ranges::count(headers, layout, &Header::layout) == std::ssize(headers) ? layout : 0;
}

std::vector<Vote> own_votes_of(const std::vector<Header>& headers) {
  std::vector<Vote> votes;
  for (const Header& header : headers) {
    Vote& vote = votes.emplace_back(Vote{.participates = header.abstains == 0});
    if (header.weighs != 0) vote.weight = std::bit_cast<double>(header.weight);
  }
  return votes;
}

std::vector<Vote> votes_of(const std::vector<Header>& headers) {
  const std::vector<Vote> own = own_votes_of(headers);
  const std::size_t parts = std::size_t{headers.front().more_parts} + 1;
  std::vector<Vote> votes;
  for (std::size_t rank = 0; rank < own.size(); ++rank) {
    if (rank % parts == 0) votes.push_back(own[rank]);
    const Vote& first = votes.back();
    BYZCCL_CHECK(own[rank].participates == first.participates && own[rank].weight == first.weight,
                 "the ranks that hold vector ", rank / parts,
                 " must give the same weight and participation");
  }
  for (const int vector : ignored_by(headers.front())) votes.at(vector).participates = false;
  return votes;
}

double weight_cap_of(const Header& header) { return std::bit_cast<double>(header.weight_cap); }

std::vector<int> ignored_by(const Header& header) {
  std::vector<int> ranks;
  for (int rank = 0; rank < kMaxVectors; ++rank) {
    if ((header.ignored[rank / 8] >> rank % 8 & 1) != 0) ranks.push_back(rank);
  }
  return ranks;
}

std::string find_fault(const Header& header, int peer, const JobRanks& job_ranks) {
  if (header.magic != kMagic) return "a header without the magic number";
  if (header.version != kVersion) return "";
  if (header.rank != peer)
    return concat("a header that claims to be from rank ", job_ranks.of(header.rank));
  if (header.message > MessageKind::kFinish || header.algorithm > Algorithm::kSketched ||
      header.operation > Operation::kReduceScatter || header.dtype > DType::kFloat64 ||
      header.refused > 1 || header.last > 1 || header.fused > Fused::kRequire ||
      header.integrity > Integrity::kAudited || header.abstains > 1 || header.weighs > 1 ||
      header.path > FusedPath::kKernel || header.observes > 1 || header.zero > 1 ||
      header.planning > Planning::kDeclined || header.lowers_f > 1 || header.has_summary > 1 ||
      header.widens > 1 || header.has_history > 1 || header.testing > Testing::kFails ||
      header.discards_non_finite > 1 || !has_valid_narrow(header) ||
      (header.nonce != 0 && !has_nonce(header.algorithm, header.integrity))) {
    return "a header with an unknown value";
  }
  if (header.step < 0 || header.step > kMaxStep || header.index < 0) {
    return "a header with a step or an index out of range";
  }
  if (!is_weight(header.weight) || !is_weight(header.weight_cap) || !is_weight(header.audit_rate) ||
      !is_weight(header.ceiling)) {
    return "a header with a weight out of range";
  }
  if (!is_text(header.kind) || !is_text(header.rule) || !is_text(header.reason)) {
    return "a header with text that is not text";
  }
  return "";
}

}  // namespace byzccl::collective
