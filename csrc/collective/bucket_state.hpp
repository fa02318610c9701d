// SPDX-License-Identifier: MIT
// One bucket, and the columns of every rank's vector that this rank holds for it.

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "csrc/collective/call.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/device/device.hpp"

namespace byzccl::collective {

/// Where the held columns of this rank's own vector are stored.
enum class OwnColumns : std::uint8_t {
  kStay,  ///< in the caller's vector
  kHeld,  ///< in a row next to the other ranks', which the caller of hold() fills
};

struct BucketState {
  BucketState(int adds_before, const Bucket& added, int ranks)
      : index(adds_before), bucket(added), grid(rules::grid(added.d, ranks)) {}

  const int index;
  const Bucket bucket;
  const rules::Grid grid;
  Range held;                      ///< the columns of every vector that this rank holds
  std::vector<const void*> rows;   ///< as Rows::x, at column `held.begin`
  std::shared_ptr<void> received;  ///< the memory of the other ranks' rows

  std::size_t bytes(std::int64_t columns) const {
    return static_cast<std::size_t>(columns) * size_of(bucket.dtype);
  }
  std::size_t result_bytes(std::int64_t columns) const {
    return static_cast<std::size_t>(columns) * size_of(bucket.result_dtype());
  }
  /// The columns of the caller's vector from `column` on.
  const std::byte* own(std::int64_t column) const {
    return static_cast<const std::byte*>(bucket.x) + bytes(column);
  }
  /// Sets up a row for `columns` of every vector. The rows of other ranks are in a receive buffer.
  void hold(Range columns, const Subgroup& group, Device& device,
            OwnColumns own_columns = OwnColumns::kStay);
  /// Like hold(), but `received` is the table of an all-gather, into which the device copies this
  /// rank's row. Returns the bytes of a row of the table.
  std::size_t hold_as_table(Range columns, const Subgroup& group, Device& device);
  /// The address at which column `column` of another rank's vector is received.
  std::byte* place(int rank, std::int64_t column) const;
  /// Returns `columns`, a subrange of `held`, of all vectors. The result points into `x`.
  Rows part(Range columns, std::vector<const void*>& x) const;
  /// Releases the rows and the receive buffer.
  void release() {
    rows.clear();
    received.reset();
  }

 private:
  void hold_previous();
};

}  // namespace byzccl::collective
