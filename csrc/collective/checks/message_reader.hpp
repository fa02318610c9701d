// SPDX-License-Identifier: MIT
// Digests, projections and host copies of vectors in host or device memory, for integrity checks.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "csrc/device/device.hpp"
#include "csrc/integrity/digest.hpp"
#include "csrc/integrity/projector.hpp"

namespace byzccl::collective {

/// If the vectors are on a device, each call waits until the device has finished all its work.
class MessageReader {
 public:
  /// @param drain  as Tools::drain
  MessageReader(Device& device, std::function<void()> drain)
      : device_(device), drain_(std::move(drain)) {}

  struct Message {
    const integrity::Digester& digest;
    std::uint64_t number;  ///< the message number, which enters the digest
    const void* data;
    std::size_t bytes;
  };
  /// @throws PeerError  if the device waits for another rank that does not respond
  std::vector<integrity::Digest> digests(std::span<const Message> messages) const;
  /// Like digests(), for messages that are in host memory regardless of the device.
  static std::vector<integrity::Digest> digests_on_host(std::span<const Message> messages);

  struct Columns {
    integrity::Projector project;
    std::uint64_t number;  ///< selects the random vector to project on
    const void* x;
    std::int64_t count;
  };
  /// @throws as digests()
  std::vector<integrity::Projection> projections(std::span<const Columns> all, DType dtype) const;

  /// Blocks until the data of all messages that this rank has waited for is in memory.
  /// @throws as digests()
  void await_vectors() const { drain_(); }
  /// Returns a copy in host memory. @throws as digests()
  std::vector<std::byte> read(const void* data, std::size_t bytes) const;

 private:
  template <class T>
  std::vector<T> fetch(const std::shared_ptr<void>& values, std::size_t count) const;

  Device& device_;
  const std::function<void()> drain_;
};

}  // namespace byzccl::collective
