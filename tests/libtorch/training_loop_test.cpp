// SPDX-License-Identifier: MIT
// RobustDataParallel and the operator in programs without Python. The ranks are threads.

#include <sys/wait.h>
#include <torch/csrc/autograd/autograd.h>
#include <torch/nn/modules/container/sequential.h>
#include <torch/nn/modules/embedding.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/sgd.h>
#include <torch/serialize.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <byzccl/attack_transport.hpp>
#include <byzccl/local_transport.hpp>
#include <byzccl_data_parallel.hpp>
#include <cmath>
#include <filesystem>
#include <fstream>
#include <future>
#include <latch>
#include <list>
#include <sstream>
#include <string>
#include <torch/csrc/distributed/c10d/GroupRegistry.hpp>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <vector>

#include "csrc/recovery/members.hpp"

#include "catch_beside_torch.hpp"

namespace byzccl::torch::loop_test {
namespace {

namespace nn = ::torch::nn;
using Group = c10::intrusive_ptr<c10d::ProcessGroup>;
constexpr int kRanks = 3;

DataParallelOptions recipe(Threat threat = Threat::kFaults) {
  return DataParallelOptions::against(threat, {.ranks = kRanks});
}

/// Threads share torch's generator, so the data are computed.
at::Tensor wave(at::IntArrayRef shape, int seed) {
  const at::Tensor index = at::arange(c10::multiply_integers(shape), at::kDouble) + 997 * seed;
  return index.square().sin().view(shape).to(at::kFloat);
}

/// One rank's training loop. Its first bias begins frozen.
struct Loop {
  Loop() {
    for (const at::Tensor& each : model->parameters())
      each.detach().copy_(wave(each.sizes(), 1) / 4);
    parameter("0.bias").requires_grad_(false);
  }

  at::Tensor parameter(const std::string& name) const { return model->named_parameters()[name]; }
  at::Tensor weights() const {
    std::vector<at::Tensor> all = model->parameters();
    for (at::Tensor& each : all) each = each.detach().flatten();
    return at::cat(all);
  }
  at::Tensor loss_of(int whose) {
    const at::Tensor x = wave({64, 8}, kRanks * step + whose).to(parameter("0.bias").dtype());
    return at::mse_loss(model->forward(x), x.slice(1, 0, 4));
  }
  at::Tensor loss() { return loss_of(rank); }

  void start(DataParallelOptions options) {
    options.bucket_bytes = 128;
    options.communicator.warn = [this](const std::string& text) {
      if (text.find(" late (") == std::string::npos) warnings.push_back(text);
    };
    replica.emplace(model, group, std::move(options));
  }
  /// Without a replica, this is plain torch on the data of all ranks.
  void train(int steps) {
    for (const int end = step + steps; step < end; ++step) {
      optimizer.zero_grad();
      if (replica) {
        (loss() / 2).backward();
        replica->backward(loss() / 2);
      } else {
        ((loss_of(0) + loss_of(1) + loss_of(2)) / kRanks).backward();
      }
      optimizer.step();
    }
  }
  void reload() {
    std::stringstream checkpoint;
    ::torch::save(model, checkpoint);
    ::torch::load(model, checkpoint);
  }
  void bypass() {
    optimizer.zero_grad();
    loss().backward();
    optimizer.step();
  }

