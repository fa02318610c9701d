// SPDX-License-Identifier: MIT
#include <byzccl/attack_transport.hpp>
#include <byzccl/error.hpp>
#include <utility>
#include <vector>

#include "csrc/attack/columns.hpp"
#include "csrc/attack/table.hpp"
#include "csrc/communicator/device_of.hpp"
#include "csrc/device/cpu/float_mode.hpp"
#include "csrc/device/device.hpp"

namespace byzccl {
namespace {

using Bytes = std::vector<std::byte>;

// Owns the altered copy of a message for as long as the send may read it.
class AlteredWork final : public Work {
 public:
  AlteredWork(Bytes message, Transport& transport, int peer, const ContentTag& tag)
      : message_(std::move(message)),
        inner_(transport.send_tagged(peer, message_.data(), message_.size(), tag)) {}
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
    return std::make_unique<AlteredWork>(std::move(message), *inner_, peer, tag);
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

class DefectiveLink final : public Transport {
 public:
  DefectiveLink(std::shared_ptr<Transport> inner, LinkDefect defect)
      : inner_(std::move(inner)), defect_(std::move(defect)) {}

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    const bool is_forwarded = tag.content == Content::kCombined || tag.content == Content::kRelayed;
    const bool applies = tag.content == Content::kOwn || (is_forwarded && defect_.alters_results);
    const std::size_t element = size_of(tag.dtype);
    if (!applies || device_->enqueues() || bytes % element != 0 ||
        !defect_.strikes(static_cast<std::int64_t>(bytes / element))) {
      return inner_->send_tagged(peer, data, bytes, tag);
    }
    return std::make_unique<AlteredWork>(altered(data, bytes, tag.dtype), *inner_, peer, tag);
  }
  void sum(const PlainSum& sum) override { sum_among(*inner_, size(), sum); }
  std::shared_ptr<Collectives> split(int first, int stride, int size) override {
    auto group = inner_->split(first, stride, size);
    return group ? std::make_shared<Split>(*this, std::move(group), size) : nullptr;
  }

  int rank() const override { return inner_->rank(); }
  int size() const override { return inner_->size(); }
  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    return inner_->send(peer, data, bytes, channel);
  }
  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    return inner_->recv(peer, data, bytes, channel);
  }
  void all_gather(void* table, std::size_t bytes) override { inner_->all_gather(table, bytes); }
  bool reaches(int peer) const override { return inner_->reaches(peer); }
  Store& store() override { return inner_->store(); }
  void abort() noexcept override { inner_->abort(); }
  void stay_for_others(const std::vector<int>& suspects) noexcept override {
    inner_->stay_for_others(suspects);
  }
  void start_batch() override { inner_->start_batch(); }
  void end_batch() override { inner_->end_batch(); }
  void await_device() override { inner_->await_device(); }
  bool has_sum() const override { return inner_->has_sum(); }
  Transport& control() override {
    return &inner_->control() == inner_.get() ? *this : inner_->control();
  }
  void poll() override { inner_->poll(); }
  bool let_go() const noexcept override { return inner_->let_go(); }
  void interrupt_by(std::function<void()> check) override {
    inner_->interrupt_by(std::move(check));
  }

 private:
  /// The protocol's own sums say so, overtake the others, or have at most so many bytes for each
  /// rank.
  static constexpr std::size_t kProtocolBytes = 64;

  struct Split final : Collectives {
    Split(DefectiveLink& whole, std::shared_ptr<Collectives> inner, int size)
        : link(whole), group(std::move(inner)), ranks(size) {}
    void sum(const PlainSum& sum) override { link.sum_among(*group, ranks, sum); }
    void all_gather(void* table, std::size_t bytes) override { group->all_gather(table, bytes); }

    DefectiveLink& link;
    const std::shared_ptr<Collectives> group;
    const int ranks;
  };

  std::shared_ptr<Device> make_device() override { return device_ = device_of(*inner_); }

  Bytes altered(const void* data, std::size_t bytes, DType dtype) {
    Bytes copy(bytes);
    device_->read(copy.data(), data, bytes);
    defect_.alter(copy, dtype);
    return copy;
  }

  void write_altered(void* to, const void* from, std::size_t bytes, DType dtype) {
    if (device_->capture() == 0)
      return device_->write(to, altered(from, bytes, dtype).data(), bytes);
    const std::size_t element = size_of(dtype);
    if (to != from) device_->copy(to, from, bytes);
    device_->fill(static_cast<std::byte*>(to) + bytes / element / 2 * element,
                  *defect_.captured_byte, element);
  }

  void sum_among(Collectives& group, int ranks, PlainSum sum) {
    const std::int64_t elements = sum.scatters ? sum.count * ranks : sum.count;
    const std::size_t in_bytes = static_cast<std::size_t>(elements) * size_of(sum.dtype);
    const std::size_t out_bytes = static_cast<std::size_t>(sum.count) * size_of(sum.dtype);
    if (sum.content != Content::kOwn || sum.overlap == PlainSum::Overlap::kEarlierSums ||
        in_bytes <= kProtocolBytes * static_cast<std::size_t>(size()) ||
        (device_->capture() != 0 && !defect_.captured_byte) || !defect_.strikes(elements)) {
      return group.sum(sum);
    }
    sum.overlap = PlainSum::Overlap::kNothing;  // The device's next work needs the sum's end.
    if (defect_.alters_results) {
      group.sum(sum);
      return write_altered(sum.out, sum.out, out_bytes, sum.dtype);
    }
    const std::shared_ptr<void> sent = device_->allocate(in_bytes);
    write_altered(sent.get(), sum.x, in_bytes, sum.dtype);
    inner_->await_device();
    sum.x = sent.get();
    group.sum(sum);
  }

  const std::shared_ptr<Transport> inner_;
  std::shared_ptr<Device> device_;  // The communicator creates it before the first message.
  const LinkDefect defect_;
};

}  // namespace

std::shared_ptr<Transport> defective_transport(std::shared_ptr<Transport> inner,
                                               LinkDefect defect) {
  BYZCCL_CHECK(inner && defect.strikes && defect.alter,
               "a defective transport needs a transport and both functions");
  return std::make_shared<DefectiveLink>(std::move(inner), std::move(defect));
}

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
