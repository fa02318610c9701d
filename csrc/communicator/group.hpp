// SPDX-License-Identifier: MIT
// One rank's view of its communicator: the transport, the device, the path and the subgroups.

#pragma once

#include <byzccl/subgroups.hpp>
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
        everybody(messenger, 0, 1, transport->size()),
        layout{path.voters, path.subgroups},
        column(vectors.subgroup(own_subgroup(), path.subgroups, layout.size_of(own_subgroup()))),
        row(vectors.subgroup(layout.first_in_row(vectors.rank()), 1,
                             layout.row_size(vectors.rank()))) {
    if (path.has_subgroups()) vectors.use_ring(layout.ring_order());
  }
  Group(const Group&) = delete;
  Group& operator=(const Group&) = delete;

  int own_subgroup() const { return layout.subgroup_of(vectors.rank()); }
  /// The ranks among `vectors` whose vectors the rule compares with this rank's.
  collective::Subgroup& compared() { return path.has_subgroups() ? column : vectors; }

  const std::shared_ptr<Transport> transport;
  const std::shared_ptr<Device> device;
  const Path path;
  collective::Traffic traffic;

  // Only the thread that runs the calls uses the members below, except for Messenger::waits(), f()
  // and path().
  collective::Messenger messenger;
  collective::Subgroup vectors;  ///< the ranks that hold the same part of each vector
  collective::Subgroup parts;    ///< the ranks that share this rank's vector or voter
  collective::Subgroup everybody;
  const SubgroupLayout layout;
  // These are the ranks of `vectors` in this rank's column and row of that layout.
  collective::Subgroup column;
  collective::Subgroup row;
};

}  // namespace byzccl