  int rank = 0, step = 0;
  Group group;
  nn::Sequential model{nn::Linear(8, 8), nn::Linear(8, 4)};
  ::torch::optim::SGD optimizer{model->parameters(), 0.1};
  std::vector<std::string> warnings;
  std::string error;
  std::optional<RobustDataParallel> replica;
};

using Loops = std::vector<Loop>;
using Action = std::function<void(Loop&)>;

Loops on_ranks(const Action& body) {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  Loops loops(kRanks);
  std::array<std::future<void>, kRanks> threads;
  for (int rank = 0; rank < kRanks; ++rank) {
    threads[rank] = std::async(std::launch::async, [&, rank] {
      Loop& loop = loops[rank];
      loop.rank = rank;
      loop.group = make_process_group(store, rank, kRanks, std::chrono::minutes(5));
      try {
        body(loop);
      } catch (const Error& error) {
        loop.error = error.what();
      }
    });
  }
  for (auto& thread : threads) thread.get();
  return loops;
}

void check_contains(const std::string& text, const std::string& part) {
  CAPTURE(text, part);
  CHECK(text.find(part) != std::string::npos);
}

void check_equal(const Loops& loops) {
  for (const Loop& loop : loops) {
    CAPTURE(loop.error);
    CHECK(loop.error.empty());
    CHECK(loop.weights().equal(loops[0].weights()));
  }
}

TEST_CASE("a module that is loaded, cast, frozen and unfrozen trains as under plain torch") {
  const at::ScalarType type = GENERATE(at::kDouble, at::kBFloat16);
  const int variant = GENERATE(0, 1, 2, 3);
  CAPTURE(variant, c10::toString(type));
  const auto program = [&](Loop& loop) {
    for (int turn = 0; turn < 3; ++turn) {  // The Reducer orders its buckets after the first step.
      if (loop.rank == turn) loop.reload();
      loop.train(1);
    }
    loop.parameter("0.bias").requires_grad_(true);
    loop.train(2);
    loop.model->to(type);
    loop.train(2);
    loop.parameter("1.weight").requires_grad_(false);
    loop.train(3);
  };
  Loops loops = on_ranks([&](Loop& loop) {
    DataParallelOptions options = recipe(variant == 1 ? Threat::kAttackers : Threat::kFaults);
    options.survive = variant == 2;
    options.find_unused_parameters = variant == 3;
    options.verify = {.every = 4};
    loop.start(options);
    program(loop);
  });
  check_equal(loops);
  Loop plain;
  program(plain);
  CHECK(loops[0].weights().allclose(plain.weights(), 0, type == at::kDouble ? 1e-6 : 0x1p-8));
  CHECK(loops[0].replica->hook().counts().steps == 10);
  CHECK(loops[0].replica->last_clean_step() == 8);
  loops[0].replica.reset();
  CAPTURE(loops[0].warnings);
  CHECK(loops[0].warnings.empty());
}

TEST_CASE("the gradient of a sparse embedding is reduced, also after a cast") {
  std::array<at::Tensor, kRanks> gradients;
  check_equal(on_ranks([&](Loop& loop) {
    nn::Embedding table(nn::EmbeddingOptions(4, 2).sparse(true));
    RobustDataParallel replica(table, loop.group, {.rule = Rule::parse("mean")});
    for (const at::ScalarType type : {at::kFloat, at::kDouble}) {
      table->zero_grad();
      table->to(type);
      replica.backward(table->forward(at::tensor({loop.rank, 3})).sum() * kRanks);
    }
    gradients.at(loop.rank) = table->weight.grad();
  }));
  for (const at::Tensor& each : gradients)
    CHECK(each.equal(at::tensor({1.0, 1.0, 1.0, 3.0}).unsqueeze(1).expand({4, 2})));
}

TEST_CASE("a last search that fails gives a warning") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.model->register_buffer("strided", at::ones({4, 2}).select(1, 0));
    loop.start(recipe());
    loop.train(2);
    // The search copies that buffer, and no operator has a kernel for this key.
    const c10::impl::IncludeDispatchKeyGuard broken(c10::DispatchKey::TESTING_ONLY_GenericMode);
    loop.replica->close();
  });
  check_equal(loops);
  for (const Loop& loop : loops) {
    REQUIRE(loop.warnings.size() == 1);
    check_contains(loop.warnings.front(), "[model-not-searched]");
  }
}

