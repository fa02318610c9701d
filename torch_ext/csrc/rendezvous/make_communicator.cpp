// SPDX-License-Identifier: MIT
// Creates a communicator or a node from just a store, with a dedicated Gloo backend.

#include <utility>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"
#include "torch_ext/csrc/transport/c10d_transport.hpp"

namespace byzccl::torch {
namespace {

/// The ranks that add up their vectors with this one. Elsewhere a rank receives long messages from
/// all its peers, and would keep all their segments resident.
RankRange ranks_that_share_memory(const MeetingResult& met, Algorithm algorithm) {
  if (algorithm == Algorithm::kSketched) return {0, met.backend->getSize()};
  return {met.backend->getRank() / met.ranks_per_voter * met.ranks_per_voter, met.ranks_per_voter};
}

/// A checked `sharded` call ends with up to six rounds of short payload, whose latency is worth
/// some memory for each of a few peers.
bool should_prepost_payload(const MeetingResult& met, const CommunicatorOptions& options) {
  constexpr int kMostVoters = 16;
  return options.algorithm == Algorithm::kSharded && options.integrity != Integrity::kNone &&
         met.backend->getSize() / met.ranks_per_voter <= kMostVoters;
}

}  // namespace

std::shared_ptr<Transport> transport_of(MeetingResult met,
                                        const c10::intrusive_ptr<c10d::Store>& store,
                                        at::Device device, const CommunicatorOptions& options,
                                        const TransportWrapper& wrap) {
  const RankRange sharing =
      device.is_cpu() ? ranks_that_share_memory(met, options.algorithm) : RankRange{};
  const bool preposts_payload = should_prepost_payload(met, options);
  auto transport =
      preposting_c10d_transport(std::move(met.backend), store_of_attempt(store, met.attempt),
                                met.store_host, sharing, preposts_payload);
  if (!device.is_cpu()) {
    transport = cuda_transport(std::move(transport), device, options.timeout, options);
  }
  return wrap ? wrap(std::move(transport)) : transport;
}

std::unique_ptr<Communicator> make_communicator(MeetingResult met,
                                                const c10::intrusive_ptr<c10d::Store>& store,
                                                CommunicatorOptions options, at::Device device,
                                                const TransportWrapper& wrap) {
  options.ranks_per_voter = met.ranks_per_voter;
  auto transport = transport_of(std::move(met), store, device, options, wrap);
  return std::make_unique<Communicator>(std::move(transport), std::move(options), device);
}

std::unique_ptr<Communicator> make_communicator(const c10::intrusive_ptr<c10d::Store>& store,
                                                int rank, int size, CommunicatorOptions options,
                                                at::Device device) {
  MeetingOptions meeting{store,  rank, size, options.timeout, device.is_cpu() ? "cpu" : "cuda",
                         nullptr};
  meeting.ranks_per_voter = options.ranks_per_voter;
  meeting.job_ranks = options.job_ranks;
  return make_communicator(meet(meeting), store, std::move(options), device);
}

std::unique_ptr<Node> make_node(const NodeGroup& group, std::int64_t count, DType dtype,
                                NodeOptions options) {
  MeetingOptions meeting{group.store, group.rank, group.size, group.timeout,
                         "cpu",       nullptr,    "node"};
  meeting.job_ranks = options.job_ranks;
  MeetingResult met = meet(meeting);
  auto transport = c10d_transport(std::move(met.backend),
                                  store_of_attempt(group.store, met.attempt), met.store_host);
  return std::make_unique<Node>(std::move(transport), count, dtype, std::move(options));
}

}  // namespace byzccl::torch
