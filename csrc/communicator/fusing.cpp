// SPDX-License-Identifier: MIT
// Ranks that share a device would have to run concurrently, which CUDA does not guarantee, so a
// communicator does not fuse for them. Tests that do need few blocks, preloaded kernels and
// CUDA_DEVICE_MAX_CONNECTIONS=32.
//
// Peers share memory through CUDA IPC. NCCL's symmetric windows would also reach other hosts of one
// NVLink domain, but they cannot be tested without GPUs.
//
// These cases use messages (fuses() in kernels/fused/fused_memory.hpp has the limits):
//
// - `aksel`, and rules with distances after `bucketing`. Sorting or forming the buckets needs
//   registers that the sums of the distances already use.
// - `clip` and `arc`. The distances depend on the norms of whole vectors, so they cannot be summed
//   as the data arrives.
// - Unequal weights, and ranks that do not participate. The kernels assume that rank i is row i.

#include "csrc/communicator/fusing.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <utility>

#include "csrc/path/combinations.hpp"

namespace byzccl {

Fusing::Fusing(collective::Subgroup& everybody, const std::vector<collective::Header>& headers)
    : everybody_(everybody),
      path_(everybody.path()),
      headers_(headers),
      table_(FusedTable::parse(path_.fused_table, "fused_table")) {}

void Fusing::declare(const collective::Bucket& bucket, Device& device,
                     collective::Header& header) const {
  header.path = fastest(bucket);
  if (header.path == FusedPath::kMessages) return;
  if (header.operation != Operation::kAllReduce || !path_.fuses_in_place) return;
  if (header.algorithm == Algorithm::kSketched) return;  // Its place is the sender's node.
  header.place =
      device.place_for_peers(bucket.x, static_cast<std::size_t>(bucket.d) * size_of(bucket.dtype));
}

FusedPath Fusing::fastest(const collective::Bucket& bucket) const {
  const Fused fused = path_.fused;
  if (fused == Fused::kNever) return FusedPath::kMessages;
  const FusedPath path = look_up(table_, bucket);
  return path == FusedPath::kMessages && fused == Fused::kRequire ? look_up({}, bucket) : path;
}

FusedPath Fusing::look_up(const FusedTable& table, const collective::Bucket& bucket) const {
  constexpr std::int64_t kMaxElements = std::int64_t{1}
                                        << 57;  // keeps the byte count from overflowing
  const std::int64_t bytes =
      std::min(bucket.d, kMaxElements) * static_cast<std::int64_t>(size_of(bucket.result_dtype()));
  return table.at(everybody_.size(), path_.algorithm, bytes);
}

std::unique_ptr<collective::FusedReduction> Fusing::make_reduction(const collective::Tools& tools,
                                                                   const Asked& asked) {
  if (fastest(asked.bucket) == FusedPath::kMessages) return nullptr;
  std::string reason = why_not_fusable(tools, asked);
  std::unique_ptr<collective::FusedReduction> exchange;
  if (reason.empty()) {
    exchange = std::make_unique<collective::FusedReduction>(tools, asked.call, asked.plan,
                                                            *reducer_, asked.whole);
    reason = prepare(*exchange, asked.bucket);
  }
  if (reason.empty()) return exchange;
  refuse_messages(asked.call, reason);
  return nullptr;
}

void Fusing::prepare_add(Request& request, const collective::Bucket& bucket) {
  const std::string reason = prepare(*request.fused, bucket);
  if (reason.empty()) return;
  refuse_messages(request.call, reason);
  const auto so_far = std::exchange(request.reduction, request.fused->by_messages());
  std::exchange(request.fused, nullptr)->repeat(*request.reduction);
}

std::string Fusing::prepare(collective::FusedReduction& exchange,
                            const collective::Bucket& bucket) {
  const FusedPath path = fastest(bucket);
  std::vector<std::uint64_t> places;
  places.reserve(headers_.size());
  for (const collective::Header& header : headers_)
    places.push_back(path_.fuses_in_place ? header.place : 0);
  return exchange.prepare(bucket, path == FusedPath::kMessages ? look_up({}, bucket) : path,
                          std::move(places),
                          [&](std::span<const std::byte> own) { return gather(own); });
}

void Fusing::refuse_messages(const collective::Call& call, const std::string& reason) const {
  BYZCCL_CHECK(path_.fused != Fused::kRequire, "fused is \"require\", but ",
               to_text(call.operation, call.root), " ", call.rule_text,
               " cannot be one kernel: ", reason);
}

std::string Fusing::why_not_fusable(const collective::Tools& tools, const Asked& asked) {
  std::string reason = why_not_fused(path_, {.rule = &asked.call.rule,
                                             .operation = asked.call.operation,
                                             .algorithm = asked.call.algorithm,
                                             .enforces = asked.call.enforces,
                                             .has_history = tools.history != nullptr,
                                             .has_unequal_votes = !asked.votes.are_plain()});
  if (reason.empty()) reason = self_test(tools);
  return reason;
}

std::string Fusing::self_test(const collective::Tools& tools) {
  if (reducer_) return failed_test_;
  reducer_ = tools.device.fused();
  if (!reducer_) return "the vectors are not on CUDA devices";
  // The kernel must time out before the host, whose timeout does not identify the missing rank.
  reducer_->set_limit(path_.timeout * 7 / 8);
  // The transport has usually run the test already.
  const auto when_idle = [&](std::span<const std::byte> own) {
    tools.drain();
    return gather(own);
  };
  const Gather among_ranks(when_idle, path_.job_ranks);
  // The kernels work over PCIe too, but unlike NCCL they ignore its topology.
  failed_test_ = path_.fused == Fused::kAuto ? reducer_->self_test_over_nvlink(among_ranks)
                                             : reducer_->self_test(among_ranks);
  if (!failed_test_.empty()) log_fallback();
  return failed_test_;
}

void Fusing::log_fallback() const {
  if (path_.fused != Fused::kAuto || everybody_.rank() != 0) return;
  path_.warn({"not-fused", "using NCCL messages instead of the fused kernels: " + failed_test_});
}

std::span<const std::byte> Fusing::gather(std::span<const std::byte> own) {
  gathered_.resize(own.size() * everybody_.size());
  std::ranges::copy(own, gathered_.data() + own.size() * everybody_.rank());
  everybody_.exchange_uncut(Channel::kHeaders, everybody_.gathering(gathered_.data(), own.size()));
  return gathered_;
}

}  // namespace byzccl
