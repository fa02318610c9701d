// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/group.hpp"

#include <atomic>
#include <cstring>
#include <optional>
#include <random>
#include <utility>

#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::test {
namespace {

/// Leaves out the connections that the rendezvous leaves out for vectors in parts.
std::shared_ptr<Transport> as_connected(std::shared_ptr<Transport> end,
                                        const CommunicatorOptions& options) {
  if (options.algorithm != Algorithm::kSketched || options.integrity != Integrity::kNone)
    return end;
  const auto reaches = [rank = end->rank(), parts = options.parts](int peer) {
    return peer / parts == rank / parts || peer % parts == rank % parts;
  };
  return scripted(std::move(end), {.reaches = reaches});
}

/// One rank: the calling code and its communicator.
class Member {
 public:
  Member(const Scenario& scenario, int rank, std::shared_ptr<Transport> end)
      : scenario_(scenario), rank_(rank), villain_(scenario.villain(rank)) {
    if (villain_ == nullptr) {
      transport_ = std::move(end);
      return;
    }
    end_ = end;
    culprit_ = std::make_shared<Culprit>(villain_->fault, villain_->aim, scenario.options.timeout,
                                         scenario.seed + static_cast<std::uint64_t>(rank),
                                         scenario.options.parts);
    faulty_ = std::make_shared<FaultyTransport>(
        std::move(end), FaultPlan{.strike = [this](FaultyTransport& transport, Letter letter) {
          culprit_->send(transport, std::move(letter));
        }});
    transport_ = faulty_;
  }

  /// Makes the calls as planned, and returns how each ended.
  std::vector<Ending> run() {
    std::mt19937_64 random(scenario_.seed * 1000003 + static_cast<std::uint64_t>(rank_));
    communicator_.emplace(transport_, scenario_.options);
    for (std::size_t step = 0; step < scenario_.calls.size() && !over_; ++step) {
      Call call = scenario_.calls[step];
      const auto latest = static_cast<std::uint64_t>(scenario_.latest.count());
      call.late = std::chrono::milliseconds(random() % (latest + 1));
      if (villain_ != nullptr && villain_->whim != nullptr &&
          villain_->whim_step == static_cast<int>(step)) {
        villain_->whim->change(call, scenario_.options.timeout);
      }
      make(call);
    }
    if (is_honest() && over_) reduce(scenario_.calls.back());
    communicator_.reset();
    transport_.reset();
    return std::move(endings_);
  }

  /// Unblocks everything that a fault has blocked.
  void release() {
    if (faulty_) faulty_->release();
  }
  void halt(Simulation& simulation, const Halt& halt) {
    carry_out(halt, simulation, process(), scenario_.options.timeout, [&] { end_->abort(); });
  }
  int process() const { return rank_ + 1; }
  bool is_honest() const { return villain_ == nullptr; }
  std::shared_ptr<Culprit> culprit() const { return culprit_; }

 private:
  void make(const Call& call) {
    using How = Call::How;
    if (call.odd_add == 0) pause_for(call.late);
    if (call.how == How::kNot) return;
    if (call.how == How::kNeverAgain) {
      pause_for(5 * scenario_.options.timeout);
      over_ = true;
      return;
    }
    if (call.how == How::kAfterRestart) {
      communicator_.reset();
      communicator_.emplace(transport_, scenario_.options);
    }
    reduce(call);
    if (call.how == How::kTwice && !over_) reduce(call);
  }

  void reduce(const Call& call) {
    const int step = static_cast<int>(endings_.size());
    if (culprit_) culprit_->begin(step);
    Ending& ending = endings_.emplace_back();
    for (std::size_t add = 0; add < call.adds.size(); ++add) {
      ending.given.push_back(vector_of(call, step, add));
    }
    ending.got = ending.given;
    note_end(ending, [&] {
      Pending pending = begin(call, ending.got);
      if (call.how == Call::How::kThenAborts) communicator_->abort("the loss is NaN");
      if (call.how == Call::How::kThenLeaves) communicator_.reset();
      pending.wait();
      ending.report = pending.report();
    });
    over_ = over_ || ending.kind == Ending::Kind::kLost || ending.kind == Ending::Kind::kOther ||
            call.how == Call::How::kThenLeaves;
  }

  Bytes vector_of(const Call& call, int step, std::size_t add) const {
    const auto d = static_cast<std::size_t>(call.adds[add]);
    const Bytes x =
        random_vector(rank_, call.adds[add], DType::kFloat64,
                      static_cast<int>(scenario_.seed % 1000) + 100 * step + static_cast<int>(add));
    std::vector<double> values(d);
    if (d > 0) std::memcpy(values.data(), x.data(), x.size());
    for (double& value : values) value *= call.scale;
    return encode(values, call.dtype);
  }