TEST_CASE("gradients that would stay unreduced cause an error that names the cause") {
  const std::vector<std::pair<const char*, Action>> mistakes{
      {"never reduced",
       [](Loop& loop) {
         loop.reload();
         loop.bypass();
         loop.bypass();
         loop.train(2);
       }},
      {"never reduced",
       [](Loop& loop) {
         if (loop.rank == 0) loop.bypass();
         loop.train(1);
       }},
      {"2.weight was added",
       [](Loop& loop) {
         if (loop.rank == 0) loop.model->push_back(nn::Linear(4, 4));
         loop.train(1);
       }},
      {"1.bias got the shape [1]",
       [](Loop& loop) {
         loop.parameter("1.bias").set_data(at::ones({1}));
         loop.replica->backward(loop.parameter("0.weight").sum());
       }},
      {"does not depend on 0.weight",
       [](Loop& loop) {
         loop.replica->backward(loop.rank == 0 ? loop.parameter("1.bias").sum() : loop.loss());
       }},
      {"depends on no parameter", [](Loop& loop) { loop.replica->backward(Loop().loss()); }},
      {"between the forward and the backward pass",
       [](Loop& loop) {
         at::Tensor loss = at::zeros({});
         for (const at::Tensor& each : loop.model->parameters()) loss = loss + each.sum();
         loop.reload();
         loop.replica->backward(loss);
       }},
      {"matches no parameter", [](Loop& loop) { loop.start({.may_differ = {"experts"}}); }}};
  for (const auto& mistake : mistakes) {
    std::latch has_trained(kRanks);  // ProcessGroup::barrier() shares a tensor between threads.
    const Loops loops = on_ranks([&](Loop& loop) {
      loop.start(recipe());
      loop.train(1);
      has_trained.arrive_and_wait();
      mistake.second(loop);
    });
    check_contains(loops[0].error, mistake.first);
    for (const Loop& loop : loops) CHECK(!loop.error.empty());
  }
}

TEST_CASE("a bypass in the last step causes a warning") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start(recipe());
    loop.bypass();
    loop.replica.reset();
    loop.bypass();  // The hooks are gone.
  });
  REQUIRE(loops[0].warnings.size() == 1);
  check_contains(loops[0].warnings.front(), "[reduction-bypassed]");
}

TEST_CASE("a loop with local updates goes on with one warning if the replicas are equal again") {
  const bool is_on_all_ranks = GENERATE(true, false);
  const Loops loops = on_ranks([&](Loop& loop) {
    loop.start(recipe());
    loop.train(2);
    for (int step = 0; step < 4 && (is_on_all_ranks || loop.rank == 0); ++step) loop.bypass();
    for (const at::Tensor& each : loop.model->parameters()) {
      std::vector<at::Tensor> values{each.detach()};
      loop.group->broadcast(values, {.rootRank = 1})->wait();
    }
    loop.train(2);
  });
  for (const Loop& loop : loops) {
    CHECK(loop.error.empty());
    CHECK(loop.weights().equal(loops[0].weights()));
  }
  REQUIRE(loops[0].warnings.size() == 1);
  check_contains(loops[0].warnings.front(), "[reduction-bypassed]");
}

TEST_CASE("a loop may undo its local updates after the reduction") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start(recipe());
    const at::Tensor weight = loop.parameter("0.weight");
    for (int step = 0; step < 3; ++step) {
      const at::Tensor saved = weight.detach().clone();
      loop.optimizer.zero_grad();
      loop.loss().backward();
      weight.detach().add_(weight.grad(), 0.05);
      loop.optimizer.zero_grad();
      loop.replica->backward(loop.loss());
      weight.detach().copy_(saved);
      loop.optimizer.step();
    }
    loop.train(2);
  });
  for (const Loop& loop : loops) {
    CAPTURE(loop.warnings);
    CHECK(loop.error.empty());
    // The first check sees the changed weights, which rank 0 reports, but that stops nothing.
    CHECK(loop.warnings.size() == (loop.rank == 0 ? 2 : 1));
    CHECK(loop.weights().equal(loops[0].weights()));
  }
}

