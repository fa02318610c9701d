// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <string>
#include <utility>

#include "csrc/collective/differences.hpp"

namespace byzccl::collective {
namespace {

/// The outcome of headers that all ranks received alike. @param differ  some differ in any byte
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

Agreement agree(Subgroup& messenger, Echoes& echoes, std::vector<Header>& headers,
                std::exception_ptr refusal) {
  const int n = messenger.size();
  const bool on_device = &messenger.transport().control() != &messenger.transport();
  messenger.clear();
  // Echoes find a rank that lies about its header, which unchecked sketches rule out anyway. Ranks
  // that disagree still echo, because some of them may run another algorithm and expect it.
  const Header& own = headers[messenger.rank()];
  const bool trusts = own.algorithm == Algorithm::kSketched && own.integrity == Integrity::kNone;
  if (!on_device && !trusts) echoes.expect();
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  for (int offset = 1; offset < n; ++offset) {
    in.push_back({messenger.peer(-offset), &headers[messenger.peer(-offset)], sizeof(Header)});
    out.push_back({messenger.peer(offset), &headers[messenger.rank()], sizeof(Header)});
  }
  const Deadline deadline = messenger.deadline();
  const Parcels parcels = messenger.post_uncut(Channel::kHeaders, out, in);
  messenger.wait_received(parcels, deadline);
  for (int r = 0; r < n; ++r) {
    const std::string fault = find_fault(headers[r], messenger.rank_of(r));
    if (!fault.empty()) throw ProtocolError(messenger.rank_of(r), fault);
  }
  messenger.wait_sent(parcels, deadline);
  Agreement agreement = outcome_of(messenger, headers, echoes.compare(headers), std::move(refusal));
  if (trusts && !agreement.error) return agreement;
  echoes.post(headers);
  // Where payload follows, the echoes travel with it; but what a device has been given cannot be
  // taken back.
  if (agreement.error || on_device) echoes.settle();
  return agreement;
}

}  // namespace byzccl::collective