  Pending begin(const Call& call, std::vector<Bytes>& x) {
    const Rule rule = Rule::parse(call.rule);
    const std::int64_t d = call.adds.front();
    void* const first = call.how == Call::How::kWithoutVector ? nullptr : x.front().data();
    switch (call.of) {
      case Call::Of::kReduce:
        return communicator_->reduce(first, d, call.dtype, rule, call.root);
      case Call::Of::kReduceScatter: {
        const std::size_t part = x.front().size() / static_cast<std::size_t>(scenario_.n);
        std::byte* const out = x.front().data() + part * rank_;
        return communicator_->reduce_scatter(first, out, d, call.dtype, rule);
      }
      case Call::Of::kAllReduce:
        break;
    }
    if (x.size() == 1) return communicator_->all_reduce(first, d, call.dtype, rule);
    Ballot ballot;
    if (call.has_history) ballot.history = std::make_shared<HistoryFilter>(1);
    for (const std::int64_t columns : call.adds) {
      if (call.has_layout) ballot.layout.push_back({columns, call.dtype});
    }
    Exchange exchange = communicator_->begin(rule, ballot);
    for (std::size_t add = 0; add < x.size(); ++add) {
      if (add == call.odd_add && add > 0) pause_for(call.late);
      const bool is_null = add == call.odd_add && call.how == Call::How::kWithoutVector;
      exchange.add(is_null ? nullptr : x[add].data(), call.adds[add], call.dtype);
    }
    return exchange.finish();
  }

  const Scenario& scenario_;
  const int rank_;
  const Villain* const villain_;
  std::shared_ptr<Culprit> culprit_;
  std::shared_ptr<Transport> end_;  // bad ranks only
  std::shared_ptr<FaultyTransport> faulty_;
  std::shared_ptr<Transport> transport_;
  std::optional<Communicator> communicator_;
  std::vector<Ending> endings_;
  bool over_ = false;
};

}  // namespace

void note_end(Ending& ending, const std::function<void()>& call) {
  const Deadline start = Clock::now();
  try {
    call();
    ending.kind = Ending::Kind::kDone;
  } catch (const MismatchError& error) {
    ending.kind = Ending::Kind::kMismatch;
    ending.message = error.what();
  } catch (const TransportError& error) {
    ending.kind = Ending::Kind::kLost;
    ending.message = error.what();
    ending.suspects = error.suspects();
  } catch (const InvalidArgument& error) {
    ending.kind = Ending::Kind::kRefused;
    ending.message = error.what();
  } catch (const std::exception& error) {
    ending.kind = Ending::Kind::kOther;
    ending.message = error.what();
  }
  ending.took = Clock::now() - start;
}

void carry_out(const Halt& halt, Simulation& simulation, int process,
               std::chrono::milliseconds limit, const std::function<void()>& close) {
  if (!simulation.await_stop(process) || halt.then == Halt::Then::kNothing) return;
  if (halt.then == Halt::Then::kDies) return close();
  pause_for(limit * (halt.then == Halt::Then::kGoesOn ? 1 : 3) / 2);
  simulation.resume(process);
}

Play play(const Scenario& scenario) {
  std::optional<Simulation> simulation;
  if (scenario.virtual_time) simulation.emplace(scenario.seed);
  auto ends = local_transports(scenario.n);
  std::vector<std::unique_ptr<Member>> members;
  std::atomic<int> honest = 0;
  Play result;
  for (int rank = 0; rank < scenario.n; ++rank) {
    members.push_back(std::make_unique<Member>(
        scenario, rank, as_connected(std::move(ends[rank]), scenario.options)));
    honest += members.back()->is_honest() ? 1 : 0;
    result.culprits.push_back(members.back()->culprit());
  }
  result.endings.resize(members.size());
  std::vector<Thread> halts;
  for (const Villain& villain : scenario.villains) {
    if (!villain.halt) continue;
    Member& member = *members[static_cast<std::size_t>(villain.rank)];
    simulation->stop_after(member.process(), villain.halt->turns);
    halts.emplace_back([&] { member.halt(*simulation, *villain.halt); });
  }
  run(scenario.n, [&](int rank) {
    Member& member = *members[static_cast<std::size_t>(rank)];
    if (simulation) simulation->enter(member.process());
    result.endings[static_cast<std::size_t>(rank)] = member.run();
    // Release the blocked ranks once no honest rank is left that could wait for them.
    if (!member.is_honest() || --honest > 0) return;
    for (const auto& other : members) {
      other->release();
      if (simulation) simulation->resume(other->process());
    }
  });
  for (Thread& halt : halts) halt.join();
  return result;
}

std::string to_text(const Play& play) {
  constexpr const char* kKinds[] = {"nothing",        "a result",        "MismatchError",
                                    "TransportError", "InvalidArgument", "another error"};
  std::string text;
  for (std::size_t rank = 0; rank < play.endings.size(); ++rank) {
    for (std::size_t call = 0; call < play.endings[rank].size(); ++call) {
      const Ending& ending = play.endings[rank][call];
      const std::chrono::duration<double> took = ending.took;
      text += concat(play.culprits[rank] ? "bad rank " : "rank ", rank, ", call ", call, ": ",
                     kKinds[static_cast<std::size_t>(ending.kind)], " after ", took.count(), " s",
                     ending.message.empty() ? "" : ": ", ending.message, "\n");
    }
  }
  return text;
}

}  // namespace byzccl::test
