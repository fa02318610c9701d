// SPDX-License-Identifier: MIT
// The same plan and vectors on the host and on a device.

#pragma once

#include <byzccl/rules/grid.hpp>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "tests/cuda/support/device_rows.hpp"

namespace byzccl::test {

struct Case {
  Plan plan;
  std::vector<Row> rows;  ///< as Rows::x
  std::int64_t d;
  DType dtype;
};

/// A device, the vectors where it reads them, and a decision that it fills.
struct Side {
  std::unique_ptr<Device> device;
  Rows rows;
  std::shared_ptr<void> memory;
  rules::Decision decision;

  Side(std::unique_ptr<Device> given, const Plan& plan, const Rows& where)
      : device(std::move(given)), rows(where) {
    memory = device->allocate(rules::decision_bytes(plan));
    device->clear(memory.get(), rules::decision_bytes(plan));
    decision = rules::decision_at(plan, memory.get());
  }
  /// Returns the decision, after waiting for all earlier work.
  std::vector<std::byte> decided(const Plan& plan) {
    std::vector<std::byte> bytes(rules::decision_bytes(plan));
    device->read(bytes.data(), memory.get(), bytes.size());
    return bytes;
  }
};

struct HostSide {
  explicit HostSide(const Case& c)
      : x(pointers(c.rows)), side(make_cpu_device(), c.plan, {x, c.d, c.dtype}) {}

  const std::vector<const void*> x;
  Side side;
};

struct DeviceSide {
  explicit DeviceSide(const Case& c)
      : rows(c.rows, stream.get()),
        side(cuda::make_device(stream.get()), c.plan, {rows.x(), c.d, c.dtype}) {}

  /// Combines on the device, with the same misalignment as `out`, and copies the result to `out`.
  void combine(const Plan& plan, Row& out) {
    const DeviceRow on_device(out, stream.get());
    side.device->combine(plan, side.decision, side.rows, on_device.data());
    on_device.download(out);
  }

  /// Decides from a D in host memory.
  void select(const Plan& plan, const std::vector<double>& D) {
    const auto memory = upload(D, stream.get());
    side.device->select(plan, {static_cast<const double*>(memory.get()), side.rows.dtype},
                        side.decision);
  }

  const cuda::Stream stream;
  const DeviceRows rows;
  Side side;
};

/// Computes D on a side's device, with norms and scales if the plan needs them. Returns a host
/// copy.
/// @param tile  0: that of the grid for one rank per vector
inline std::vector<double> distances(Side& side, const Plan& plan, std::int64_t tile = 0) {
  Device& device = *side.device;
  if (tile == 0) tile = rules::grid(side.rows.columns, plan.ranks).tile;
  const std::size_t n = static_cast<std::size_t>(plan.n);
  const auto norms = device.allocate(2 * n * sizeof(double));
  double* const sums = static_cast<double*>(norms.get());
  if (plan.needs_norms) {
    device.clear(sums + n, n * sizeof(double));
    device.norms(plan, side.rows, tile, sums);
    device.add_shards(sums, 1, n, sums + n);
    device.scale(plan, sums + n, side.decision);
  }
  if (!plan.needs_distances) return {};
  const std::size_t pairs = static_cast<std::size_t>(rules::pair_count(plan.lines));
  const auto pair_memory = device.allocate((pairs + 1) * sizeof(double));
  const std::size_t entries = static_cast<std::size_t>(plan.lines) * n;
  const auto D = device.allocate(entries * sizeof(double));
  device.pairwise_distances(plan, side.decision, side.rows, tile,
                            static_cast<double*>(pair_memory.get()));
  device.assemble(static_cast<const double*>(pair_memory.get()), 1, plan.lines, plan.n,
                  static_cast<double*>(D.get()));
  std::vector<double> host(entries);
  device.read(host.data(), D.get(), entries * sizeof(double));
  return host;
}

}  // namespace byzccl::test