TEST_CASE("local passes that leave the replicas equal are no mistake") {
  const Threat threat = GENERATE(Threat::kFaults, Threat::kAttackers);
  check_equal(on_ranks([&](Loop& loop) {
    loop.start(recipe(threat));
    if (loop.rank == 0) loop.loss().backward();
    loop.parameter("0.weight").detach().mul_(0.5);  // The checkpoint has other values.
    loop.reload();
    for (int step = 0; step < 4; ++step) {
      if (loop.rank == 1) loop.loss().backward();  // as for the discriminator of a GAN
      loop.optimizer.zero_grad(/*set_to_none=*/step < 2);
      loop.replica->backward(loop.loss());
      if (loop.rank == 2) ::torch::autograd::grad({loop.loss()}, {loop.parameter("1.bias")});
      if (step == 2) loop.parameter("1.bias").square().sum().backward();
      loop.optimizer.step();
    }
  }));
}

TEST_CASE("parameters that may differ are not compared") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start({.verify = VerifierOptions{.every = 2}, .may_differ = {"0", "1.*"}});
    loop.bypass();
    loop.train(4);
  });
  CHECK(!loops[0].weights().equal(loops[1].weights()));
  CHECK(loops[0].replica->last_clean_step() == 2);
}

TEST_CASE("values that only one rank has loaded stay, and no step is clean") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start({.rule = Rule::parse("median"), .verify = VerifierOptions{.every = 2}});
    if (loop.rank == 0) loop.parameter("1.bias").detach().add_(1);
    loop.train(6);
  });
  CHECK((loops[0].weights() - loops[1].weights()).max().item<double>() > 0.99);
  for (const Loop& loop : loops) CHECK(!loop.replica->last_clean_step());
}

TEST_CASE("replicas that split in the last check get their warning when the loop closes") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start({.rule = Rule::parse("median"), .verify = VerifierOptions{.every = 2}});
    for (; loop.step < 3; ++loop.step) {
      if (loop.step == 2)
        *loop.parameter("1.bias").data_ptr<float>() += static_cast<float>(loop.rank) / 2;
      loop.optimizer.zero_grad();
      loop.replica->backward(loop.loss());
      loop.replica->step(loop.optimizer);
    }
    loop.replica->close();
  });
  CAPTURE(loops[0].warnings);
  REQUIRE(loops[0].warnings.size() == 1);
  check_contains(loops[0].warnings.front(), "[replicas-split]");
  for (const Loop& loop : loops) {
    CHECK(loop.error.empty());
    CHECK(loop.replica->last_clean_step() == 0);
  }
}

TEST_CASE("check_model() repairs a replica without periodic checks, also after a missed call") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start(recipe());
    loop.train(2);
    try {
      if (loop.rank == 0) loop.replica->check_model(std::chrono::milliseconds(50));
    } catch (const Error& error) {
      loop.warnings.emplace_back(error.what());
    }
    loop.train(1);
    *loop.parameter("1.bias").data_ptr<float>() += loop.rank == 1 ? 0.5f : 0;
    if (!loop.replica->check_model()) loop.error = "the model has not passed";
  });
  check_equal(loops);
  CAPTURE(loops[0].warnings);
  REQUIRE(loops[0].warnings.size() == 2);
  check_contains(loops[0].warnings.front(), "did not join");
  check_contains(loops[0].warnings.back(), "[replica-mismatch]");
}

