// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement/voter_claims.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <span>

#include "csrc/collective/agreement/echoes.hpp"

namespace byzccl::collective {
namespace {

/// Hashes what all ranks of an honest voter send alike. If they refuse the call, it may be because
/// their calls differ.
integrity::Sha256 hash_of(Header header) {
  if (header.version != kVersion) header = {.version = header.version};
  if (header.refused != 0) header = {.step = header.step, .refused = 1};
  if (!needs_one_kind(header)) write_text(header.kind, "");
  if (header.message == MessageKind::kFinish) header.count = 0;  // Only a single call has one.
  header.rank = 0;
  header.nonce = 0;
  header.place = 0;
  return integrity::sha256(std::as_bytes(std::span(&header, 1)));
}

}  // namespace

void VoterClaims::compare(const std::vector<Header>& headers) {
  std::vector<integrity::Sha256> hashes(headers.size());
  std::ranges::transform(headers, hashes.begin(), hash_of);
  compare(hashes, "headers");
}

void VoterClaims::compare(std::span<const integrity::Sha256> claims, std::string_view what) {
  const std::size_t voters = claims.size();
  const auto row_of = [&](int member) {
    return std::span(hashes_).subspan(member * (voters + 1), voters + 1);
  };
  const auto seal_of = [&](int member) {
    return integrity::sha256(std::as_bytes(row_of(member).first(voters)));
  };
  const int me = members_.rank();
  hashes_.resize(members_.size() * (voters + 1));
  const std::span own = row_of(me);
  std::ranges::copy(claims, own.begin());
  own.back() = seal_of(me);
  members_.exchange_uncut(Channel::kDigests, members_.gathering(hashes_.data(), own.size_bytes()));

  for (int member = 0; member < members_.size(); ++member) {
    if (row_of(member).back() == seal_of(member)) continue;
    throw ContradictionError(
        {members_.rank_of(std::min(me, member)), members_.rank_of(std::max(me, member))},
        concat("the link from rank ", members_.job_rank_of(member), " to rank ",
               members_.job_rank_of(me), " alters messages"));
  }
  // All ranks compare with the first row, so that they blame the same two.
  for (int member = 1; member < members_.size(); ++member) {
    const auto differs = std::ranges::mismatch(row_of(0), row_of(member)).in1;
    if (differs == row_of(0).end()) continue;
    const int first = static_cast<int>(differs - row_of(0).begin()) * members_.size();
    const JobRanks& job_ranks = members_.path().job_ranks;
    throw ContradictionError(
        {first, first + member},
        concat("ranks ", job_ranks.of(first), " and ", job_ranks.of(first + member),
               " vote as one, but have sent different ", what));
  }
}

}  // namespace byzccl::collective
