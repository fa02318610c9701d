// SPDX-License-Identifier: MIT
#include <byzccl/attack_transport.hpp>
#include <byzccl/error.hpp>
#include <utility>
#include <vector>

#include "csrc/attack/columns.hpp"
#include "csrc/attack/table.hpp"
#include "csrc/device/cpu/float_mode.hpp"

namespace byzccl {
namespace {

using Bytes = std::vector<std::byte>;

// Owns the altered copy of a message for as long as the send may read it.
class AlteredWork final : public Work {
 public:
  AlteredWork(Bytes message, Transport& transport, int peer)
      : message_(std::move(message)),
        inner_(transport.send(peer, message_.data(), message_.size())) {}
  void wait(Deadline deadline) override { inner_->wait(deadline); }
  bool is_lost() override { return inner_->is_lost(); }
  bool is_done() override { return inner_->is_done(); }

 private:
  Bytes message_;
  std::unique_ptr<Work> inner_;
};

void multiply(double factor, DType dtype, Bytes& message) {
  if (message.size() % size_of(dtype) != 0) {
    throw Error(concat("an adversary cannot alter ", message.size(), " bytes of ", to_text(dtype),
                       ": chunk_bytes must be a multiple of the element's size"));
  }
  const cpu::FloatMode mode;
  const auto d = static_cast<std::int64_t>(message.size() / size_of(dtype));
  for (const attacks::Block& block : attacks::blocks_of(d, dtype)) {
    block.store(factor * block.load(message.data()), message.data());
  }
}

class DeceivingTransport final : public Transport {
 public:
  DeceivingTransport(std::shared_ptr<Transport> inner, const Attack& attack,
                     std::function<bool()> is_active)
      : inner_(std::move(inner)),
        kind_(attack.kind),
        factor_(-*attack.scale),
        is_active_(std::move(is_active)) {}

  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  Store& store() override { return inner_->store(); }
  void abort() noexcept override { inner_->abort(); }
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    return inner_->recv(peer, data, bytes, channel);
  }

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    if (channel == Channel::kPayload) {
      throw Error(concat("an adversary met a message of ", bytes, " bytes without a tag"));
    }
    return inner_->send(peer, data, bytes, channel);
  }

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    if (!alters(tag.content, peer) || (is_active_ && !is_active_())) {
      return inner_->send(peer, data, bytes);
    }
    const auto* const begin = static_cast<const std::byte*>(data);
    Bytes message(begin, begin + bytes);
    multiply(factor_, tag.dtype, message);
    return std::make_unique<AlteredWork>(std::move(message), *inner_, peer);
  }

 private:
  bool alters(Content content, int peer) const {
    if (kind_ == AttackKind::kTamper) {
      return content == Content::kRelayed || content == Content::kCombined;
    }
    const int offset = (peer - rank() + size()) % size();
    return content == Content::kOwn && offset % 2 == 1;
  }

  const std::shared_ptr<Transport> inner_;
  const AttackKind kind_;
  const double factor_;
  const std::function<bool()> is_active_;
};

}  // namespace

std::shared_ptr<Transport> deceiving_transport(std::shared_ptr<Transport> inner,
                                               const Attack& attack) {
  return deceiving_transport(std::move(inner), attack, nullptr);
}

std::shared_ptr<Transport> deceiving_transport(std::shared_ptr<Transport> inner,
                                               const Attack& attack,
                                               std::function<bool()> is_active) {
  BYZCCL_CHECK(inner != nullptr, "a deceiving transport needs a transport");
  BYZCCL_CHECK(&inner->control() == inner.get(),
               "a deceiving transport alters messages in host memory, not on a device");
  const attacks::Row& row = attacks::row_of(attack.kind);
  BYZCCL_CHECK(row.on_messages, row.name,
               " does not act on messages: it is a function of the honest vectors");
  return std::make_shared<DeceivingTransport>(std::move(inner), attacks::complete(attack),
                                              std::move(is_active));
}

}  // namespace byzccl