TEST_CASE("a repair covers master weights and ruined statistics, and no rank's own values") {
  const bool is_periodic = GENERATE(false, true);
  const Loops loops = on_ranks([&](Loop& loop) {
    const at::Tensor mean = loop.model->register_buffer("running_mean", at::zeros({4}));
    loop.model->to(at::kBFloat16);
    const std::vector<at::Tensor> weights{loop.parameter("0.weight"), loop.parameter("1.weight"),
                                          loop.parameter("1.bias")};
    std::vector<at::Tensor> masters = weights;
    for (at::Tensor& each : masters) each = each.detach().to(at::kFloat);
    ::torch::optim::SGD optimizer(masters, ::torch::optim::SGDOptions(0.1).momentum(0.9));
    DataParallelOptions options = recipe();
    options.verify = VerifierOptions{.every = 4};
    options.robust_buffers = false;
    loop.start(options);
    mean.copy_(wave({4}, loop.rank));
    for (; loop.step < 10; ++loop.step) {
      loop.model->zero_grad();
      loop.replica->backward(loop.loss());
      for (int i = 0; i < 3; ++i) masters[i].mutable_grad() = weights[i].grad().to(at::kFloat);
      loop.replica->step(optimizer);
      for (int i = 0; i < 3; ++i) weights[i].detach().copy_(masters[i]);
      if (loop.rank != 1 || loop.step != (is_periodic ? 1 : 9)) continue;
      *masters[0].data_ptr<float>() += 0.05F;
      mean[0].fill_(1e4);
    }
    if (!is_periodic) loop.replica->check_model();
    if (loop.replica->last_clean_step() != 8) loop.error = "step 8 is not clean";
    if (mean.equal(wave({4}, loop.rank).to(at::kBFloat16)) == (loop.rank == 1) ||
        mean.abs().max().item<float>() > 1)
      loop.error = "the rank has the wrong statistics";
    loop.parameter("0.weight").set_data(masters[0]);  // for the comparison
  });
  check_equal(loops);
  CAPTURE(loops[0].warnings);
  REQUIRE(loops[0].warnings.size() == 1);
  check_contains(loops[0].warnings.front(), "[replica-mismatch]");
}

/// A run log that lasts as long as this object.
struct Log {
  ~Log() {
    std::error_code ignored;
    std::filesystem::remove(path, ignored);
  }
  std::string text() const { return (std::ostringstream() << std::ifstream(path).rdbuf()).str(); }

  std::string path = std::filesystem::temp_directory_path() / concat("byzccl-loop-", getpid());
};

TEST_CASE("check_model() and close() take in the check of the last step, and end no later one") {
  const Log log;
  const Loops loops = on_ranks([&](Loop& loop) {
    DataParallelOptions options{.verify = VerifierOptions{.every = 2}};
    options.log = log.path;
    loop.start(options);
    for (int step = 0; step < 4; ++step) {
      loop.train(1);
      if (!loop.replica->check_model() || loop.replica->last_clean_step() != step - step % 2)
        loop.error = concat("step ", step, " was not judged");
    }
    loop.train(1);
    loop.replica->close();
  });
  check_equal(loops);
  for (const Loop& loop : loops) CHECK(loop.replica->last_clean_step() == 4);
  CHECK(loops[0].replica->metrics().at("byzccl/checks") == 3);
  check_contains(log.text(), R"("step":4,"sound":true)");
  check_contains(log.text(), R"("step":5,"sound":false)");
}

TEST_CASE("a forked child that destroys its replica leaves the log alone") {
  const Log log;
  Loops loops = on_ranks([&](Loop& loop) {
    DataParallelOptions options;
    options.log = log.path;
    loop.start(options);
    loop.train(3);
  });
  const pid_t child = fork();
  if (child == 0) {
    loops[0].replica->close();
    loops[0].replica.reset();
    _exit(0);
  }
  int status = -1;
  waitpid(child, &status, 0);
  CHECK(status == 0);
  check_contains(log.text(), R"("event":"start")");
  CHECK(log.text().find(R"("event":"end")") == std::string::npos);
}

TEST_CASE("a resumed step is not clean, because its check cannot know the optimizer's state") {
  const Loops loops = on_ranks([](Loop& loop) {
    const auto train = [&loop](int steps) {
      for (int i = 0; i < steps; ++i) {
        loop.optimizer.zero_grad();
        loop.replica->backward(loop.loss());
        loop.replica->step(loop.optimizer);
      }
    };
    loop.start({.rule = Rule::parse("mean"), .verify = VerifierOptions{.every = 4}});
    train(4);
    std::stringstream file;
    ::torch::serialize::OutputArchive saved;
    loop.replica->save(saved);
    saved.save_to(file);
    ::torch::serialize::InputArchive loaded;
    loaded.load_from(file);
    loop.replica->load(loaded);
    train(3);
    if (loop.replica->last_clean_step() != 0) loop.error = "the resumed step is clean";
    train(4);
  });
  check_equal(loops);
  for (const Loop& loop : loops) CHECK(loop.replica->last_clean_step() == 8);
}

