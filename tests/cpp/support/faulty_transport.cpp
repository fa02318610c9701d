// SPDX-License-Identifier: MIT
#include "support/faulty_transport.hpp"

#include <algorithm>
#include <array>
#include <deque>
#include <string>
#include <utility>

namespace byzccl::test {
namespace {

class BrokenStore final : public Store {
 public:
  explicit BrokenStore(int host) : host_(host) {}
  void put(const std::string&, const std::string&) override { fail(); }
  std::optional<std::string> get(const std::string&) override { fail(); }
  std::string put_first(const std::string&, const std::string&) override { fail(); }
  int host() const override { return host_; }

 private:
  [[noreturn]] static void fail() { throw Error("the store is out of reach"); }
  const int host_;
};

class SlowWork final : public Work {
 public:
  SlowWork(std::unique_ptr<Work> inner, std::chrono::milliseconds delay)
      : inner_(std::move(inner)), delay_(delay) {}
  void wait(Deadline deadline) override {
    pause_for(delay_);
    inner_->wait(deadline);
  }
  bool is_lost() override { return inner_->is_lost(); }
  bool is_done() override { return inner_->is_done(); }

 private:
  std::unique_ptr<Work> inner_;
  std::chrono::milliseconds delay_;
};

}  // namespace

std::string_view name(Part part) {
  constexpr std::string_view kNames[kParts] = {"header",        "echo",  "account",  "own vector",
                                               "relayed",       "sums",  "combined", "count",
                                               "what it holds", "digest"};
  return kNames[static_cast<std::size_t>(part)];
}

Part Letter::part() const {
  constexpr std::array kOfChannel = {Part::kOwn, Part::kHeader, Part::kEcho, Part::kAccount,
                                     Part::kDigest};
  constexpr std::array kOfContent = {Part::kOwn,   Part::kRelayed, Part::kSums, Part::kCombined,
                                     Part::kCount, Part::kHeld,    Part::kSums};
  if (channel == Channel::kPayload) return kOfContent.at(static_cast<std::size_t>(tag.content));
  return kOfChannel.at(static_cast<std::size_t>(channel));
}

/// The messages that are sent in place of one message. Keeps their bytes alive while they are in
/// flight.
class FaultyTransport::Posted final : public Work {
 public:
  void add(Letter letter, FaultyTransport& by) {
    const Letter& kept = letters_.emplace_back(std::move(letter));
    works_.push_back(
        by.pass(kept.peer, kept.bytes.data(), kept.bytes.size(), kept.channel, kept.tag));
  }
  void wait(Deadline deadline) override {
    for (const auto& work : works_) work->wait(deadline);
  }
  bool is_lost() override {
    return std::any_of(works_.begin(), works_.end(), [](auto& work) { return work->is_lost(); });
  }
  bool is_done() override {
    return std::all_of(works_.begin(), works_.end(), [](auto& work) { return work->is_done(); });
  }

 private:
  std::deque<Letter> letters_;
  std::vector<std::unique_ptr<Work>> works_;
};

FaultyTransport::FaultyTransport(std::shared_ptr<Transport> inner, FaultPlan plan)
    : ScriptedTransport(std::move(inner), plan.script),
      plan_(std::move(plan)),
      broken_store_(std::make_unique<BrokenStore>(plan_.store_host)) {}

FaultyTransport::~FaultyTransport() = default;

std::unique_ptr<Work> FaultyTransport::send(int peer, const void* data, std::size_t bytes,
                                            Channel channel) {
  const auto* const begin = static_cast<const std::byte*>(data);
  return deliver({.peer = peer, .channel = channel, .bytes = {begin, begin + bytes}});
}

std::unique_ptr<Work> FaultyTransport::send_tagged(int peer, const void* data, std::size_t bytes,
                                                   const ContentTag& tag) {
  const auto* const begin = static_cast<const std::byte*>(data);
  return deliver({.peer = peer, .tag = tag, .bytes = {begin, begin + bytes}, .source = data});
}

std::unique_ptr<Work> FaultyTransport::deliver(Letter letter) {
  if (plan_.kind != FaultPlan::Kind::kNone && sends_++ >= plan_.sends_before) {
    plan_.kind == FaultPlan::Kind::kDie ? die() : freeze();
  }
  auto posted = std::make_unique<Posted>();
  posted_ = posted.get();
  if (plan_.strike) {
    plan_.strike(*this, std::move(letter));
  } else {
    post(std::move(letter));
  }
  posted_ = nullptr;
  return posted;
}

void FaultyTransport::post(Letter letter) { posted_->add(std::move(letter), *this); }

std::unique_ptr<Work> FaultyTransport::recv(int peer, void* data, std::size_t bytes,
                                            Channel channel) {
  auto work = ScriptedTransport::recv(peer, data, bytes, channel);
  if (plan_.delay.count() == 0) return work;
  return std::make_unique<SlowWork>(std::move(work), plan_.delay);
}

Store& FaultyTransport::store() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return !frozen_ || released_; });
  return plan_.store_fails ? *broken_store_ : ScriptedTransport::store();
}

void FaultyTransport::freeze() {
  std::unique_lock lock(mutex_);
  frozen_ = true;
  changed_.wait(lock, [this] { return released_; });
}

void FaultyTransport::die() {
  ScriptedTransport::abort();
  freeze();
}

void FaultyTransport::release() {
  const std::lock_guard lock(mutex_);
  released_ = true;
  changed_.notify_all();
}

}  // namespace byzccl::test
