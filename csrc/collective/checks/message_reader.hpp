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

#include "csrc/collective/checks/packing.hpp"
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

  Device& device() const { return device_; }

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

  /// Blocks until the data of all messages that this rank has waited for is in memory.
  /// @throws as digests()
  void await_vectors() const { drain_(); }
  /// Returns a copy in host memory. @throws as digests()
  std::vector<std::byte> read(const void* data, std::size_t bytes) const;
  struct Block {
    std::shared_ptr<void> memory;
    std::size_t bytes;
  };
  /// Like read(), for the concatenation of `blocks`. It waits once for all of them.
  Packet read(std::span<const Block> blocks) const;
  /// Copies from host memory. @throws as digests()
  void write(void* to, std::span<const std::byte> from) const;

 private:
  Device& device_;
  const std::function<void()> drain_;
};

/// Digests that stay on the device until they are needed, so that add() waits for nothing.
class PendingDigests {
 public:
  explicit PendingDigests(const MessageReader& reader) : reader_(reader) {}

  /// The messages' Digesters must live until read(), but their bytes may change.
  void add(std::span<const MessageReader::Message> messages);
  /// Returns all digests in the order of add(). @throws as MessageReader::digests()
  std::vector<integrity::Digest> read() const;

 private:
  const MessageReader& reader_;
  std::vector<integrity::Digest> on_host_;
  std::vector<MessageReader::Message> enqueued_;
  std::vector<MessageReader::Block> hashes_;
};

/// The same for projections.
class PendingProjections {
 public:
  explicit PendingProjections(const MessageReader& reader) : reader_(reader) {}

  struct Columns {
    integrity::Projector project;
    std::uint64_t number;  ///< selects the random vector to project on
    const void* x;
    std::int64_t count;
  };
  void add(std::span<const Columns> all, DType dtype);
  std::vector<integrity::Projection> read() const;

 private:
  const MessageReader& reader_;
  std::vector<integrity::Projection> on_host_;
  std::vector<MessageReader::Block> enqueued_;
};

}  // namespace byzccl::collective