TEST_CASE("an exception of `warn` comes only after the ranks have repaired a replica") {
  const Loops loops = on_ranks([](Loop& loop) {
    DataParallelOptions options = recipe();
    options.verify = VerifierOptions{.every = 2};
    options.communicator.on_warning = [](const Warning& warning) {
      if (warning.code == "replica-mismatch") throw std::runtime_error(warning.code);
    };
    loop.start(options);
    for (int step = 0; step < 7; ++step) {
      if (step == 3) *loop.parameter("1.bias").data_ptr<float>() += loop.rank == 1 ? 0.5f : 0;
      loop.optimizer.zero_grad();
      try {
        loop.replica->backward(loop.loss());
      } catch (const std::runtime_error& error) {
        loop.warnings.emplace_back(error.what());
      }
      loop.replica->step(loop.optimizer);
    }
  });
  check_equal(loops);
  CHECK(loops[0].warnings == std::vector<std::string>{"replica-mismatch"});
}

TEST_CASE("suspects cannot be ignored without enforce") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start({.enforce = false, .watch = {.policy = health::WatchOptions::Policy::kIgnore}});
  });
  for (const Loop& loop : loops) check_contains(loop.error, "enforce");
}

TEST_CASE("a check that has seen no backward pass does not pass") {
  const Loops loops = on_ranks([](Loop& loop) {
    loop.start({.rule = Rule::parse("mean"), .verify = VerifierOptions{.every = 2}});
    loop.train(3);
    for (int step = 0; step < 6; ++step)
      std::async(std::launch::async, [&] { loop.train(1); }).get();
  });
  for (const Loop& loop : loops) CHECK(loop.replica->last_clean_step() == 2);
  CAPTURE(loops[0].warnings);
  REQUIRE(!loops[0].warnings.empty());
  check_contains(loops[0].warnings.front(), "it has not seen the backward pass");
}

TEST_CASE("a loop without guard_update() is warned of a result that is not finite") {
  const bool guards = GENERATE(false, true);
  const Loops loops = on_ranks([&](Loop& loop) {
    loop.start({.on_fault = OnFault::kWarn});
    for (int step = 0; step < 4; ++step) {
      loop.optimizer.zero_grad();
      loop.replica->backward(loop.loss() * (step == 1 && loop.rank > 0 ? NAN : 1));
      if (guards) loop.replica->guard_update();
      loop.optimizer.step();
    }
  });
  const auto is_advice = [](const std::string& text) {
    return text.starts_with("[non-finite-ung");
  };
  CAPTURE(loops[0].warnings);
  CHECK(std::ranges::count_if(loops[0].warnings, is_advice) == (guards ? 0 : 1));
}

TEST_CASE("gradients that stay NaN stop a loop only if they are the majority or others are lost") {
  struct Case {
    std::vector<std::string> broken;
    std::vector<std::vector<std::string>> optimizers;
    bool loses_weight = false;
    bool stops = false;
  };
  const std::vector<Case> cases{
      {{"1.bias"}, {{"1.bias"}, {"0.weight", "1.weight"}}, false, false},
      {{"1.bias"}, {{"1.bias"}, {"0.weight", "1.weight"}}, true, true},
      {{"1.bias", "1.weight"}, {{"1.bias"}, {"0.weight", "1.weight"}}, false, true},
      {{"1.bias", "1.weight"}, {{"1.bias"}, {"0.weight"}}, false, false}};
  const int index = GENERATE(0, 1, 2, 3);
  CAPTURE(index);
  const Case& tried = cases[index];
  const Loops loops = on_ranks([&](Loop& loop) {
    std::list<::torch::optim::SGD> optimizers;
    for (const std::vector<std::string>& names : tried.optimizers) {
      std::vector<at::Tensor> parameters;
      parameters.reserve(names.size());
      for (const std::string& name : names) parameters.push_back(loop.parameter(name));
      optimizers.emplace_back(parameters, 0.1);
    }
    DataParallelOptions options = recipe();
    options.verify = VerifierOptions{.every = 10};
    options.on_fault = OnFault::kThrowIfDamaged;
    loop.start(options);
    for (; loop.step < 90; ++loop.step) {
      loop.model->zero_grad();
      at::Tensor loss = loop.loss();
      for (const std::string& name : tried.broken) loss = loss + loop.parameter(name).sum() * NAN;
      loop.replica->backward(loss);
      if (tried.loses_weight && loop.step >= 15) loop.parameter("0.weight").grad().fill_(NAN);
      for (auto& optimizer : optimizers) loop.replica->step(optimizer);
    }
    loop.replica->close();
  });
  if (tried.stops) {
    for (const Loop& loop : loops) check_contains(loop.error, "updates-lost");
  } else {
    check_equal(loops);
    CHECK(loops[0].replica->last_clean_step() == 80);
  }
}

