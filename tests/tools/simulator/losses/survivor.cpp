// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/losses/survivor.hpp"

#include <algorithm>
#include <optional>
#include <random>
#include <string_view>
#include <utility>

#include "byzccl/attack_transport.hpp"
#include "byzccl/recovery_errors.hpp"
#include "c10d_on_threads/c10d.hpp"
#include "csrc/path/resolve.hpp"
#include "csrc/recovery/survival.hpp"
#include "support/scripted_transport.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::test {

/// Mirrors torch_ext/csrc/elastic/survivors.cpp, without tensors.
class Survivor::Others final : public recovery::Survivors {
 public:
  explicit Others(Survivor& self) : self_(self) {}

  std::unique_ptr<recovery::KeyStore> store(std::chrono::milliseconds limit) override {
    return std::make_unique<torch::TimedStore>(store_over(self_.store_), limit);
  }

  std::vector<int> confirm(const std::vector<int>&) override {
    std::vector<float> votes = self_.votes();
    all_reduce(votes.data(), std::ssize(votes),
               Rule::parse(std::exchange(self_.errs_afterwards_, false) ? "mean" : "median"));
    std::vector<int> agreed;
    for (int process = 0; process < std::ssize(votes); ++process) {
      if (votes[static_cast<std::size_t>(process)] > 0.5F) agreed.push_back(process);
    }
    return agreed;
  }

  std::shared_ptr<Transport> connect(const Place& place) override {
    const std::shared_ptr<RankStore> store = self_.store_->within(place.prefix);
    torch::MeetingOptions meeting{
        store_over(store), place.rank, place.size, self_.scenario_.group.options.timeout, "cpu",
        place.interrupt};
    meeting.f = place.f;
    meeting.job_ranks = place.job_ranks;
    const torch::MeetingResult met = torch::meet(meeting);
    // Fault reports go to the rendezvous store, as with the extension's transports.
    return self_.with_faults(scripted(take_end(*met.backend), {.store = store}));
  }

  void go_on(recovery::Members left, std::shared_ptr<Transport> transport,
             std::int64_t first_step) override {
    members_ = std::move(left);
    CommunicatorOptions options = self_.scenario_.group.options;
    options.first_step = first_step;
    options.job_ranks = members_.ranks;
    communicator_ = std::make_unique<Communicator>(std::move(transport), options);
  }

  std::int64_t calls() override { return communicator_->calls(); }
  void refuse(const std::string& reason) override {
    communicator_->begin(Rule::parse("mean")).refuse(reason);
  }

  Report all_reduce(float* x, std::int64_t d, const Rule& rule, bool has_layout = false) {
    if (self_.culprit_) self_.culprit_->begin(exchanges_++);
    try {
      Pending pending = has_layout ? exchange_thirds(x, d, rule)
                                   : communicator_->all_reduce(x, d, DType::kFloat32, rule);
      return recovery::await_result(pending);
    } catch (const TransportError& error) {
      throw members_.for_callers(error);
    }
  }

  const std::vector<int>& members() const { return members_.ranks; }

 private:
  Pending exchange_thirds(float* x, std::int64_t d, const Rule& rule) {
    const Ballot ballot{.layout = {{d / 3}, {d / 3}, {d - d / 3 * 2}}};
    Exchange exchange = communicator_->begin(rule, ballot);
    for (const BucketShape& bucket : ballot.layout)
      exchange.add(std::exchange(x, x + bucket.d), bucket.d);
    return exchange.finish();
  }

  Survivor& self_;
  recovery::Members members_;
  std::unique_ptr<Communicator> communicator_;
  int exchanges_ = 0;
};

Survivor::Survivor(const LossScenario& scenario, int rank, std::shared_ptr<Transport> first,
                   JobStore& store)
    : scenario_(scenario),
      rank_(rank),
      villain_(scenario.group.villain(rank)),
      liar_(store, rank, scenario.group.options.timeout,
            scenario.group.seed + static_cast<std::uint64_t>(rank),
            [this](Liar::Then then) {
              if (then == Liar::Then::kDies) close_connections();
              await_release();
            }),
      store_(std::make_shared<RankStore>(
          store, "",
          [this](const std::string& key, const std::string& value) { liar_.write(key, value); })),
      first_(std::move(first)) {
  if (const auto lying = scenario.lies.find(rank); lying != scenario.lies.end()) {
    liar_.tell(lying->second.lie, lying->second.spared);
  }
  if (villain_ != nullptr) {
    culprit_ =
        std::make_shared<Culprit>(villain_->fault, villain_->aim, scenario.group.options.timeout,
                                  scenario.group.seed + static_cast<std::uint64_t>(rank), 1);
  }
}

Survivor::~Survivor() = default;

