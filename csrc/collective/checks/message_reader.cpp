// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/message_reader.hpp"

namespace byzccl::collective {

using integrity::Digest;
using integrity::Projection;

std::vector<Digest> MessageReader::digests_on_host(std::span<const Message> messages) {
  std::vector<Digest> digests;
  for (const Message& m : messages) digests.push_back(m.digest(m.number, m.data, m.bytes));
  return digests;
}

std::vector<Digest> MessageReader::digests(std::span<const Message> messages) const {
  PendingDigests pending(*this);
  pending.add(messages);
  return pending.read();
}

/// It drains the device first, because that wait has a timeout and the read does not.
std::vector<std::byte> MessageReader::read(const void* data, std::size_t bytes) const {
  drain_();
  std::vector<std::byte> here(bytes);
  if (bytes > 0) device_.read(here.data(), data, bytes);
  return here;
}

Packet MessageReader::read(std::span<const Block> blocks) const {
  if (blocks.size() == 1) return read(blocks.front().memory.get(), blocks.front().bytes);
  std::size_t bytes = 0;
  for (const Block& block : blocks) bytes += block.bytes;
  if (bytes == 0) {
    drain_();  // The peers' timeout starts only once this rank's vectors are ready.
    return {};
  }
  const std::shared_ptr<void> joined = device_.allocate(bytes);
  auto* next = static_cast<std::byte*>(joined.get());
  for (const Block& block : blocks) {
    device_.copy(std::exchange(next, next + block.bytes), block.memory.get(), block.bytes);
  }
  return read(joined.get(), bytes);
}

void MessageReader::write(void* to, std::span<const std::byte> from) const {
  drain_();
  if (!from.empty()) device_.write(to, from.data(), from.size());
}

void PendingDigests::add(std::span<const MessageReader::Message> messages) {
  std::vector<rules::MessageView> views;
  for (const MessageReader::Message& m : messages) {
    if (reader_.device().enqueues()) {
      enqueued_.push_back(m);
      views.push_back({m.data, static_cast<std::int64_t>(m.bytes), m.digest.seed()});
    } else {
      on_host_.push_back(m.digest(m.number, m.data, m.bytes));
    }
  }
  if (views.empty()) return;
  hashes_.push_back(
      {reader_.device().hash_chunks(views), views.size() * sizeof(rules::ChunkHashes)});
}

std::vector<Digest> PendingDigests::read() const {
  const Packet packet = reader_.read(hashes_);
  Unpacker hashes(packet);
  std::vector<Digest> digests = on_host_;
  for (const MessageReader::Message& m : enqueued_) {
    digests.push_back(m.digest(m.number, m.bytes, hashes.next<rules::ChunkHashes>()));
  }
  return digests;
}

void PendingProjections::add(std::span<const Columns> all, DType dtype) {
  std::vector<rules::ProjectedView> views;
  for (const Columns& c : all) {
    if (reader_.device().enqueues()) {
      views.push_back({c.x, c.count, rules::projection_seed(c.project.seed(), c.number)});
    } else {
      on_host_.push_back(c.project(c.number, c.x, c.count, dtype));
    }
  }
  if (views.empty()) return;
  enqueued_.push_back({reader_.device().project(views, dtype), views.size() * sizeof(Projection)});
}

std::vector<Projection> PendingProjections::read() const {
  const Packet packet = reader_.read(enqueued_);
  std::vector<Projection> projections = on_host_;
  Unpacker(packet).append_to(projections, packet.size() / sizeof(Projection));
  return projections;
}

}  // namespace byzccl::collective
