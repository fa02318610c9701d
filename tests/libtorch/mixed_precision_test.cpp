// SPDX-License-Identifier: MIT
// MixedPrecision in a C++ loop. The scenarios compare it with Python's GradScaler.

#include <ATen/autocast_mode.h>
#include <torch/optim/adam.h>
#include <torch/optim/sgd.h>
#include <torch/serialize/archive.h>

#include <cmath>
#include <sstream>

#include "small_job.hpp"

namespace byzccl::torch::small_job::mixed_precision_test {
namespace {

namespace optim = ::torch::optim;
using Numbers = std::vector<double>;

DataParallelOptions in_float16(double scale, std::int64_t growth_interval = 2000) {
  return {.mixed_precision = {.compute = at::kHalf,
                              .initial_loss_scale = scale,
                              .growth_interval = growth_interval}};
}

at::Tensor cast_loss(Rank& rank, std::int64_t batch) {
  return rank.replica->autocast([&] { return rank.loss(batch); });
}

bool take_step(Rank& rank, optim::Optimizer& optimizer, double factor = 1) {
  optimizer.zero_grad();
  rank.replica->backward(cast_loss(rank, rank.replica->steps()) * factor);
  return rank.replica->step(optimizer);
}

double relative_error(const at::Tensor& found, const at::Tensor& wanted) {
  return ((found - wanted).norm() / wanted.norm()).item<double>();
}

TEST_CASE("autocast() computes in the chosen dtype, and leaves the thread as it was") {
  const at::ScalarType type = GENERATE(at::kFloat, at::kBFloat16, at::kHalf);
  for (const Rank& rank : on_ranks([&](Rank& own) {
         const auto& replica = own.start({.mixed_precision = {.compute = type}});
         const auto forward = [&] { return own.model->forward(wave({2, 8}, 0)); };
         const at::Tensor before = replica.autocast(forward);
         own.model->parameters().back().data().add_(1);  // No cast of it may be in the cache.
         own.seen = {static_cast<double>(before.scalar_type() == type),
                     (replica.autocast(forward) - before).mean().round().item<double>(),
                     static_cast<double>(at::autocast::is_autocast_enabled(at::kCPU))};
       })) {
    CHECK(rank.seen == Numbers{1, 1, 0});
  }
}

TEST_CASE("the program sees true gradients, which would underflow without the loss scale") {
  const auto gradients = [](const DataParallelOptions& options, bool reduces_each_pass) {
    at::Tensor found;
    const auto ranks = on_ranks([&](Rank& rank) {
      RobustDataParallel& replica = rank.start(options);
      const at::Tensor outside = at::ones({}).requires_grad_();
      const auto loss = [&](int pass) { return cast_loss(rank, pass) * outside * 1e-8; };
      reduces_each_pass ? replica.backward(loss(0)) : replica.accumulate(loss(0));
      replica.backward(loss(1));
      if (rank.number == 0)
        found =
            at::cat({rank.model->parameters()[0].grad().flatten(), outside.grad().view(1) / 50});
    });
    CHECK(ranks[0].codes.empty());
    return found;
  };
  const at::Tensor wanted = gradients({}, false);
  CHECK(relative_error(gradients(in_float16(0x1p32), false), wanted) < 2e-3);
  CHECK(relative_error(gradients(in_float16(0x1p32), true), wanted) < 2e-3);
  CHECK(relative_error(gradients(in_float16(1), false), wanted) > 0.5);
}

TEST_CASE("a pass without the loss scale gives the right gradient, and a warning") {
  const auto train = [](bool is_plain) {
    return on_ranks([&](Rank& rank) {
      RobustDataParallel& replica = rank.start(in_float16(1024));
      optim::SGD optimizer(rank.model->parameters(), 1);
      cast_loss(rank, 2).backward();  // It does not count, because its gradients are cleared.
      optimizer.zero_grad();
      is_plain ? cast_loss(rank, 0).backward() : replica.accumulate(cast_loss(rank, 0));
      replica.backward(cast_loss(rank, 1));
      replica.step(optimizer);
    });
  };
  const std::vector<Rank> plain = train(true), scaled = train(false);
  CHECK(relative_error(plain[0].weights(), scaled[0].weights()) < 1e-3);
  CHECK(plain[0].codes == std::vector<std::string>{"pass-not-scaled"});
  CHECK(scaled[0].codes.empty());
}

TEST_CASE("an overflow skips the update of its optimizer, and halves the scale once") {
  const auto ranks = on_ranks([](Rank& rank) {
    RobustDataParallel& replica = rank.start(in_float16(1024, /*growth_interval=*/2));
    const std::vector<at::Tensor> all = rank.model->parameters();
    optim::SGD first(std::vector(all.begin(), all.begin() + 2), 0.1),
        second(std::vector(all.begin() + 2, all.end()), 0.1);
    for (int step = 0; step < 5; ++step) {
      rank.model->zero_grad();
      replica.backward(cast_loss(rank, step) * (step == 2 ? 1e9 : 1));
      if (step == 4) all.back().grad().fill_(INFINITY);
      const int updates =
          static_cast<int>(replica.step(first)) + static_cast<int>(replica.step(second));
      rank.seen.insert(rank.seen.end(), {static_cast<double>(updates), replica.loss_scale()});
    }
  });
  check_alike(ranks);
  CHECK(ranks[0].seen == Numbers{2, 1024, 2, 2048, 0, 1024, 2, 1024, 1, 512});
  CHECK(ranks[0].codes.empty());
}

TEST_CASE("a gradient that no replica reduces does not change the scale") {
  for (const Rank& rank : on_ranks([](Rank& own) {
         RobustDataParallel& replica = own.start(in_float16(1024));
         const at::Tensor outside = at::ones({}).requires_grad_();
         optim::SGD optimizer(std::vector{outside}, 0.1);
         replica.backward(cast_loss(own, 0) + outside * (own.number == 1 ? INFINITY : 0));
         replica.step(optimizer);
         own.seen = {replica.loss_scale(), outside.item<double>()};
       })) {
    CHECK(rank.seen == Numbers{1024, 1});
  }
}

TEST_CASE("step() clips the true gradient") {
  const at::ScalarType type = GENERATE(at::kFloat, at::kBFloat16, at::kHalf);
  for (const Rank& rank : on_ranks([&](Rank& own) {
         own.start({.mixed_precision = {.compute = type, .clip_norm = 0.01}});
         optim::SGD optimizer(own.model->parameters(), 1);
         for (const double factor : {1.0, 1e-3}) {
           const at::Tensor before = own.weights();
           take_step(own, optimizer, factor);
           own.seen.push_back((own.weights() - before).norm().item<double>());
         }
       })) {
    CHECK(std::abs(rank.seen.at(0) - 0.01) < 1e-6);
    CHECK((rank.seen.at(1) > 1e-5 && rank.seen.at(1) < 0.002));
  }
}

TEST_CASE("a tied weight is clipped once") {
  for (const Rank& rank : on_ranks([](Rank& own) {
         const auto tied = own.model->ptr<nn::LinearImpl>(0);
         own.model = nn::Sequential(tied, tied, own.model->ptr<nn::LinearImpl>(2));
         own.start({.mixed_precision = {.clip_norm = 0.01}});
         const std::vector<at::Tensor> all = own.model->parameters();
         optim::SGD optimizer(all, 1);
         take_step(own, optimizer, 1);
         double squares = 0;
         for (std::size_t i = 2; i < all.size(); ++i)
           squares += all[i].grad().square().sum().item<double>();
         own.seen = {std::sqrt(squares)};
       })) {
    CHECK(std::abs(rank.seen.at(0) - 0.01) < 1e-6);
  }
}

TEST_CASE("a gradient that is not reduced does not change how the others are clipped") {
  const double factor = GENERATE(10.0, INFINITY);
  const auto ranks = on_ranks([&](Rank& rank) {
    RobustDataParallel& replica = rank.start({.mixed_precision = {.clip_norm = 0.01}});
    const at::Tensor outside = at::ones({}).requires_grad_();
    std::vector<at::Tensor> all = rank.model->parameters();
    all.push_back(outside);
    optim::SGD optimizer(all, 1);
    const at::Tensor before = rank.weights();
    replica.backward(rank.loss(0) + outside * (rank.number == 1 ? factor : 1));
    replica.step(optimizer);
    rank.seen = {(rank.weights() - before).norm().item<double>(), outside.item<double>()};
  });
  check_alike(ranks);
  CHECK(std::abs(ranks[1].seen.at(0) - 0.01) < 1e-6);
  CHECK(std::abs(ranks[1].seen.at(1) - (std::isinf(factor) ? 1 : 0.99)) < 1e-6);
}

TEST_CASE("a rank that has skipped an update alone gets the model and the scale of the others") {
  const auto ranks = on_ranks([](Rank& rank) {
    RobustDataParallel& replica = rank.start(in_float16(1024));
    optim::Adam optimizer(rank.model->parameters(), 0.01);
    for (int step = 0; step < 23; ++step) {
      optimizer.zero_grad();
      replica.backward(cast_loss(rank, step));
      if (step == 7 && rank.number == 1) rank.model->parameters()[0].grad()[0].fill_(INFINITY);
      replica.step(optimizer);
    }
    rank.seen = {replica.loss_scale()};
  });
  check_alike(ranks);
  CHECK(ranks[0].has_heard("replica-mismatch"));
  CHECK(ranks[1].seen == Numbers{1024});
  CHECK(ranks[0].clean == 20);
}

TEST_CASE("a checkpoint has the loss scale and the updates since its last change") {
  const auto ranks = on_ranks([](Rank& rank) {
    RobustDataParallel& replica = rank.start(in_float16(64, /*growth_interval=*/3));
    optim::SGD optimizer(rank.model->parameters(), 0.1);
    for (int step = 0; step < 4; ++step) take_step(rank, optimizer);
    ::torch::serialize::OutputArchive written;
    replica.save(written);
    std::stringstream file;
    written.save_to(file);
    take_step(rank, optimizer, 1e9);
    ::torch::serialize::InputArchive archive;
    archive.load_from(file);
    replica.load(archive);
    for (int step = 0; step < 2; ++step) {
      take_step(rank, optimizer);
      rank.seen.push_back(replica.loss_scale());
    }
  });
  check_alike(ranks);
  CHECK(ranks[0].seen == Numbers{128, 256});
}

TEST_CASE("what mixed precision cannot do is refused") {
  const auto check_refused = [](const std::string& part, const std::function<void(Rank&)>& body) {
    for (const Rank& rank : on_ranks(body)) {
      CAPTURE(part, rank.error);
      CHECK(rank.error.find(part) != std::string::npos);
    }
  };
  const auto with = [](const MixedPrecision& options) {
    return [options](Rank& rank) { rank.start({.mixed_precision = options}); };
  };
  check_refused("compute must be", with({.compute = at::kDouble}));
  check_refused("clip_norm must be", with({.clip_norm = NAN}));
  check_refused("a power of two", with({.initial_loss_scale = 1000}));
  check_refused("growth_interval must be", with({.growth_interval = 0}));
  check_refused("0.weight has only 16 bits", [](Rank& rank) {
    rank.model->to(at::kHalf);
    rank.start(in_float16(1));
  });
  check_refused("use bfloat16", [](Rank& rank) {
    optim::SGD optimizer(rank.model->parameters(), 0.1);
    rank.start(in_float16(1)).step(optimizer, [&] { return rank.loss(0); });
  });
}

TEST_CASE("a program's own scaler gets no advice, unlike a loop that applies NaN") {
  const bool skips = GENERATE(true, false);
  const auto ranks = on_ranks([&](Rank& rank) {
    RobustDataParallel& replica = rank.start({.on_fault = OnFault::kWarn});
    optim::SGD optimizer(rank.model->parameters(), 0.1);
    for (int step = 0; step < 6; ++step) {
      optimizer.zero_grad();
      replica.backward(rank.loss(step) * (step < 3 ? INFINITY : 1));
      if (step >= 3) replica.step(optimizer);
      if (step < 3 && !skips) optimizer.step();
    }
  });
  CHECK(ranks[0].has_heard("non-finite-unguarded") == !skips);
  CHECK(ranks[0].codes.empty() == skips);
}

}  // namespace
}  // namespace byzccl::torch::small_job::mixed_precision_test
