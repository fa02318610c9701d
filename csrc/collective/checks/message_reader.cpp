// SPDX-License-Identifier: MIT
#include "csrc/collective/checks/message_reader.hpp"

namespace byzccl::collective {

using integrity::Digest;
using integrity::Projection;

/// Reads `count` values that the device is about to write. It drains the device first, because that
/// wait has a timeout and the read does not.
template <class T>
std::vector<T> MessageReader::fetch(const std::shared_ptr<void>& values, std::size_t count) const {
  drain_();
  std::vector<T> here(count);
  device_.read(here.data(), values.get(), count * sizeof(T));
  return here;
}

std::vector<Digest> MessageReader::digests_on_host(std::span<const Message> messages) {
  std::vector<Digest> digests;
  for (const Message& m : messages) digests.push_back(m.digest(m.number, m.data, m.bytes));
  return digests;
}

std::vector<Digest> MessageReader::digests(std::span<const Message> messages) const {
  if (!device_.enqueues()) return digests_on_host(messages);
  if (messages.empty()) {
    drain_();  // The peers' timeout starts only once this rank's vectors are ready.
    return {};
  }
  std::vector<rules::MessageView> views;
  for (const Message& m : messages) {
    views.push_back({m.data, static_cast<std::int64_t>(m.bytes), m.digest.seed()});
  }
  const auto chunks = fetch<rules::ChunkHashes>(device_.hash_chunks(views), views.size());
  std::vector<Digest> digests;
  for (std::size_t i = 0; i < messages.size(); ++i) {
    const Message& m = messages[i];
    digests.push_back(m.digest(m.number, m.bytes, chunks[i]));
  }
  return digests;
}

std::vector<Projection> MessageReader::projections(std::span<const Columns> all,
                                                   DType dtype) const {
  std::vector<Projection> projections;
  if (!device_.enqueues() || all.empty()) {
    for (const Columns& c : all) projections.push_back(c.project(c.number, c.x, c.count, dtype));
    return projections;
  }
  std::vector<rules::ProjectedView> views;
  for (const Columns& c : all) {
    views.push_back({c.x, c.count, rules::projection_seed(c.project.seed(), c.number)});
  }
  return fetch<Projection>(device_.project(views, dtype), views.size());
}

std::vector<std::byte> MessageReader::read(const void* data, std::size_t bytes) const {
  drain_();
  std::vector<std::byte> here(bytes);
  device_.read(here.data(), data, bytes);
  return here;
}

}  // namespace byzccl::collective
