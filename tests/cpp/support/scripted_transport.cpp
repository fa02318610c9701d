// SPDX-License-Identifier: MIT
#include "support/scripted_transport.hpp"

#include <utility>

#include "csrc/communicator/device_of.hpp"

namespace byzccl::test {

class ScriptedTransport::ScriptedStore final : public Store {
 public:
  ScriptedStore(Transport& transport, const Script& script)
      : transport_(transport), script_(script) {}

  void put(const std::string& key, const std::string& value) override {
    if (script_.before_store_write) script_.before_store_write();
    inner().put(key, value);
  }
  std::optional<std::string> get(const std::string& key) override {
    return script_.store_get ? script_.store_get(inner(), key) : inner().get(key);
  }
  std::string put_first(const std::string& key, const std::string& value) override {
    if (script_.before_store_write) script_.before_store_write();
    return inner().put_first(key, value);
  }
  int host() const override { return inner().host(); }

 private:
  Store& inner() const { return script_.store ? *script_.store : transport_.store(); }

  Transport& transport_;
  const Script& script_;
};

ScriptedTransport::ScriptedTransport(std::shared_ptr<Transport> inner, Script script)
    : inner_(std::move(inner)),
      script_(std::move(script)),
      scripted_store_(std::make_unique<ScriptedStore>(*inner_, script_)) {}

ScriptedTransport::~ScriptedTransport() = default;

std::unique_ptr<Work> ScriptedTransport::send(int peer, const void* data, std::size_t bytes,
                                              Channel channel) {
  return pass(peer, data, bytes, channel, {});
}

std::unique_ptr<Work> ScriptedTransport::send_tagged(int peer, const void* data, std::size_t bytes,
                                                     const ContentTag& tag) {
  return pass(peer, data, bytes, Channel::kPayload, tag);
}

std::unique_ptr<Work> ScriptedTransport::pass(int peer, const void* data, std::size_t bytes,
                                              Channel channel, const ContentTag& tag) {
  auto* const source = static_cast<std::byte*>(const_cast<void*>(data));
  Message message{rank(), size(), peer, channel, tag, {source, bytes}};
  if (script_.before_send) script_.before_send(message);
  const std::span<std::byte> sent = message.sent();
  return channel == Channel::kPayload ? inner_->send_tagged(peer, sent.data(), sent.size(), tag)
                                      : inner_->send(peer, sent.data(), sent.size(), channel);
}

std::unique_ptr<Work> ScriptedTransport::recv(int peer, void* data, std::size_t bytes,
                                              Channel channel) {
  if (script_.before_recv) script_.before_recv(peer, data, channel);
  return inner_->recv(peer, data, bytes, channel);
}

bool ScriptedTransport::reaches(int peer) const {
  return script_.reaches ? script_.reaches(peer) : inner_->reaches(peer);
}

void ScriptedTransport::sum(const PlainSum& sum) {
  if (script_.before_sum) script_.before_sum(sum);
  inner_->sum(sum);
}

std::shared_ptr<Collectives> ScriptedTransport::split(int first, int stride, int size) {
  return inner_->split(first, stride, size);
}

void ScriptedTransport::all_gather(void* table, std::size_t row_bytes) {
  if (script_.before_batch) script_.before_batch();
  inner_->all_gather(table, row_bytes);
  if (script_.after_all_gather) script_.after_all_gather(table, row_bytes);
}

Store& ScriptedTransport::store() { return *scripted_store_; }

void ScriptedTransport::abort() noexcept {
  inner_->abort();
  if (script_.after_abort) script_.after_abort();
}

void ScriptedTransport::stay_for_others(const std::vector<int>& suspects) noexcept {
  inner_->stay_for_others(suspects);
  if (script_.after_stay_for_others) script_.after_stay_for_others();
}

void ScriptedTransport::start_batch() {
  if (script_.before_batch) script_.before_batch();
  inner_->start_batch();
}

void ScriptedTransport::end_batch() {
  inner_->end_batch();
  if (script_.after_batch) script_.after_batch();
}

Transport& ScriptedTransport::control() {
  Transport& control = script_.control ? *script_.control : inner_->control();
  return &control == inner_.get() ? *this : control;
}

void ScriptedTransport::poll() { script_.poll ? script_.poll(*inner_) : inner_->poll(); }

bool ScriptedTransport::let_go() const noexcept {
  return script_.let_go ? script_.let_go() : inner_->let_go();
}

void ScriptedTransport::interrupt_by(std::function<void()> check) {
  inner_->interrupt_by(std::move(check));
}

std::shared_ptr<Device> ScriptedTransport::make_device() {
  return script_.make_device ? script_.make_device() : device_of(*inner_);
}

std::shared_ptr<Transport> scripted(std::shared_ptr<Transport> inner, Script script) {
  return std::make_shared<ScriptedTransport>(std::move(inner), std::move(script));
}

Transports scripted_group(int n, const std::function<Script(int rank)>& script_of) {
  Transports ends = local_transports(n);
  for (std::shared_ptr<Transport>& end : ends) end = scripted(end, script_of(end->rank()));
  return ends;
}

}  // namespace byzccl::test
