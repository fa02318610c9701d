// SPDX-License-Identifier: MIT
// How the ranks of a communicator or a node find each other.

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

namespace byzccl::torch {

struct MeetingOptions {
  c10::intrusive_ptr<c10d::Store> store;  ///< empty but for these ranks' keys
  int rank;
  int size;
  /// How long one rank may keep the others waiting: to come, and then to connect.
  std::chrono::milliseconds timeout;
  std::string device;                 ///< "cpu" or "cuda": alike on all ranks
  std::function<void()> interrupt;    ///< called often; what it throws ends the meeting
  std::string what = "communicator";  ///< what they meet for, in errors
  /// The rank that hosts the store, if that is known beforehand. -1: when all have come, they know
  /// it from the host itself.
  int store_host = -1;
  std::string machine = "";  ///< where this rank runs, for people
  /// As in CommunicatorOptions, kRanksOfNode included. Above 1 a rank connects only to the ranks of
  /// its voter and to its counterpart in each other voter.
  int ranks_per_voter = 1;
  int global_rank = -1;  ///< in the whole job, to find its node; -1: `rank`
};

struct MeetingResult {
  /// Connected to all ranks that this one talks to; it serves what they met for alone.
  c10::intrusive_ptr<c10d::Backend> backend;
  int store_host;  ///< the rank with whose process the store ends; -1: none that is known
  std::vector<std::string> machines;  ///< by rank, as each has said; printable
  int ranks_per_voter = 1;            ///< a number, also for kRanksOfNode
};

/// Meets the others.
///
/// It ends within the timeout and the few seconds of a verdict, whatever the store and the other
/// ranks do, and all ranks that it fails on name the same ones: those that did not come, did not
/// complete, or said what keeps them from it. When all have met, no key of theirs is left.
///
/// @throws TransportError, MismatchError if the devices or `ranks_per_voter` differ,
///         InvalidArgument if the ranks cannot form such voters
MeetingResult meet(const MeetingOptions& meeting);

/// The messages of the ranks that meet, for tensors on `device`. @throws as meet()
std::shared_ptr<Transport> connect(const MeetingOptions& meeting, at::Device device);

/// The communicator of the ranks that meet, for tensors on `device`. @throws as meet()
std::unique_ptr<Communicator> make_communicator(const MeetingOptions& meeting,
                                                CommunicatorOptions options, at::Device device);

}  // namespace byzccl::torch
