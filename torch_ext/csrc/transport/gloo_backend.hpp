// SPDX-License-Identifier: MIT
// Creates and inspects Gloo backends that connect eagerly.

#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/Store.hpp>
#include <vector>

namespace byzccl::torch {

/// The network interfaces in GLOO_SOCKET_IFNAME. If there are none, eager_gloo() chooses one.
std::vector<std::string> gloo_interfaces();

/// Connects to all other ranks before it returns, even under TORCH_GLOO_LAZY_INIT, because a lazy
/// connection does not detect the death of a rank that has not sent anything yet. It uses the
/// interfaces in GLOO_SOCKET_IFNAME, else control_address(), and else the
/// address of the host name, as torch's own Gloo groups do.
///
/// From then on the process ignores SIGPIPE, unless it has a handler for it.
///
/// @param on_devices  called once the devices exist, before the first message; any exception before
///                    that is a local problem of this rank
/// @param beside_nccl  as in control_address()
c10::intrusive_ptr<c10d::Backend> eager_gloo(const c10::intrusive_ptr<c10d::Store>& store, int rank,
                                             int size, std::chrono::milliseconds timeout,
                                             const std::function<void()>& on_devices,
                                             bool beside_nccl = false);

/// Returns a backend that supports only send and recv, built from two smaller ones: one among the
/// ranks of this rank's voter, and one among its counterparts in all voters. The `size` ranks form
/// rows of `row_length` ranks, one for each voter. The last row also takes any remainder.
c10::intrusive_ptr<c10d::Backend> join_for_voters(c10::intrusive_ptr<c10d::Backend> members,
                                                  c10::intrusive_ptr<c10d::Backend> counterparts,
                                                  int row_length, int size);

/// Whether `backend` is Gloo's own, or comes from join_for_voters().
bool is_gloo(const c10d::Backend& backend);

/// Returns the tag by which Gloo will match the next collective, or nullopt for another backend.
/// Its sequence number would not do, because that also counts this rank's sends and receives.
std::optional<std::uint32_t> next_gloo_tag(const c10d::Backend& backend);

/// Returns the backend that TORCH_DISTRIBUTED_DEBUG=DETAIL has wrapped, or else `backend` itself.
c10::intrusive_ptr<c10d::Backend> without_debug_wrapper(c10::intrusive_ptr<c10d::Backend> backend);

/// Whether `backend` has a connection to `peer`. Only join_for_voters() leaves some out.
bool reaches(const c10d::Backend& backend, int peer);

/// Returns the number of connection sets. Gloo has one per interface, and picks a message's set by
/// its tag modulo that number. Any other backend has 1.
std::size_t connection_sets(c10d::Backend& backend);

/// A copy of the options of `backend`. Before torch 2.14 only Gloo's can be copied; for other
/// backends this returns the options themselves.
c10::intrusive_ptr<c10d::Backend::Options> copy_options(c10d::Backend& backend);

}  // namespace byzccl::torch
