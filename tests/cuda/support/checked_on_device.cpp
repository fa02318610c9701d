// SPDX-License-Identifier: MIT
// Implements support/checked_ranks.hpp over the NCCL emulator: the same faulty links and malicious
// ranks, with device vectors. A program that links this file uses it instead of the host version.

#include <atomic>
#include <byzccl/rules/message_digest.hpp>
#include <deque>
#include <mutex>

#include "csrc/scheduler/scheduler.hpp"
#include "support/checked_call.hpp"
#include "support/scripted_transport.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::test::checked {
namespace {

constexpr std::chrono::seconds kTimeout{60};

/// The system's scheduler with seeded random draws, so that the seed decides who audits whom.
class SeededDraws final : public Scheduler {
 public:
  SeededDraws(std::uint64_t seed, int rank) : seed_(seed * 1000 + static_cast<unsigned>(rank)) {
    use(this);
  }
  ~SeededDraws() override { use(nullptr); }
  SeededDraws(const SeededDraws&) = delete;
  SeededDraws& operator=(const SeededDraws&) = delete;

  Deadline now() noexcept override { return system_.now(); }
  void wait(Condition& condition, std::unique_lock<std::mutex>& lock, Deadline deadline) override {
    system_.wait(condition, lock, deadline);
  }
  void notify_all(Condition& condition) noexcept override { system_.notify_all(condition); }
  std::uint64_t draw_secret() override { return rules::draw(seed_, drawn_++); }
  std::unique_ptr<Started> start(std::function<void()> run) override {
    return system_.start([this, run = std::move(run)] {
      use(this);
      run();
    });
  }

 private:
  Scheduler& system_ = current();
  const std::uint64_t seed_;
  std::atomic<std::uint64_t> drawn_{0};
};

/// Runs the all-gathers of the ranks first, first + stride, ... as a ring of sends, as NCCL does
/// internally. A script can then alter the messages of a link.
class RingOfSends final : public Collectives {
 public:
  RingOfSends(Transport& transport, Transport& hosts, int first, int stride, int size)
      : transport_(transport), hosts_(hosts), first_(first), stride_(stride), size_(size) {}

  void all_gather(void* table, std::size_t row_bytes) override {
    const auto row = [&](int offset) {
      return static_cast<std::byte*>(table) + index(offset) * row_bytes;
    };
    await_all();
    for (int round = 1; round < size_; ++round) {
      const ContentTag tag{round == 1 ? Content::kOwn : Content::kRelayed};
      transport_.start_batch();
      const auto in = transport_.recv(peer(-1), row(-round), row_bytes);
      const auto out = transport_.send_tagged(peer(1), row(1 - round), row_bytes, tag);
      transport_.end_batch();
      in->wait(Clock::now() + kTimeout);
      out->wait(Clock::now() + kTimeout);
    }
  }

 private:
  /// A script waits for the device without a timeout, so no rank may be missing.
  void await_all() {
    for (int offset = 1; offset < size_; ++offset) {
      std::byte token{};
      hosts_.send(peer(offset), &token, 1)->wait(Clock::now() + kTimeout);
      hosts_.recv(peer(-offset), &token, 1)->wait(Clock::now() + kTimeout);
    }
  }
  int index(int offset) const {
    return ((transport_.rank() - first_) / stride_ + size_ + offset) % size_;
  }
  int peer(int offset) const { return first_ + index(offset) * stride_; }

  Transport& transport_;
  Transport& hosts_;  // No script sees its messages.
  const int first_;
  const int stride_;
  const int size_;
};

class WithScriptedAllGather final : public ScriptedTransport {
 public:
  WithScriptedAllGather(const std::shared_ptr<Transport>& inner, Script script)
      : ScriptedTransport(inner, std::move(script)), hosts_(inner->control()) {}

  void all_gather(void* table, std::size_t row_bytes) override {
    RingOfSends(*this, hosts_, 0, 1, size()).all_gather(table, row_bytes);
  }
  std::shared_ptr<Collectives> split(int first, int stride, int size) override {
    return std::make_shared<RingOfSends>(*this, hosts_, first, stride, size);
  }

 private:
  Transport& hosts_;
};

/// Lets one script see a rank's messages between devices and those between hosts.
std::shared_ptr<Transport> scripted_on_device(const NcclRank& rank, Script given) {
  const auto script = std::make_shared<const Script>(std::move(given));
  const auto send = [script](Message& message) {
    if (script->before_send) script->before_send(message);
  };
  const auto recv = [script](int peer, void* data, Channel channel) {
    if (script->before_recv) script->before_recv(peer, data, channel);
  };
  const auto send_later = [send, device = rank.device,
                           copies = std::deque<Bytes>()](Message& message) mutable {
    device->read(nullptr, nullptr, 0);  // It waits for the device, whose memory the host shares.
    send(message);
    // The device sends later, so it needs a copy that lasts.
    message.source = copies.emplace_back(std::move(message.alter()));
    message.altered.reset();
  };
  const std::shared_ptr<Transport> control(rank.transport, &rank.transport->control());
  return std::make_shared<WithScriptedAllGather>(
      rank.transport,
      Script{.before_send = send_later,
             .before_recv = recv,
             .control = scripted(control, {.before_send = send, .before_recv = recv})});
}

}  // namespace

Outcome reduce_over(const Scripts& scripts, Algorithm algorithm, const std::string& rule,
                    Integrity integrity, std::uint64_t seed, Group group) {
  CheckedCall call(algorithm, rule, integrity, group);
  run_nccl(call.ranks(), [&](NcclRank& rank) {
    const int number = rank.transport->rank();
    const SeededDraws draws(seed, number);
    const auto over = [&](Bytes& x) { return scripted_on_device(rank, scripts(number, x)); };
    call.reduce(number, over, kTimeout);
  });
  Outcome outcome = std::move(call).outcome();
  outcome.is_on_device = true;
  return outcome;
}

}  // namespace byzccl::test::checked
