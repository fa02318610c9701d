// SPDX-License-Identifier: MIT
// A C++ loop with a closure, with optimizers of its own, and with several for one parameter.

#include <torch/optim/adam.h>
#include <torch/optim/lbfgs.h>
#include <torch/serialize/archive.h>

#include <cmath>
#include <memory>
#include <sstream>

#include "small_job.hpp"

namespace byzccl::torch::small_job::optimizers_test {
namespace {

namespace optim = ::torch::optim;
using ::torch::serialize::InputArchive;
using ::torch::serialize::OutputArchive;
using Codes = std::vector<std::string>;

struct NoOptions : optim::OptimizerCloneableOptions<NoOptions> {};

/// SGD with momentum, whose rate falls with a count of its own. It says nothing of its state.
class Secretive : public optim::Optimizer {
 public:
  explicit Secretive(const std::vector<at::Tensor>& parameters)
      : Optimizer(parameters, std::make_unique<NoOptions>()) {}

  at::Tensor step(LossClosure /*closure*/) override {
    const at::NoGradGuard no_grad;
    for (std::size_t i = 0; i < param_groups_[0].params().size(); ++i) {
      const at::Tensor& parameter = param_groups_[0].params()[i];
      at::Tensor& kept = momentum(i);
      if (!kept.defined()) kept = at::zeros_like(parameter);
      kept =
          replaces_tensors ? kept * 0.9 + parameter.grad() : kept.mul_(0.9).add_(parameter.grad());
      parameter.sub_(kept, 0.5 / static_cast<double>(10 + count(i)++));
    }
    return {};
  }
  virtual at::Tensor& momentum(std::size_t index) { return momenta_.at(index); }
  virtual std::int64_t& count(std::size_t index) { return counts_.at(index); }

  bool replaces_tensors = false;

 private:
  std::array<at::Tensor, 6> momenta_;
  std::array<std::int64_t, 6> counts_{};
};

/// No name tells to which parameter a tensor belongs.
std::string name_of(std::size_t index) { return std::string(6 - index, 'm'); }

/// It writes its members, with the counts as new tensors.
class WithSave : public Secretive {
 public:
  using Secretive::Secretive;

  void save(OutputArchive& archive) const override {
    auto& self = const_cast<WithSave&>(*this);
    for (std::size_t i = 0; i < 6; ++i) {
      archive.write(name_of(i), self.momentum(i), /*is_buffer=*/true);
      archive.write(concat("counts/", i), at::scalar_tensor(self.count(i), at::kLong), true);
    }
  }
  void load(InputArchive& archive) override {
    for (std::size_t i = 0; i < 6; ++i) {
      at::Tensor number;
      archive.read(name_of(i), momentum(i), /*is_buffer=*/true);
      archive.read(concat("counts/", i), number, /*is_buffer=*/true);
      count(i) = number.item<std::int64_t>();
    }
  }
};

/// Its states have no serialize(), and its save() writes copies.
class WithCopies : public WithSave {
 public:
  explicit WithCopies(const std::vector<at::Tensor>& parameters) : WithSave(parameters) {
    state_[parameters[0].unsafeGetTensorImpl()] = std::make_unique<optim::OptimizerParamState>();
  }

  void save(OutputArchive& archive) const override {
    auto& self = const_cast<WithCopies&>(*this);
    for (std::size_t i = 0; i < 6; ++i) {
      archive.write(name_of(i), self.momentum(i).clone(), /*is_buffer=*/true);
      archive.write(concat("counts/", i), at::scalar_tensor(self.count(i), at::kLong), true);
    }
  }
};

struct OwnState : optim::OptimizerCloneableParamState<OwnState> {
  void serialize(OutputArchive& archive) const override {
    archive.write("momentum", c10::IValue(momentum));
    archive.write("count", c10::IValue(count));
  }
  void serialize(InputArchive& archive) override {
    c10::IValue value;
    archive.read("momentum", value);
    momentum = value.toTensor();
    archive.read("count", value);
    count = value.toInt();
  }

  at::Tensor momentum;
  std::int64_t count = 0;
};

/// It has no save(), but keeps a state for each parameter.
class WithStates : public Secretive {
 public:
  using Secretive::Secretive;

  at::Tensor& momentum(std::size_t index) override { return own(index).momentum; }
  std::int64_t& count(std::size_t index) override { return own(index).count; }

