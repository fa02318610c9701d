// SPDX-License-Identifier: MIT
// The verifier's check of collectives among many simulated ranks, and in a C++ training loop.

#include <ATen/ATen.h>
#include <torch/library.h>

#include <algorithm>
#include <atomic>
#include <byzccl_data_parallel.hpp>
#include <cmath>
#include <deque>
#include <future>
#include <limits>
#include <string>
#include <thread>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <tuple>
#include <vector>

#include "torch_ext/csrc/verify/observer.hpp"

#include "catch_beside_torch.hpp"

namespace byzccl::torch::verify {
namespace {

/// Returns one rank's record of an all-reduce.
CollectiveRecord record_of(const at::Tensor& input, const at::Tensor& result, int rank, int size,
                           std::uint64_t call) {
  Transfer transfer{{.call = hash_of(call),
                     .elements = input.numel(),
                     .rank = rank,
                     .size = size,
                     .dtype = input.scalar_type(),
                     .roundings = 0}};
  verification::Fingerprint before, after;
  add_fingerprint(transfer.operand(input, 0).piece, before);
  add_fingerprint(transfer.operand(result, 0).piece, after);
  transfer.record.measure(before, 1, after);
  return transfer.record;
}

/// Judges an all-reduce of inputs [n, d].
CollectiveOutcome judge(const at::Tensor& inputs, const at::Tensor& result, std::uint64_t call) {
  std::deque<std::string> texts;
  std::map<int, std::string_view> by_rank;
  const auto n = static_cast<int>(inputs.size(0));
  for (int rank = 0; rank < n; ++rank) {
    const CollectiveRecords own{{record_of(inputs[rank], result, rank, n, call)}, {}};
    by_rank[rank] = texts.emplace_back(own.text());
  }
  return judge_collectives(by_rank);
}

at::Tensor add_in_turn(const at::Tensor& inputs) {
  at::Tensor sum = inputs[0].clone();
  for (std::int64_t rank = 1; rank < inputs.size(0); ++rank) sum += inputs[rank];
  return sum;
}

TEST_CASE("no order of a healthy sum causes an alarm") {
  at::manual_seed(0);
  constexpr std::int64_t d = 1024;
  std::uint64_t call = 0;
  for (const auto& [dtype, unit] : {std::pair{at::kBFloat16, 0x1p-8},
                                    {at::kHalf, 0x1p-11},
                                    {at::kFloat, 0x1p-24},
                                    {at::kDouble, 0x1p-53}}) {
    for (const std::int64_t n : {2, 3, 8, 64, 256}) {
      // This reaches the bound: the first term swamps each of the others entirely.
      const at::Tensor swamped = at::full({n, d}, unit, at::kDouble);
      swamped[0].fill_(1);
      const at::Tensor noise = at::randn({n, d}, at::kDouble);
      for (const at::Tensor& values :
           {swamped, noise, noise[0].exp().repeat({n, 1}), noise * 1e-7, noise * 1e-40,
            noise * 1e-200, std::get<0>((2 * noise).exp().sort(0, /*descending=*/true))}) {
        const at::Tensor inputs = values.to(dtype).contiguous();
        const CollectiveOutcome outcome = judge(inputs, add_in_turn(inputs), ++call);
        CAPTURE(inputs.dtype().name(), n, call);
        CHECK(!outcome.wrong);
        CHECK(!outcome.improbable);
        // There, rounding alone loses half of the sum.
        const bool is_uncovered = dtype == at::kBFloat16 && n == 256 && values.is_same(swamped);
        CHECK((is_uncovered ? outcome.counts.in_part : total(outcome.counts.verified)) == n);
      }
    }
  }
}

TEST_CASE("errors above the documented limit are found, and those below it pass") {
  at::manual_seed(0);
  for (const auto& [dtype, unit] : {std::pair{at::kBFloat16, 0x1p-8}, {at::kFloat, 0x1p-24}}) {
    for (const int n : {4, 64, 256}) {
      const at::Tensor inputs = at::randn({n, 1024}).to(dtype), sum = add_in_turn(inputs);
      const at::Tensor limit = 3 * (n - 1) * unit * n * at::randn({1024});
      CAPTURE(inputs.dtype().name(), n);
      CHECK(judge(inputs, (sum + 2 * limit).to(dtype), 1).wrong);
      CHECK(!judge(inputs, (sum + limit / 2).to(dtype), 1).wrong);
    }
  }
}

TEST_CASE("a bfloat16 sum of zeros is improbable, or else not covered") {
  at::manual_seed(0);
  for (const int n : {32, 128, 1024}) {
    const at::Tensor inputs = at::randn({n, 256}).to(at::kBFloat16);
    const CollectiveOutcome outcome = judge(inputs, at::zeros_like(inputs[0]), 1);
    CAPTURE(n);
    CHECK(!outcome.wrong);
    CHECK(outcome.improbable.has_value() == (n < 1024));
    CHECK(outcome.counts.in_part == (n < 1024 ? 0 : n));
  }
}

TEST_CASE("folded records suffice unless a call is wrong, and a large group needs no others") {
  at::manual_seed(0);
  for (const int n : {4, 300}) {
    for (const int wrong_call : {-1, 5}) {
      std::vector<CollectiveRecords> all(n);
      for (int call = 0; call < 20; ++call) {
        const at::Tensor inputs = at::randn({n, 64 + call}), sum = add_in_turn(inputs);
        for (int rank = 0; rank < n; ++rank) {
          const at::Tensor result = call == wrong_call && rank == 2 ? -sum : sum;
          all[rank].records.push_back(record_of(inputs[rank], result, rank, n, call));
        }
      }
      std::deque<std::string> texts, fetched;
      std::map<int, std::string_view> by_rank;
      for (int rank = 0; rank < n; ++rank)
        by_rank[rank] = texts.emplace_back(all[rank].folded().text());
      const CollectiveOutcome outcome = judge_collectives(
          by_rank,
          [&](int rank) -> std::string_view { return fetched.emplace_back(all[rank].text()); });
      CAPTURE(n, wrong_call);
      CHECK(texts.front().size() < 500);
      CHECK(total(outcome.counts.verified) == std::int64_t{20} * n);
      CHECK(std::ssize(fetched) == (wrong_call >= 0 && n == 4 ? n : 0));
      REQUIRE(outcome.wrong.has_value() == (wrong_call >= 0));
      if (wrong_call < 0) continue;
      CHECK(outcome.wrong->job_ranks == std::vector{2});
      CHECK(outcome.wrong->elements == (n == 4 ? 69 : 83));
    }
  }
}

TEST_CASE("an infinite result is wrong only if its terms cannot overflow") {
  const at::Tensor large = at::full({4, 16}, 30'000, at::kHalf), infinite = add_in_turn(large);
  const VerifiedCollectives counts = judge(large, infinite, 1).counts;
  CHECK((total(counts.unverified) == 4 && counts.not_finite == 4));
  CHECK((counts.verified.empty() && counts.in_part == 0));
  CHECK(judge(large / 100, infinite, 1).wrong);
}

TEST_CASE("the records of a check have a cap, which leaves room for each kind of call") {
  const at::Tensor one = at::ones({4});
  CollectiveRecords all;
  for (int call = 0; call < 3000; ++call) all.records.push_back(record_of(one, one, 0, 1, call));
  all.records.emplace_back(record_of(one, -one, 0, 1, 3000)).kind = 1;
  const std::string text = all.text();
  CHECK(text.size() < 117'000);
  const CollectiveOutcome outcome = judge_collectives({{0, text}});
  CHECK(outcome.wrong);
  CHECK(total(outcome.counts.verified) == 256);
  CHECK(total(outcome.counts.unverified) == 3001 - 256);
  for (std::size_t cut = 0; cut < 1000; ++cut) {
    CHECK(!judge_collectives({{0, std::string_view(text).substr(0, cut)}}).wrong);
  }
}

class CountingStore : public c10d::PrefixStore {
 public:
  using Bytes = std::vector<std::uint8_t>;
  using PrefixStore::PrefixStore;

  Bytes get(const std::string& key) override { return count(PrefixStore::get(key)); }
  Bytes compareSet(const std::string& key, const Bytes& expected, const Bytes& desired) override {
    return count(PrefixStore::compareSet(key, expected, desired));
  }
  std::vector<Bytes> multiGet(const std::vector<std::string>& keys) override {
    std::vector<Bytes> values = PrefixStore::multiGet(keys);
    for (const Bytes& value : values) count(value);
    return values;
  }

  std::atomic<std::size_t> bytes_read = 0;

 private:
  Bytes count(Bytes value) {
    bytes_read += value.size();
    return value;
  }
};

/// Plays a check in which the last rank gets a wrong result. Returns each rank's reads, ascending.
std::vector<std::size_t> bytes_read_by(int n) {
  const auto shared = c10::make_intrusive<c10d::HashStore>();
  std::vector<c10::intrusive_ptr<CountingStore>> stores;
  std::deque<Verifier> verifiers(n);
  const at::Tensor one = at::ones({64});
  for (int rank = 0; rank < n; ++rank) {
    Verifier& verifier = verifiers[rank];
    verifier.connect(stores.emplace_back(c10::make_intrusive<CountingStore>("", shared)), rank, n);
    verifier.begin_step(0);
    Transfer transfer{{.elements = 64, .rank = rank, .size = n, .roundings = 0}};
    transfer.inputs = {transfer.operand(one, 0)};
    transfer.results = {transfer.operand(one * (rank == n - 1 ? 0 : n), 0)};
    const auto check = std::make_shared<CollectiveCheck>("all_reduce", at::kCPU);
    const std::shared_ptr<StepCheck> step = current_steps().front();
    step->collectives.add(check);
    check->add(transfer, step->pinned);
    check->read_results();
    verifier.collect(0);
    verifier.begin_step(1);
  }
  // In a large job, the last rank merges in a thread, and a later step has its answer.
  const bool is_large = n > VerifierOptions().most_waiting_ranks;
  if (is_large) {
    for (const int step : {1, 2}) {
      for (Verifier& verifier : verifiers) REQUIRE(!verifier.collect(step).step);
      verifiers.back().end_step(true);
    }
  }
  // The ranks of a synchronous job ask at the same time.
  std::vector<std::future<VerifierResults>> answers;
  answers.reserve(n);
  for (Verifier& verifier : verifiers) {
    answers.push_back(
        std::async(std::launch::async, [&] { return verifier.collect(is_large ? 3 : 1); }));
  }
  std::vector<std::size_t> bytes;
  for (int rank = 0; rank < n; ++rank) {
    const VerifierResults results = answers[rank].get();
    REQUIRE(results.collectives.size() == 1);
    CHECK(results.collectives.front().job_ranks == std::vector{n - 1});
    CHECK(results.collectives.front().group == "ranks 0-" + std::to_string(n - 1));
    CHECK(!results.passed);
    bytes.push_back(stores[rank]->bytes_read);
  }
  std::ranges::sort(bytes);
  return bytes;
}

TEST_CASE("only one of 1024 ranks reads more than the ranks of a small job do") {
  const std::vector<std::size_t> few = bytes_read_by(4), many = bytes_read_by(1024);
  CHECK(many[1022] < few[0] + 64);  // Its numbers have more digits.
  CHECK(many[1023] > 1024 * sizeof(CollectiveRecord));
}

/// Like torch 2.16's NCCL backend for calls that are complete, it records no wait. It has one rank.
class UnrecordedWaits : public c10d::Backend {
 public:
  using Work = c10::intrusive_ptr<c10d::Work>;

  UnrecordedWaits() : Backend(0, 1) {}

  static c10::intrusive_ptr<c10d::ProcessGroup> make_group() {
    auto group = c10::make_intrusive<c10d::ProcessGroup>(0, 1);
    group->setBackend(at::kCPU, c10d::ProcessGroup::CUSTOM, c10::make_intrusive<UnrecordedWaits>());
    return group;
  }

  // NOLINTNEXTLINE(readability-const-return-type): torch declares it so.
  const std::string getBackendName() const override { return "nccl2"; }
  c10::intrusive_ptr<Options> getBackendOptions() override {
    return c10::make_intrusive<Options>("nccl2");
  }
  std::uint64_t getSequenceNumberForGroup() override { return calls_; }
  Work broadcast(Tensors& x, const c10d::BroadcastOptions& /*options*/) override {
    return complete(x);
  }
  Work allreduce(Tensors& x, const c10d::AllreduceOptions& /*options*/) override {
    return complete(x);
  }
  Work send(Tensors& x, int /*peer*/, int /*tag*/) override {
    sent_ = x.front().clone();
    return complete({});
  }
  Work recv(Tensors& x, int /*peer*/, int /*tag*/) override {
    x.front().copy_(sent_);
    return complete({});
  }

 private:
  Work complete(const Tensors& x) {
    ++calls_;
    const auto future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors());
    future->markCompleted(x);
    return c10d::Work::create_from_future(future);
  }

  std::uint64_t calls_ = 0;
  at::Tensor sent_;
};

TEST_CASE("a result whose wait was not seen is neither kept nor read late") {
  const auto group = UnrecordedWaits::make_group();
  const at::Tensor weight = at::ones({4}).requires_grad_();
  weight.register_hook([&](const at::Tensor& gradient) {
    Tensors bucket{at::ones({64})};
    const auto reduced = group->allreduce(bucket)->getFuture();
    for (const bool sums : {false, true}) {
      Tensors x{at::ones({64})};
      auto work = sums ? group->allreduce(x) : group->broadcast(x);
      std::ignore = gradient.sin();
      work->wait();
      work.reset();
      *x.front().mutable_data_ptr<float>() = 2;
      std::ignore = x.front().sin();
      CHECK(x.front().storage().unique());
      CHECK(x.front().use_count() == 1);
    }
    reduced->wait();
  });
  Verifier verifier;
  verifier.begin_step(0);
  weight.sum().backward();
  verifier.end_step(true);
  CHECK(verifier.collect(0).passed);
  CHECK(total(verifier.collectives().verified) == 1);
  CHECK(total(verifier.collectives().unverified) == 2);
}

TEST_CASE("a receive whose wait was not seen is wrong only if its link agreed in the first check") {
  const auto group = UnrecordedWaits::make_group();
  for (const int first_change : {0, 4}) {
    Verifier verifier({.every = 4});
    for (int step = 0; step <= 4; ++step) {
      verifier.begin_step(step);
      Tensors sent{at::randn({64})}, received{at::empty({64})};
      group->send(sent, 0, 0);
      group->recv(received, 0, 0);
      if (step >= first_change) *received.front().mutable_data_ptr<float>() = 9;
      std::ignore = received.front().sin();
    }
    verifier.end_step(true);
    CHECK(verifier.collect(4).collectives.empty() == (first_change == 0));
    CHECK(total(verifier.collectives().unverified) == (first_change == 0 ? 4 : 0));
  }
}

TEST_CASE("calls of many sizes beyond the cap leave room for the last sum") {
  const auto group = UnrecordedWaits::make_group();
  const at::Tensor ones = at::ones({2000});
  Verifier verifier;
  verifier.begin_step(0);
  for (int call = 0; call < 19'000; ++call) {
    Tensors x{ones.slice(0, call % 2000)};
    group->broadcast(x, {.asyncOp = false});
  }
  Tensors gradient{ones};
  c10d::AllreduceOptions options;
  options.asyncOp = false;
  group->allreduce(gradient, options);
  verifier.end_step(true);
  verifier.collect(0);
  CHECK(verifier.collectives().verified.contains("all_reduce"));
  CHECK(total(verifier.collectives().verified) > 16'384);
  CHECK(total(verifier.collectives().unverified) > 0);
  CHECK(total(verifier.collectives().verified) + total(verifier.collectives().unverified) ==
        19'001);
}

TEST_CASE("a check keeps at most 256 MiB of results for a later wait") {
  CollectiveChecks checks;
  std::vector<c10::weak_intrusive_ptr<c10::StorageImpl>> storages;
  for (int call = 0; call < 5; ++call) {
    const at::Tensor result = at::empty({100 << 20}, at::kByte);
    storages.push_back(result.storage().getWeakStorageImpl());
    const auto future = c10::make_intrusive<c10::ivalue::Future>(c10::TensorType::get());
    future->markCompleted(result);
    const auto check = std::make_shared<CollectiveCheck>("all_gather", at::kCPU);
    check->will_write({result});
    checks.add(check);
    check->expect({.kind = Completion::kStream, .work = c10d::Work::create_from_future(future)});
  }
  checks.poll();
  CHECK(std::ranges::count_if(storages, [](const auto& each) { return each.expired(); }) == 3);
  CHECK(checks.poll().size() == 2);
}

thread_local bool loses_input = false;

void lossy_all_reduce(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
  if (loses_input) stack->front().toTensorVector().front().zero_();
  op.redispatchBoxed(keys.remove(c10::DispatchKey::BackendSelect), stack);
}

TEST_CASE("RobustDataParallel verifies its own all-reduce and the program's") {
  ::torch::Library faults(::torch::Library::IMPL, "c10d", c10::DispatchKey::BackendSelect, "", 0);
  faults.impl("allreduce_", ::torch::CppFunction::makeFromBoxedFunction<&lossy_all_reduce>());
  const auto store = c10::make_intrusive<c10d::HashStore>();
  std::vector<std::string> warnings;
  const auto train = [&](int rank) {
    const auto group = make_process_group(store, rank, 3, std::chrono::minutes(5));
    const at::Tensor weight = at::ones({64}).requires_grad_();
    DataParallelOptions options;
    options.communicator.algorithm = Algorithm::kSketched;
    options.rule = Rule::parse("mean");
    if (rank == 0) options.communicator.warn = [&](const auto& text) { warnings.push_back(text); };
    options.verify = VerifierOptions{.every = 4};
    options.on_fault = OnFault::kWarn;
    RobustDataParallel replica({{"weight", weight}}, {}, group, options);
    for (int step = 0; step < 14; ++step) {
      loses_input = rank == 1 && step >= 3;
      std::vector<at::Tensor> metrics{at::ones({8})};
      group->allreduce(metrics)->wait();
      replica.backward((weight * rank).sum());
    }
    return std::pair(replica.verified_collectives(), replica.wrong_collectives());
  };
  std::array ranks{std::async(std::launch::async, train, 0),
                   std::async(std::launch::async, train, 1),
                   std::async(std::launch::async, train, 2)};
  for (auto& rank : ranks) {
    const auto [counts, wrong] = rank.get();
    CHECK(counts.unverified.empty());
    CHECK(counts.verified.at("byzccl.all_reduce") >= 9);
    REQUIRE(wrong.size() > 2);
    CHECK((wrong[0].step == 4 && wrong[0].name == "all_reduce" && !wrong[0].recurs));
    CHECK((wrong[1].step == 6 && wrong[1].recurs));
  }
  CHECK(warnings.size() == 2);
}

TEST_CASE("RobustDataParallel guards an update against damage after the reduction") {
  for (const bool enforce : {true, false}) {
    std::vector<std::string> warnings;
    const at::Tensor weight = at::ones({64}).requires_grad_(),
                     bias = at::ones({1}).requires_grad_();
    DataParallelOptions options{.rule = Rule::parse("mean"), .enforce = enforce};
    options.communicator.warn = [&](const auto& text) { warnings.push_back(text); };
    const auto store = c10::make_intrusive<c10d::HashStore>();
    RobustDataParallel replica({{"weight", weight}, {"bias", bias}}, {},
                               make_process_group(store, 0, 1, std::chrono::minutes(5)), options);
    replica.backward(weight.sum() + bias.sum());
    CHECK(replica.guard_update() == 0);
    weight.grad()[3] = std::numeric_limits<double>::infinity();
    CHECK(replica.guard_update() == 1);
    CHECK(weight.grad().any().item<bool>() == !enforce);
    CHECK(bias.grad().item<float>() == 1);
    REQUIRE(warnings.size() == 1);
    CHECK(warnings[0].starts_with("[non-finite-update]"));
  }
}

TEST_CASE("a gradient that stays non-finite costs no other under a recipe, and is named") {
  const double nan = std::numeric_limits<double>::quiet_NaN();
  for (const auto& [threat, is_recipe] :
       {std::pair{Threat::kFaults, true}, {Threat::kAttackers, true}, {Threat::kFaults, false}}) {
    const auto store = c10::make_intrusive<c10d::HashStore>();
    std::vector<std::string> warnings;
    DataParallelOptions shared = DataParallelOptions::against(threat, Cluster{.ranks = 3});
    if (!is_recipe) shared.rule = Rule::parse("guarded_mean(f=1)");
    const auto train = [&](int rank) {
      const at::Tensor weight = at::ones({64}).requires_grad_();
      const at::Tensor gate = at::ones({2}).requires_grad_();
      DataParallelOptions options = shared;
      options.communicator.warn = [&](const auto& text) {
        if (rank == 0 && text.starts_with("[lasting-non-finite]")) warnings.push_back(text);
      };
      RobustDataParallel replica({{"weight", weight}, {"gate", gate}}, {},
                                 make_process_group(store, rank, 3, std::chrono::minutes(5)),
                                 options);
      for (int step = 0; step < 6; ++step) {
        for (const at::Tensor& each : {weight, gate}) each.mutable_grad().reset();
        replica.backward(weight.sum() * (1 + rank) + gate.sum() * nan);
        replica.guard_update();
      }
      return weight.grad().mean().item<double>();
    };
    std::array ranks{std::async(std::launch::async, train, 0),
                     std::async(std::launch::async, train, 1),
                     std::async(std::launch::async, train, 2)};
    for (auto& rank : ranks) CHECK(std::abs(rank.get() - (is_recipe ? 2 : 0)) < 1e-5);
    REQUIRE(warnings.size() == 1);
    CHECK(warnings[0].find("of gate has") != std::string::npos);
    CHECK((warnings[0].find("fails closed") == std::string::npos) == is_recipe);
  }
}

TEST_CASE("RobustDataParallel checks every sum, and can discard one that is not finite") {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  std::vector<std::string> warnings;
  const auto train = [&](int rank) {
    const at::Tensor weight = at::ones({64}).requires_grad_();
    DataParallelOptions options{.rule = Rule::parse("mean"), .discards_non_finite = true};
    options.communicator.algorithm = Algorithm::kSketched;
    if (rank == 0) options.communicator.warn = [&](const auto& text) { warnings.push_back(text); };
    RobustDataParallel replica({{"weight", weight}}, {},
                               make_process_group(store, rank, 2, std::chrono::minutes(5)),
                               options);
    std::vector<std::pair<std::string, float>> steps;
    for (const double factor : {2.0, std::numeric_limits<double>::infinity(), 3.0}) {
      weight.mutable_grad().reset();
      replica.backward((weight * factor).sum());
      steps.emplace_back(to_text(replica.hook().report().value().check.finding),
                         weight.grad().mean().item<float>());
    }
    return steps;
  };
  auto other = std::async(std::launch::async, train, 1);
  const auto steps = train(0);
  CHECK(steps == other.get());
  CHECK(steps == decltype(steps){{"correct", 2}, {"not_finite", 0}, {"correct", 3}});
  REQUIRE(warnings.size() == 1);
  CHECK(warnings.front().starts_with("[non-finite-discarded] step 1"));
}

}  // namespace
}  // namespace byzccl::torch::verify
