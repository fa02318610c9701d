// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <string>
#include <utility>

#include "csrc/collective/differences.hpp"

namespace byzccl::collective {
namespace {

/// Evaluates headers that all ranks received identically.
/// @param differ  whether some header differs from this rank's
Agreement outcome_of(const Subgroup& among, const std::vector<Header>& headers, bool differ,
                     std::exception_ptr refusal) {
  std::int64_t step = 0;
  bool any_refused = false;
  bool all_refused = true;
  bool all_last = true;
  std::string refusals;
  for (const Header& header : headers) {
    if (header.version != kVersion) continue;
    step = std::max(step, header.step);
    any_refused = any_refused || header.refused != 0;
    all_refused = all_refused && header.refused != 0;
    all_last = all_last && header.last != 0;
    if (header.refused != 0) {
      refusals += concat("rank ", header.rank, " refused: ", header.reason, "\n");
    }
  }
  Agreement agreement{
      .next_step = std::min(step + 1, kMaxStep), .error = nullptr, .last = all_last};
  std::string differences =
      differ ? find_differences(headers, among.rank_of(0), among.stride()) : "";
  if (differences.empty() && all_refused) {
    agreement.error = std::move(refusal);
  } else if (!differences.empty() || any_refused) {
    differences += refusals;
    differences.pop_back();
    agreement.error = std::make_exception_ptr(MismatchError(differences));
  }
  return agreement;
}

}  // namespace

Agreement agree(Subgroup& among, Echoes& echoes, std::vector<Header>& headers,
                std::exception_ptr refusal) {
  const int n = among.size();
  const bool on_device = &among.transport().control() != &among.transport();
  among.clear();
  // Echoes detect a rank that lies about its header, but unchecked `sketched` assumes that no rank
  // does. Ranks that disagree still echo, because some of them may run another algorithm and expect
  // echoes.
  const Header& own = headers[among.rank()];
  const bool trusts = own.algorithm == Algorithm::kSketched && own.integrity == Integrity::kNone;
  if (!on_device && !trusts) echoes.expect();
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  for (int offset = 1; offset < n; ++offset) {
    in.push_back({among.peer(-offset), &headers[among.peer(-offset)], sizeof(Header)});
    out.push_back({among.peer(offset), &headers[among.rank()], sizeof(Header)});
  }
  const Deadline deadline = among.deadline();
  const Parcels parcels = among.post_uncut(Channel::kHeaders, out, in);
  among.wait_received(parcels, deadline);
  for (int r = 0; r < n; ++r) {
    const std::string fault = find_fault(headers[r], among.rank_of(r));
    if (!fault.empty()) throw ProtocolError(among.rank_of(r), fault);
  }
  among.wait_sent(parcels, deadline);
  Agreement agreement = outcome_of(among, headers, echoes.compare(headers), std::move(refusal));
  if (trusts && !agreement.error) return agreement;
  echoes.post(headers);
  // If payload follows, the echoes overlap with it. On a device they are settled first, because
  // enqueued work cannot be canceled.
  if (agreement.error || on_device) echoes.settle();
  return agreement;
}

}  // namespace byzccl::collective