std::shared_ptr<Transport> Survivor::with_faults(std::shared_ptr<Transport> transport) {
  if (villain_ == nullptr) return transport;
  if (scenario_.deceits.contains(rank_)) {
    const LossScenario::Deceit& deceit = scenario_.deceits.at(rank_);
    return deceiving_transport(std::move(transport), deceit.attack,
                               [this, &deceit] { return endings_.size() > deceit.first_call; });
  }
  connections_.push_back(transport);
  auto faulty = std::make_shared<FaultyTransport>(
      std::move(transport), FaultPlan{.strike = [this](FaultyTransport& rank, Letter letter) {
        culprit_->send(rank, std::move(letter));
      }});
  if (released_) faulty->release();
  faulty_.push_back(faulty);
  return faulty;
}

void Survivor::close_connections() {
  for (const std::weak_ptr<Transport>& connection : connections_) {
    if (const auto open = connection.lock()) open->abort();
  }
}

void Survivor::release() {
  const std::lock_guard lock(mutex_);
  released_ = true;
  changed_.notify_all();
  for (const std::weak_ptr<FaultyTransport>& transport : faulty_) {
    if (const auto open = transport.lock()) open->release();
  }
}

void Survivor::await_release() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this] { return released_; });
}

std::vector<float> Survivor::votes() const {
  std::vector<float> votes(static_cast<std::size_t>(scenario_.job_size()));
  if (liar_.lie() != nullptr && liar_.lie()->votes) std::fill(votes.begin(), votes.end(), 1.0F);
  if (Clock::now() >= newcomer_seen_) votes.back() = 1;
  return votes;
}

std::vector<Ending> Survivor::run() {
  const CommunicatorOptions& options = scenario_.group.options;
  std::mt19937_64 random(scenario_.group.seed * 1000003 + static_cast<std::uint64_t>(rank_));
  if (scenario_.newcomer) {
    newcomer_seen_ =
        Clock::now() + *scenario_.newcomer + std::chrono::milliseconds(random() % 1000);
  }
  auto others = std::make_unique<Others>(*this);
  others_ = others.get();
  const recovery::Members all = recovery::Members::all(scenario_.group.n);
  others->go_on(all, with_faults(scripted(std::move(first_), {.store = store_->within("first")})),
                0);
  recovery::Survival survival(std::move(others), all, rank_, scenario_.job_size(),
                              resolve(options, {all.size}));
  for (std::size_t step = 0; step < scenario_.group.calls.size(); ++step) {
    const auto latest = static_cast<std::uint64_t>(scenario_.group.latest.count());
    pause_for(std::chrono::milliseconds(random() % (latest + 1)));
    reduce(survival, step);
    const Ending::Kind kind = endings_.back().kind;
    if (kind == Ending::Kind::kLost || kind == Ending::Kind::kOther) break;
    refused_ = refused_ || kind == Ending::Kind::kRefused;
    if (!survival.waiting().empty()) break;
  }
  return std::move(endings_);
}

void Survivor::reduce(recovery::Survival& survival, std::size_t step) {
  const Call& call = scenario_.group.calls[step];
  const Mistake* const mistake = scenario_.mistake_of(rank_, step);
  const auto makes = [&](Mistake::Kind kind) {
    return mistake != nullptr && mistake->kind == kind;
  };
  errs_afterwards_ = makes(Mistake::Kind::kAfterwards);
  const Rule rule = Rule::parse(makes(Mistake::Kind::kOtherRule) ? "mean"
                                : refused_                       ? "median"
                                                                 : call.rule);
  Ending& ending = endings_.emplace_back();
  ending.given = {vector_of(scenario_, rank_, step)};
  ending.got = ending.given;
  const auto exchange = [&](bool again) {
    if (again) ending.got = ending.given;
    ending.among = others_->members();
    ending.report = others_->all_reduce(reinterpret_cast<float*>(ending.got.front().data()),
                                        call.adds.front(), rule, call.has_layout);
  };
  note_end(ending, [&] {
    if (makes(Mistake::Kind::kRefusal)) {
      others_->refuse("a mistake");
      throw MismatchError("this rank has refused");
    }
    try {
      survival.settle(rule, 0, exchange);
    } catch (const QuorumLostError& error) {
      if (std::string_view(error.what()).starts_with("more than half")) throw;
      throw InvalidArgument(error.what());  // the ranks continue with another rule
    }
  });
}

Bytes vector_of(const LossScenario& scenario, int rank, std::size_t step) {
  return random_vector(rank, scenario.group.calls[step].adds.front(), DType::kFloat32,
                       static_cast<int>(scenario.group.seed % 1000 + 100 * step));
}

}  // namespace byzccl::test