 private:
  OwnState& own(std::size_t index) {
    auto& state = state_[param_groups_[0].params().at(index).unsafeGetTensorImpl()];
    if (!state) state = std::make_unique<OwnState>();
    return dynamic_cast<OwnState&>(*state);
  }
};

std::unique_ptr<Secretive> own_optimizer(const Rank& rank, int variant) {
  std::unique_ptr<Secretive> optimizer = std::make_unique<WithStates>(rank.model->parameters());
  if (variant % 2 == 1) optimizer = std::make_unique<WithSave>(rank.model->parameters());
  if (variant == 4) optimizer = std::make_unique<WithCopies>(rank.model->parameters());
  optimizer->replaces_tensors = variant >= 2;
  return optimizer;
}

void train(Rank& rank, int steps, const std::vector<optim::Optimizer*>& optimizers) {
  for (int step = 0; step < steps; ++step) {
    rank.model->zero_grad();
    rank.replica->backward(rank.loss(rank.replica->steps()));
    for (optim::Optimizer* const each : optimizers) rank.replica->step(*each);
  }
}

at::Tensor& second_moment(optim::Adam& adam, const at::Tensor& parameter) {
  auto& state = *adam.state().at(parameter.unsafeGetTensorImpl());
  return dynamic_cast<optim::AdamParamState&>(state).exp_avg_sq();
}

TEST_CASE("the tensors and numbers of a program's own optimizer are repaired") {
  const int variant = GENERATE(0, 1, 2, 3, 4);
  const bool is_healthy = GENERATE(true, false);
  CAPTURE(variant, is_healthy);
  const auto ranks = on_ranks([&](Rank& rank) {
    rank.start();
    const auto optimizer = own_optimizer(rank, variant);
    train(rank, 7, {optimizer.get()});
    if (rank.number == 1 && !is_healthy) {
      optimizer->momentum(2)[0].add_(0.1);
      optimizer->count(0) += 5;
    }
    train(rank, 16, {optimizer.get()});
    rank.seen = {static_cast<double>(optimizer->count(0))};
  });
  check_alike(ranks);
  CHECK(ranks[1].seen == std::vector<double>{23});
  CHECK(ranks[0].codes == (is_healthy ? Codes() : Codes{"replica-mismatch"}));
  CHECK(ranks[0].clean == 20);
}

TEST_CASE("check_model() finds NaN in the state of a program's own optimizer") {
  const int variant = GENERATE(0, 1, 2, 3);
  CAPTURE(variant);
  for (const Rank& rank : on_ranks([&](Rank& own) {
         RobustDataParallel& replica = own.start({.on_fault = OnFault::kWarn});
         const auto optimizer = own_optimizer(own, variant);
         train(own, 8, {optimizer.get()});
         own.seen.push_back(static_cast<double>(replica.check_model()));
         optimizer->momentum(3)[0].fill_(NAN);
         own.seen.push_back(static_cast<double>(replica.check_model()));
       })) {
    CHECK(rank.seen == std::vector<double>{1, 0});
  }
}

TEST_CASE("check_model() fails on all ranks until an update has taken a repaired count") {
  const bool is_count = GENERATE(true, false);
  const auto ranks = on_ranks([&](Rank& rank) {
    RobustDataParallel& replica = rank.start();
    const at::Tensor first = rank.model->parameters()[0];
    optim::Adam optimizer(rank.model->parameters());
    train(rank, 7, {&optimizer});
    auto& state =
        dynamic_cast<optim::AdamParamState&>(*optimizer.state().at(first.unsafeGetTensorImpl()));
    if (rank.number == 1 && is_count) state.step() ^= 1024;
    if (rank.number == 1 && !is_count) first.data()[0][0].add_(0.1);
    for (int turn = 0; turn < 2; ++turn) {
      train(rank, 1, {&optimizer});
      rank.seen.push_back(static_cast<double>(replica.check_model()));
    }
    rank.seen.push_back(static_cast<double>(state.step()));
  });
  check_alike(ranks);
  for (const Rank& rank : ranks) CHECK(rank.seen == std::vector<double>{is_count ? 0. : 1, 1, 9});
}

TEST_CASE("check_model() does not vouch for a repair beside numbers that it has not read") {
  for (const Rank& rank : on_ranks([](Rank& own) {
         RobustDataParallel& replica = own.start();
         WithSave optimizer(own.model->parameters());
         train(own, 8, {&optimizer});
         if (own.number == 1) optimizer.count(0) += 5;
         train(own, 1, {&optimizer});
         own.seen = {static_cast<double>(replica.check_model())};
       })) {
    CHECK(rank.seen == std::vector<double>{0});
  }
}

TEST_CASE("an optimizer may keep an infinite bound beside a scalar parameter") {
  struct WithBound : WithSave {
    using WithSave::WithSave;
    void save(OutputArchive& archive) const override {
      WithSave::save(archive);
      archive.write("bound", bound, /*is_buffer=*/true);
    }
    at::Tensor bound = at::full({}, INFINITY);
  };
  const auto ranks = on_ranks([](Rank& rank) {
    WithBound optimizer(rank.model->parameters());
    const at::Tensor temperature = rank.model->register_parameter("temperature", at::ones({}));
    RobustDataParallel& replica = rank.start();
    for (int step = 0; step < 13; ++step) {
      rank.model->zero_grad();
      replica.backward(rank.loss(step) * temperature);
      replica.step(optimizer);
    }
  });
  check_alike(ranks);
  CHECK(ranks[0].codes.empty());
  CHECK(ranks[0].clean == 10);
}

TEST_CASE("a state that cannot be read gives one warning, and makes no step clean") {
  const auto ranks = on_ranks([](Rank& rank) {
    rank.start();
    Secretive optimizer(rank.model->parameters());
    train(rank, 13, {&optimizer});
    rank.seen = {static_cast<double>(rank.replica->check_model())};
  });
  check_alike(ranks);
  CHECK(ranks[0].codes == Codes{"optimizer-unreadable"});
  CHECK(ranks[0].clean == std::nullopt);
  CHECK(ranks[0].seen == std::vector<double>{1});  // The program must still save.
}

TEST_CASE("an optimizer is not judged while float16 skips its first updates") {
  const auto ranks = on_ranks([](Rank& rank) {
    rank.start({.mixed_precision = {.compute = at::kHalf}});
    WithStates optimizer(rank.model->parameters());
    rank.replica->backward(rank.loss(0) * INFINITY);
    rank.replica->step(optimizer);
    train(rank, 7, {&optimizer});
  });
  check_alike(ranks);
  CHECK(ranks[0].codes.empty());
  CHECK(ranks[0].clean == 5);
}

TEST_CASE("each optimizer of a parameter is inspected and repaired") {
  const int shared = GENERATE(2, 6), damaged = GENERATE(0, 1);
  CAPTURE(shared, damaged);
  const auto ranks = on_ranks([&](Rank& rank) {
    RobustDataParallel& replica = rank.start({.on_fault = OnFault::kWarn});
    const std::vector<at::Tensor> all = rank.model->parameters();
    optim::Adam first(all), second(std::vector(all.begin(), all.begin() + shared));
    train(rank, 7, {&first, &second});
    const at::Tensor state = second_moment(damaged == 0 ? first : second, all[0]);
    if (rank.number == 2) state[0].mul_(100);
    train(rank, 16, {&first, &second});
    rank.seen.push_back(static_cast<double>(replica.last_clean_step().value_or(-1)));
    state[0].fill_(INFINITY);
    rank.seen.push_back(static_cast<double>(replica.check_model()));
  });
  check_alike(ranks);
  CHECK(ranks[0].seen == std::vector<double>{20, 0});
}

TEST_CASE("the state of an optimizer that has been replaced no longer counts") {
  const auto ranks = on_ranks([](Rank& rank) {
    rank.start();
    auto optimizer = std::make_unique<optim::Adam>(rank.model->parameters());
    train(rank, 3, {optimizer.get()});
    second_moment(*optimizer, rank.model->parameters()[0]).fill_(NAN);
    optimizer = std::make_unique<optim::Adam>(rank.model->parameters());
    train(rank, 10, {optimizer.get()});
  });
  check_alike(ranks);
  CHECK(ranks[0].codes.empty());
  CHECK(ranks[0].clean == 10);
}

TEST_CASE("L-BFGS survives an evaluation that is NaN, and a damaged replica") {
  const std::string fault = GENERATE("none", "non-finite-update", "replica-mismatch");
  CAPTURE(fault);
  const auto ranks = on_ranks([&](Rank& rank) {
    RobustDataParallel& replica = rank.start({.rule = Rule::parse("median")});
    optim::LBFGS optimizer(rank.model->parameters(), optim::LBFGSOptions(0.2).max_iter(3));
    const auto closure = [&] {
      optimizer.zero_grad();
      const bool is_nan = fault == "non-finite-update" && replica.steps() == 7;
      const at::Tensor loss = rank.loss(0);
      replica.backward(is_nan ? loss * NAN : loss);
      std::vector<at::Tensor> sum{loss.detach().view(1).clone()};
      rank.group->allreduce(sum)->wait();
      return sum[0][0] / kRanks;
    };
    for (int update = 0; update < 9; ++update) {
      if (fault == "replica-mismatch" && update == 2 && rank.number == 1)
        rank.model->parameters()[2].data()[0][0].add_(0.1);
      rank.seen.push_back(replica.step(optimizer, closure).item<double>());
    }
    ::torch::serialize::OutputArchive written;
    replica.save(written);
    std::stringstream file;
    written.save_to(file);
    InputArchive archive;
    archive.load_from(file);
    c10::IValue health;
    archive.read("byzccl_health", health);
    if (health.toStringRef().find("\"optimizer_steps\":9") == std::string::npos)
      rank.error = health.toStringRef();
  });
  check_alike(ranks);
  CHECK(ranks[0].seen.back() < 0.8 * ranks[0].seen.front());
  CHECK(ranks[0].codes == (fault == "none" ? Codes() : Codes{fault}));
  CHECK(ranks[0].clean >= 20);
}

}  // namespace
}  // namespace byzccl::torch::small_job::optimizers_test
