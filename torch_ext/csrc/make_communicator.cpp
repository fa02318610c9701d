// SPDX-License-Identifier: MIT
// A communicator or a node from a store alone: the ranks talk over a Gloo backend that is theirs
// only.

#include <utility>

#include "byzccl_torch.hpp"
#include "meeting.hpp"

namespace byzccl::torch {

namespace {

std::shared_ptr<Transport> transport_of(Met met, const Party& party, at::Device device) {
  auto transport = c10d_transport(std::move(met.backend), party.store, met.store_host);
  if (device.is_cpu()) return transport;
  return cuda_transport(std::move(transport), device, party.timeout);
}

}  // namespace

std::shared_ptr<Transport> connect(const Party& party, at::Device device) {
  return transport_of(meet(party), party, device);
}

std::unique_ptr<Communicator> make_communicator(const Party& party, CommunicatorOptions options,
                                                at::Device device) {
  Party of_voters = party;
  of_voters.ranks_per_voter = options.ranks_per_voter;
  Met met = meet(of_voters);
  options.ranks_per_voter = met.ranks_per_voter;
  return std::make_unique<Communicator>(transport_of(std::move(met), party, device),
                                        std::move(options), device);
}

std::unique_ptr<Communicator> make_communicator(const c10::intrusive_ptr<c10d::Store>& store,
                                                int rank, int size, CommunicatorOptions options,
                                                at::Device device) {
  const Party party{store, rank, size, options.timeout, device.is_cpu() ? "cpu" : "cuda", nullptr};
  return make_communicator(party, options, device);
}

std::unique_ptr<Node> make_node(const NodeGroup& group, std::int64_t count, DType dtype,
                                NodeOptions options) {
  Met met = meet({group.store, group.rank, group.size, group.timeout, "cpu", nullptr, "node"});
  auto transport = c10d_transport(std::move(met.backend), group.store, met.store_host);
  return std::make_unique<Node>(std::move(transport), count, dtype, std::move(options));
}

}  // namespace byzccl::torch
