// SPDX-License-Identifier: MIT
// The rendezvous (a "meeting" in this code) in which the ranks of a communicator or a node connect.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <functional>
#include <memory>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace c10d {
class ProcessGroup;
}

namespace byzccl::torch {

/// Gets the store in which Gloo would exchange its addresses, and a rank and size for it.
using MockGloo = std::function<void(const c10::intrusive_ptr<c10d::Store>&, int, int)>;

struct MeetingOptions {
  c10::intrusive_ptr<c10d::Store> store;  ///< holds only the keys of these ranks
  int rank;
  int size;
  /// How long one rank may keep the others waiting, first to arrive and then to connect.
  std::chrono::milliseconds timeout;
  std::string device;                 ///< "cpu" or "cuda"; the same on all ranks
  std::function<void()> interrupt;    ///< called often; throw from it to cancel the rendezvous
  std::string what = "communicator";  ///< what is being created, for error messages
  /// The rank that hosts the store, if known in advance. With -1 the ranks learn it from the host
  /// once all have arrived.
  int store_host = -1;
  std::string machine = {};  ///< a readable description of this rank's machine
  /// As in CommunicatorOptions, kRanksOfNode included. Above 1 a rank connects only to the ranks of
  /// its voter and to its counterpart in each other voter.
  int ranks_per_voter = 1;
  int global_rank = -1;  ///< the rank in the whole job, to find its node; -1: `rank`
  int f = 1;             ///< as in MeetingFailure
  /// Without `ranks_per_voter`, the ranks connect in that way in rows of this length, provided that
  /// all give the same. The last row also takes any remainder.
  int row_length = 1;
  /// For benchmarks of more ranks than a machine can connect. The result then has no backend.
  MockGloo mock_gloo = nullptr;
  std::vector<int> job_ranks = {};  ///< as in CommunicatorOptions
};

struct MeetingResult {
  /// A dedicated backend, connected to all ranks that this one exchanges messages with.
  c10::intrusive_ptr<c10d::Backend> backend;
  int store_host;  ///< the rank whose process hosts the store; -1: none or unknown
  std::vector<std::string> machines;  ///< by rank; self-reported and made printable
  int ranks_per_voter = 1;            ///< the actual number, even for kRanksOfNode
  /// It is the same on all ranks, and differs from that of any earlier meeting in the store. A
  /// store can outlive the ranks, as torchrun's does, so all later keys must have this prefix.
  std::string attempt = {};
};

/// Returns `store` under the prefix `attempt`, if that is not empty.
c10::intrusive_ptr<c10d::Store> store_of_attempt(const c10::intrusive_ptr<c10d::Store>& store,
                                                 const std::string& attempt);

/// Runs the rendezvous with the other ranks.
///
/// It ends within the timeout plus the few seconds needed to agree on a failure, whatever the store
/// and the other ranks do. All ranks on which it fails blame the same ranks: those that did not
/// arrive, did not finish, or reported a local error. On success it leaves no keys in the store,
/// or two with more than 16 ranks. If a rank finds keys of an earlier meeting, all move to a new
/// prefix.
///
/// @throws TransportError, MismatchError if the devices or `ranks_per_voter` differ,
///         InvalidArgument if the ranks cannot form such voters
MeetingResult meet(const MeetingOptions& meeting);

/// Takes the place of meet() on a rank that will not come. It waits for no other rank, and their
/// meet() throws a TransportError with `reason`.
void decline_meeting(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size,
                     const std::string& reason);

/// Returns the ranks that have met as a process group, whose store is `store`.
c10::intrusive_ptr<c10d::ProcessGroup> process_group_of(
    const MeetingResult& met, const c10::intrusive_ptr<c10d::Store>& store);

/// Wraps the transport of a communicator, for example to inject faults.
using TransportWrapper = std::function<std::shared_ptr<Transport>(std::shared_ptr<Transport>)>;

/// Returns a transport for tensors on `device`, for the ranks that have met in `store`.
std::shared_ptr<Transport> transport_of(MeetingResult met,
                                        const c10::intrusive_ptr<c10d::Store>& store,
                                        at::Device device, const CommunicatorOptions& options,
                                        const TransportWrapper& wrap = nullptr);

/// Returns a communicator over transport_of(). The rendezvous has decided its `ranks_per_voter`.
std::unique_ptr<Communicator> make_communicator(MeetingResult met,
                                                const c10::intrusive_ptr<c10d::Store>& store,
                                                CommunicatorOptions options, at::Device device,
                                                const TransportWrapper& wrap = nullptr);

}  // namespace byzccl::torch
