// SPDX-License-Identifier: MIT
#include "csrc/communicator/fusing.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <utility>

namespace byzccl {

using collective::Operation;

Fusing::Fusing(collective::Messenger& messenger, const std::vector<collective::Header>& headers)
    : messenger_(messenger),
      headers_(headers),
      table_(PathTable::parse(messenger.options().fused_table, "fused_table")) {}

void Fusing::declare(const collective::Bucket& bucket, Device& device,
                     collective::Header& header) const {
  header.path = fastest(bucket);
  if (header.path == Path::kMessages) return;
  if (header.operation != Operation::kAllReduce || !declares_places()) return;
  header.place =
      device.place_for_peers(bucket.x, static_cast<std::size_t>(bucket.d) * size_of(bucket.dtype));
}

bool Fusing::declares_places() const {
  return !messenger_.options().planned || messenger_.options().algorithm != Algorithm::kSketched;
}

Path Fusing::fastest(const collective::Bucket& bucket) const {
  const Fused wish = messenger_.options().fused;
  if (wish == Fused::kNever) return Path::kMessages;
  const Path path = look_up(table_, bucket);
  return path == Path::kMessages && wish == Fused::kRequire ? look_up({}, bucket) : path;
}

Path Fusing::look_up(const PathTable& table, const collective::Bucket& bucket) const {
  constexpr std::int64_t kMost = std::int64_t{1} << 57;  // keeps the byte count from overflowing
  const std::int64_t bytes =
      std::min(bucket.d, kMost) * static_cast<std::int64_t>(size_of(bucket.dtype));
  return table.at(messenger_.size(), messenger_.options().algorithm, bytes);
}

std::unique_ptr<collective::FusedReduction> Fusing::make_reduction(const collective::Tools& tools,
                                                                   const Asked& asked) {
  if (fastest(asked.bucket) == Path::kMessages) return nullptr;
  std::string obstacle = find_obstacle(tools, asked);
  std::unique_ptr<collective::FusedReduction> exchange;
  if (obstacle.empty()) {
    exchange = std::make_unique<collective::FusedReduction>(tools, asked.call, asked.plan,
                                                            *reducer_, asked.whole);
    obstacle = prepare(*exchange, asked.bucket);
  }
  if (obstacle.empty()) return exchange;
  refuse_messages(asked.call, obstacle);
  return nullptr;
}

void Fusing::prepare_add(Request& request, const collective::Bucket& bucket) {
  const std::string obstacle = prepare(*request.fused, bucket);
  if (obstacle.empty()) return;
  refuse_messages(request.call, obstacle);
  const auto so_far = std::exchange(request.exchange, request.fused->by_messages());
  std::exchange(request.fused, nullptr)->repeat(*request.exchange);
}

std::string Fusing::prepare(collective::FusedReduction& exchange,
                            const collective::Bucket& bucket) {
  const Path path = fastest(bucket);
  std::vector<std::uint64_t> places;
  places.reserve(headers_.size());
  for (const collective::Header& header : headers_)
    places.push_back(declares_places() ? header.place : 0);
  return exchange.prepare(bucket, path == Path::kMessages ? look_up({}, bucket) : path,
                          std::move(places),
                          [&](std::span<const std::byte> own) { return gather(own); });
}

void Fusing::refuse_messages(const collective::Call& call, const std::string& obstacle) const {
  BYZCCL_CHECK(messenger_.options().fused != Fused::kRequire, "fused is \"require\", but ",
               to_text(call.operation, call.root), " ", call.rule_text,
               " cannot be one kernel: ", obstacle);
}

std::string Fusing::find_obstacle(const collective::Tools& tools, const Asked& asked) {
  if (asked.call.operation == Operation::kReduce) return "only all_reduce and reduce_scatter can";
  if (asked.call.algorithm == Algorithm::kSketched) return "the algorithm is sketched";
  if (!asked.call.enforces) return "the rule is not enforced";
  if (messenger_.options().ranks_per_voter > 1) return "several ranks vote as one";
  if (tools.parts.size() > 1) return "vectors lie in parts";
  if (!asked.votes.are_plain()) return "not all vectors count alike";
  if (messenger_.options().integrity != Integrity::kNone) {
    return concat("integrity is \"", to_text(messenger_.options().integrity), "\"");
  }
  return self_test(tools);
}

std::string Fusing::self_test(const collective::Tools& tools) {
  if (reducer_) return failed_test_;
  reducer_ = tools.device.fused();
  if (!reducer_) return "the vectors are not on CUDA devices";
  // The kernel must time out before the host, whose timeout does not identify the missing rank.
  reducer_->set_limit(messenger_.options().timeout * 7 / 8);
  // The transport has usually run the test already.
  failed_test_ = reducer_->self_test([&](std::span<const std::byte> own) {
    tools.drain();
    return gather(own);
  });
  // The kernels work over PCIe too, but unlike NCCL they ignore its topology.
  if (failed_test_.empty() && messenger_.options().fused == Fused::kAuto) {
    failed_test_ = reducer_->missing_nvlink();
  }
  if (!failed_test_.empty()) log_fallback();
  return failed_test_;
}

void Fusing::log_fallback() const {
  const CommunicatorOptions& options = messenger_.options();
  if (!options.warn || options.fused != Fused::kAuto || messenger_.rank() != 0) return;
  try {
    options.warn("using NCCL messages instead of the fused kernels: " + failed_test_);
  } catch (const std::exception&) {  // CommunicatorOptions::warn says that exceptions are ignored.
  }
}

std::span<const std::byte> Fusing::gather(std::span<const std::byte> own) {
  const std::size_t bytes = own.size();
  gathered_.resize(bytes * static_cast<std::size_t>(messenger_.size()));
  const auto place = [&](int rank) {
    return gathered_.data() + bytes * static_cast<std::size_t>(rank);
  };
  std::byte* const mine = place(messenger_.rank());
  std::copy(own.begin(), own.end(), mine);
  std::vector<collective::Outgoing> out;
  std::vector<collective::Incoming> in;
  for (int offset = 1; offset < messenger_.size(); ++offset) {
    in.push_back({messenger_.peer(-offset), place(messenger_.peer(-offset)), bytes});
    out.push_back({messenger_.peer(offset), mine, bytes});
  }
  const Deadline deadline = messenger_.deadline();
  const collective::Parcels parcels = messenger_.post_uncut(Channel::kHeaders, out, in);
  messenger_.wait_received(parcels, deadline);
  messenger_.wait_sent(parcels, deadline);
  return gathered_;
}

}  // namespace byzccl
