// SPDX-License-Identifier: MIT
// One rank's view of its communicator: the transport, the device, the path and the subgroups.

#pragma once

#include <memory>
#include <utility>

#include "csrc/collective/messenger.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/device/device.hpp"
#include "csrc/path/path.hpp"

namespace byzccl {

struct Group {
  Group(std::shared_ptr<Transport> over, std::shared_ptr<Device> on, Path resolved)
      : transport(std::move(over)),
        device(std::move(on)),
        path(std::move(resolved)),
        messenger(*transport, path, traffic),
        vectors(messenger, transport->rank() % path.ranks_per_vector(), path.ranks_per_vector(),
                path.voters),
        parts(messenger, transport->rank() - vectors.rank_of(0), 1, path.ranks_per_vector()),
        everybody(messenger, 0, 1, transport->size()) {}
  Group(const Group&) = delete;
  Group& operator=(const Group&) = delete;

  const std::shared_ptr<Transport> transport;
  const std::shared_ptr<Device> device;
  const Path path;
  collective::Traffic traffic;

  // Only the thread that runs the calls uses the members below, except for Messenger::waits().
  collective::Messenger messenger;
  collective::Subgroup vectors;  ///< the ranks that hold the same part of each vector
  collective::Subgroup parts;    ///< the ranks that share this rank's vector or voter
  collective::Subgroup everybody;
};

}  // namespace byzccl
