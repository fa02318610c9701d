// SPDX-License-Identifier: MIT
// The header exchange: before any payload is sent, every rank learns what the others are about to
// do.

#pragma once

#include <cstdint>
#include <exception>
#include <vector>

#include "csrc/collective/echoes.hpp"
#include "csrc/collective/header.hpp"
#include "csrc/collective/subgroup.hpp"

namespace byzccl::collective {

struct Agreement {
  std::int64_t next_step = 0;  ///< step of the next exchange, the same on every rank
  std::exception_ptr error;    ///< null if all ranks are about to make the same call
  bool last = false;           ///< every rank finishes immediately after this bucket
};

/// Sends `headers[rank]` to every peer, receives the peers' headers into the other entries, and
/// echoes them. Ranks that agree on an unchecked `sketched` call send no echoes.
///
/// If the headers differ, `error` is a MismatchError, identical on every rank, that lists who sent
/// what. If they are equal and all ranks refuse, `error` is the caller's own `refusal`. In both
/// cases no payload may follow. Otherwise payload may be posted, but echoes.settle() must be called
/// before any of it is used.
///
/// @param headers  [n]; must outlive the messages if this throws, and stay unchanged until settle()
/// @throws PeerError  if a peer timed out, disconnected or sent an invalid header; when there is an
///     `error`, also what settle() throws
Agreement agree(Subgroup& among, Echoes& echoes, std::vector<Header>& headers,
                std::exception_ptr refusal);

}  // namespace byzccl::collective