TEST_CASE("faulty voters and those that the program ignores stay out together") {
  Loops loops = on_ranks([](Loop& loop) {
    loop.start(recipe());
    ReducerHook& hook = loop.replica->hook();
    hook.ignore({2});
    if (hook.exclude_faulty(1, 1)) throw Error("two voters are out, although f is 1");
    if (!hook.exclude_faulty(2, 1)) throw Error("an ignored voter was not excluded");
    hook.ignore({});
    loop.train(1);
  });
  for (Loop& loop : loops) {
    CHECK(loop.error.empty());
    CHECK(loop.replica->hook().report()->participating == std::vector{0, 1});
  }
}

TEST_CASE("with only a rule, the later buckets of a repeated step have no header") {
  std::vector<std::int64_t> sent;
  check_equal(on_ranks([&](Loop& loop) {
    for (int i = 0; i < 3; ++i) {
      const nn::Linear layer(i == 0 ? 4 : 8, i == 2 ? 4 : 8);
      for (const at::Tensor& each : layer->parameters()) each.detach().copy_(wave(each.sizes(), i));
      loop.model->push_back(layer);
    }
    loop.start({.rule = Rule::parse("mda(f=1)")});
    for (int step = 0; step < 3; ++step) {  // The Reducer orders its buckets after the first.
      loop.train(1);
      if (loop.rank == 0) sent.push_back(loop.replica->hook().report()->bytes_sent);
    }
  }));
  constexpr std::int64_t kBuckets = 5, kHeader = 512;
  constexpr std::int64_t kHeadersAndEchoes = (kHeader + kRanks) * (kRanks - 1);
  CHECK(sent.at(1) - sent.at(2) == (kBuckets - 1) * kHeadersAndEchoes);
}

TEST_CASE("the recipe against faults discards a sum that a link has damaged") {
  const bool alters_results = GENERATE(false, true);
  std::atomic<bool> strikes = false;
  auto transports = local_transports(kRanks);
  transports[1] = defective_transport(
      transports[1],
      {[&](std::int64_t elements) { return strikes && elements > 0; },
       [](std::span<std::byte> bytes, DType) { bytes[3] ^= std::byte{0x40}; }, alters_results});
  Loops loops = on_ranks([&](Loop& loop) {
    DataParallelOptions options = recipe();
    options.verify = {.every = 4};
    loop.start(options);
    Communicator& communicator = loop.replica->communicator();
    communicator.go_on(*communicator.members(), transports[loop.rank], 0);
    for (int step = 0; step < 6; ++step) {
      if (loop.rank == 1) strikes = step == 2;
      loop.train(1);
    }
  });
  check_equal(loops);
  Loop plain;
  plain.train(2);
  ++plain.step;
  plain.train(3);
  CHECK(loops[0].weights().allclose(plain.weights(), 0, 1e-6));
  for (Loop& loop : loops) {
    CHECK(loop.replica->hook().counts().discarded_sums == 1);
    CHECK(loop.replica->wrong_collectives().size() == 1);
    CHECK(loop.replica->last_clean_step() == 4);
  }
  REQUIRE(loops[0].warnings.size() == 1);
  check_contains(loops[0].warnings.front(), "[sum-discarded] step 2");
}

