// SPDX-License-Identifier: MIT
// Implements support/checked_ranks.hpp over the NCCL emulator: the same faulty links and malicious
// ranks, with device vectors. A program that links this file uses it instead of the host version.

#include <atomic>
#include <byzccl/rules/message_digest.hpp>
#include <deque>
#include <mutex>

#include "csrc/scheduler/scheduler.hpp"
#include "support/checked_call.hpp"
#include "support/passing_transport.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::test::checked {
namespace {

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

/// The layer below a malicious transport. It routes each message between devices or between hosts,
/// as the rank above intended.
class Below final : public PassingTransport {
 public:
  using PassingTransport::PassingTransport;

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    if (to_host) return control().send(peer, data, bytes, channel);
    // Keep a copy: the device sends later, after the malicious transport has released the data.
    const auto* const begin = static_cast<const std::byte*>(data);
    const Bytes& kept = sent_.emplace_back(begin, begin + bytes);
    return PassingTransport::send(peer, kept.data(), bytes, channel);
  }

  std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
    if (to_host) return control().recv(peer, data, bytes, channel);
    return PassingTransport::recv(peer, data, bytes, channel);
  }

  bool to_host = false;

 private:
  std::deque<Bytes> sent_;
};

/// The layer above a malicious transport, which reads everything that the rank sends. The vectors
/// are ready by then, in memory that the emulator shares with the host.
class Above final : public PassingTransport {
 public:
  Above(std::shared_ptr<Transport> liar, std::shared_ptr<Below> below,
        std::shared_ptr<Device> device)
      : PassingTransport(std::move(liar)),
        below_(std::move(below)),
        device_(std::move(device)),
        control_(*this) {}

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    device_->read(nullptr, nullptr, 0);  // waits for the device
    return inner().send_tagged(peer, data, bytes, tag);
  }
  Transport& control() override { return control_; }

 private:
  class Control final : public Transport {
   public:
    explicit Control(Above& above) : above_(above) {}
    int rank() const override { return above_.rank(); }
    int size() const override { return above_.size(); }
    std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                               Channel channel) override {
      return by_liar([&](Transport& liar) { return liar.send(peer, data, bytes, channel); });
    }
    std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                      const ContentTag& tag) override {
      return by_liar([&](Transport& liar) { return liar.send_tagged(peer, data, bytes, tag); });
    }
    std::unique_ptr<Work> recv(int peer, void* data, std::size_t bytes, Channel channel) override {
      return by_liar([&](Transport& liar) { return liar.recv(peer, data, bytes, channel); });
    }
    Store& store() override { return own().store(); }
    void abort() noexcept override { own().abort(); }
    void stay_for_others(const std::vector<int>& suspects) noexcept override {
      own().stay_for_others(suspects);
    }

   private:
    Transport& own() { return above_.below_->control(); }
    template <class Post>
    std::unique_ptr<Work> by_liar(const Post& post) {
      above_.below_->to_host = true;
      auto work = post(above_.inner());
      above_.below_->to_host = false;
      return work;
    }

    Above& above_;
  };

  const std::shared_ptr<Below> below_;
  const std::shared_ptr<Device> device_;
  Control control_;
};

}  // namespace

Bytes vector_of(int rank) { return random_vector(rank, kColumns, DType::kFloat32); }

Outcome reduce_over(const Wrap& wrap, Algorithm algorithm, const std::string& rule,
                    Integrity integrity, std::uint64_t seed, Group group) {
  CheckedCall call(algorithm, rule, integrity, group);
  run_nccl(call.ranks(), [&](NcclRank& rank) {
    const int number = rank.transport->rank();
    const SeededDraws draws(seed, number);
    const auto over = [&](Bytes& x) {
      const auto below = std::make_shared<Below>(rank.transport);
      return std::make_shared<Above>(wrap(number, below, x), below, rank.device);
    };
    call.reduce(number, over, std::chrono::seconds(60));
  });
  Outcome outcome = std::move(call).outcome();
  outcome.is_on_device = true;
  return outcome;
}

}  // namespace byzccl::test::checked
