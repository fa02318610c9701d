// SPDX-License-Identifier: MIT
// Transports for a malicious rank that sends arbitrary payloads with matching checksums.

#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <utility>

#include "support/fitting_digests.hpp"
#include "support/passing_transport.hpp"
#include "support/ranks.hpp"

namespace byzccl::test {

/// Gives each payload message the checksum of the bytes that were actually sent.
class FittingTransport : public PassingTransport {
 public:
  explicit FittingTransport(std::shared_ptr<Transport> inner, int parts = 1)
      : PassingTransport(std::move(inner)), digests_(rank(), size(), 0, parts) {}

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    if (channel == Channel::kHeaders) digests_.take_nonce(nonce_of(data));
    const auto* const begin = static_cast<const std::byte*>(data);
    Bytes message(begin, begin + bytes);
    if (channel == Channel::kDigests) digests_.fit(peer, message);
    return PassingTransport::send(peer, message.data(), bytes, channel);
  }

 protected:
  /// Sends `sent` while the rank believes that it sends `believed`.
  std::unique_ptr<Work> send_for(int peer, Content content, const Bytes& believed,
                                 const Bytes& sent) {
    digests_.add(peer, content, believed, sent);
    return PassingTransport::send(peer, sent.data(), sent.size(), Channel::kPayload);
  }

 private:
  FittingDigests digests_;
};

class FittingLies final : public FittingTransport {
 public:
  /// May change a payload message to `peer`.
  using Change = std::function<void(int peer, Content content, Bytes& message)>;

  FittingLies(std::shared_ptr<Transport> inner, Bytes&, Change change, int parts = 1)
      : FittingTransport(std::move(inner), parts), change_(std::move(change)) {}

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    const auto* const begin = static_cast<const std::byte*>(data);
    const Bytes truth(begin, begin + bytes);
    Bytes lie = truth;
    change_(peer, tag.content, lie);
    return send_for(peer, tag.content, truth, lie);
  }

 private:
  const Change change_;
};

}  // namespace byzccl::test