TEST_CASE("gradients above the ceiling on more than f ranks cause one warning") {
  const Threat threat = GENERATE(Threat::kFaults, Threat::kAttackers);
  const bool is_raised = GENERATE(false, true);
  const Loops loops = on_ranks([&](Loop& loop) {
    DataParallelOptions options = recipe(threat);
    options.ceiling = is_raised ? 1e9 : 500;  // The default rises, because these gradients agree.
    loop.start(options);
    for (; loop.step < 16; ++loop.step) {
      loop.optimizer.zero_grad();
      loop.replica->backward(loop.loss() * (loop.step == 10 + 2 * loop.rank ? 1e5 : 1));
    }
  });
  check_equal(loops);
  const auto is_of_ceiling = [](const auto& text) { return text.starts_with("[above-ceiling]"); };
  CHECK(std::ranges::count_if(loops[0].warnings, is_of_ceiling) == (is_raised ? 0 : 1));
}

TEST_CASE("a TorchScript module with tied parameters is reduced") {
  std::vector<::torch::jit::Module> modules;
  for (int rank = 0; rank < kRanks; ++rank) {
    auto& module = modules.emplace_back("Scaled");
    const at::Tensor weight = at::ones({4}).requires_grad_();
    module.register_parameter("weight", weight, /*is_buffer=*/false);
    module.register_parameter("tied", weight, /*is_buffer=*/false);
    module.register_buffer("scale", at::full({4}, 1.0 + rank));
    module.define("def forward(self, x):\n  return (self.weight + self.tied) * self.scale * x\n");
  }
  on_ranks([&](Loop& loop) {
    auto& module = modules[loop.rank];
    loop.replica.emplace(module, loop.group, Threat::kFaults);
    module.to(at::kDouble);
    for (int step = 0; step < 3; ++step)
      loop.replica->backward(module({at::full({4}, 4.0 + loop.rank)}).toTensor().sum());
  });
  for (const auto& module : modules)
    CHECK(module.attr("weight").toTensor().grad().allclose(at::full({4}, 30, at::kDouble)));
}

TEST_CASE("the operator all_reduce runs without Python") {
  const auto op = c10::Dispatcher::singleton().findSchemaOrThrow("byzccl::all_reduce", "");
  const auto reduce = [&](c10::Stack stack, const ::torch::jit::Kwargs& keywords = {}) {
    op.schema().checkAndNormalizeInputs(stack, keywords);
    op.callBoxed(stack);
    return stack.front().toTensor();
  };
  const at::Tensor inputs = wave({kRanks, 4, 5}, 0).transpose(1, 2), before = inputs.clone();
  std::array<at::Tensor, kRanks> medians, means;
  const Loops loops = on_ranks([&](Loop& loop) {
    const std::string name = concat("group of ", loop.rank);
    const at::Tensor own = inputs[loop.rank];
    c10d::register_process_group(name, loop.group);
    try {
      reduce({own, loop.rank == 0 ? "kurm(f=0)" : "median", name});
    } catch (const Error& error) {
      loop.error = error.what();
    }
    medians[loop.rank] = reduce({own, "median", name});
    means[loop.rank] =
        reduce({own, "mean", name},
               {{"algorithm", "ring"}, {"timeout", 200.0}, {"participating", loop.rank > 0}});
    forget(loop.group);
    c10d::unregister_process_group(name);
  });
  for (const Loop& loop : loops) {
    check_contains(loop.error, "kurm");
    CHECK(medians[loop.rank].equal(std::get<0>(before.median(0))));
    CHECK(means[loop.rank].allclose(before.slice(0, 1).mean(0)));
  }
  CHECK(inputs.equal(before));
  CHECK_THROWS_AS(reduce({inputs, "mean", "no such group"}), InvalidArgument);
}

}  // namespace
}  // namespace byzccl::torch::loop_test
