// SPDX-License-Identifier: MIT
// Selects the device on which a communicator computes.

#pragma once

#include <byzccl/transport.hpp>
#include <memory>

#include "csrc/device/device.hpp"

namespace byzccl {

/// Creates the device that holds the transport's messages: the CPU, unless the transport provides
/// one.
inline std::shared_ptr<Device> device_of(Transport& transport) {
  std::shared_ptr<Device> device = transport.make_device();
  return device ? device : make_cpu_device();
}

}  // namespace byzccl
