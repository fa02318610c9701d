// SPDX-License-Identifier: MIT
// What a C++ loop keeps beside its parameters: buffers, the order of its buckets, its saved state
// and the optimizer's state, and the repair of these. The ranks are threads.

#include <c10/util/ScopeExit.h>
#include <torch/nn/modules/batchnorm.h>
#include <torch/nn/modules/container/sequential.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/adam.h>
#include <torch/optim/lbfgs.h>
#include <torch/optim/sgd.h>
#include <torch/serialize.h>

#include <algorithm>
#include <byzccl_data_parallel.hpp>
#include <cmath>
#include <deque>
#include <future>
#include <latch>
#include <sstream>
#include <stdexcept>
#include <string>
#include <torch/csrc/distributed/c10d/HashStore.hpp>
#include <vector>

#include "torch_ext/csrc/elastic/optimizer_state.hpp"
#include "torch_ext/csrc/replicas/repair.hpp"

#include "catch_beside_torch.hpp"

namespace byzccl::torch::state_test {
namespace {

namespace nn = ::torch::nn;
namespace optim = ::torch::optim;
using ::torch::serialize::InputArchive;
using ::torch::serialize::OutputArchive;
using Texts = std::vector<std::string>;

/// Threads share torch's generator, so the data are computed.
at::Tensor wave(at::IntArrayRef shape, std::int64_t seed) {
  const at::Tensor index = at::arange(c10::multiply_integers(shape), at::kDouble) + 997 * seed;
  return index.square().sin().view(shape).to(at::kFloat);
}

at::Tensor joined(std::vector<at::Tensor> tensors) {
  for (at::Tensor& each : tensors) each = each.detach().flatten().to(at::kDouble);
  return at::cat(tensors);
}

InputArchive archive_in(const std::string& bytes) {
  InputArchive archive;
  archive.load_from(bytes.data(), bytes.size());
  return archive;
}

std::string bytes_of(OutputArchive& archive) {
  std::ostringstream bytes;
  archive.save_to(bytes);
  return bytes.str();
}

/// One rank of a job.
struct Worker {
  Worker() {
    for (const at::Tensor& each : model->parameters())
      each.detach().copy_(wave(each.sizes(), 1) / 4);
  }

  DataParallelOptions recipe(Threat threat) const {
    return DataParallelOptions::against(threat, {.ranks = group->getSize()});
  }
  void start(DataParallelOptions options) {
    options.bucket_bytes = 1024;
    options.communicator.warn = [this](const std::string& text) {
      const std::string code = text.substr(1, text.find(']') - 1);
      if (code.starts_with("buffers-") || code.starts_with("state-") || code == "momentum-absent")
        codes.push_back(code);
    };
    replica = std::make_unique<RobustDataParallel>(model, group, std::move(options));
  }
  void train(int steps, double scale = 1) {
    for (int step = 0; step < steps; ++step) {
      const at::Tensor x = wave({32, 8}, 16 * replica->steps() + rank);
      const at::Tensor cast = x.to(model->parameters().front().dtype());
      optimizer.zero_grad();
      replica->backward(loss_scale() *
                        at::mse_loss(model->forward(cast * scale), cast.slice(1, 0, 4)));
      replica->guard_update();
      optimizer.step();
    }
  }
  double loss_scale() const { return replica->steps() % 3 == 2 ? outlier : 1; }
  std::string save() const {
    OutputArchive archive;
    model->save(archive);
    replica->save(archive);
    return bytes_of(archive);
  }
  void load(const std::string& bytes) {
    InputArchive archive = archive_in(bytes);
    model->load(archive);
    replica->load(archive);
  }
  at::Tensor weights() const { return joined(model->parameters()); }
  at::Tensor buffers() const { return joined(model->buffers()); }

  int rank = 0;
  double outlier = 1;  ///< It scales the loss of every third step.
  c10::intrusive_ptr<c10d::ProcessGroup> group;
  nn::Sequential model{nn::Linear(8, 32), nn::BatchNorm1d(32), nn::Linear(32, 32),
                       nn::Linear(32, 4)};
  optim::SGD optimizer{model->parameters(), 0.1};
  Texts codes;
  std::string error;
  std::vector<int> suspects;
  std::unique_ptr<RobustDataParallel> replica;
};

using Workers = std::deque<Worker>;

Workers on_ranks(int size, const std::function<void(Worker&)>& body) {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  Workers workers(size);
  std::vector<std::future<void>> threads(size);
  for (int rank = 0; rank < size; ++rank) {
    threads[rank] = std::async(std::launch::async, [&, rank] {
      Worker& worker = workers[rank];
      worker.rank = rank;
      worker.group = make_process_group(store, rank, size, std::chrono::minutes(5));
      try {
        body(worker);
      } catch (const TransportError& error) {
        worker.error = error.what();
        worker.suspects = error.suspects();
      } catch (const Error& error) {
        worker.error = error.what();
      }
    });
  }
  for (auto& thread : threads) thread.get();
  return workers;
}

void check_no_error(const Workers& workers) {
  for (const Worker& worker : workers) {
    CAPTURE(worker.rank, worker.error);
    REQUIRE(worker.error.empty());
  }
}

bool contains(const std::string& text, const std::string& part) {
  return text.find(part) != std::string::npos;
}

TEST_CASE("against attackers the ranks share their buffers, which one bad batch cannot ruin") {
  const double scale = GENERATE(1e4, std::nan(""));
  const int ranks_per_voter = GENERATE(1, 2);
  CAPTURE(scale, ranks_per_voter);
  const Workers workers = on_ranks(ranks_per_voter == 1 ? 4 : 6, [&](Worker& worker) {
    const Cluster cluster{.ranks = worker.group->getSize(), .ranks_per_voter = ranks_per_voter};
    worker.start(DataParallelOptions::against(Threat::kAttackers, cluster));
    worker.train(2);
    worker.train(1, worker.rank == 0 ? scale : 1);
  });
  check_no_error(workers);
  for (const Worker& worker : workers) {
    CHECK(worker.buffers().equal(workers[1].buffers()));
    CHECK(worker.buffers().abs().max().item<double>() <= 3);
    CHECK(worker.codes.empty());
  }
}

TEST_CASE("running statistics return to their last medians, also after a load and a cast") {
  std::vector<at::Tensor> before(3);
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    worker.start(worker.recipe(Threat::kAttackers));
    worker.train(2);
    worker.load(worker.save());
    worker.model->to(at::kDouble);
    before[worker.rank] = worker.buffers().slice(0, 0, -1);
    worker.train(1, std::nan(""));
  });
  check_no_error(workers);
  for (const Worker& worker : workers)
    CHECK(worker.buffers().slice(0, 0, -1).equal(before[worker.rank]));
}

TEST_CASE("a pass that ruins running statistics is undone, unless it grows them on two ranks") {
  const double scale = GENERATE(1e4, std::nan(""));
  const bool enforce = GENERATE(true, false);
  const int bad_ranks = GENERATE(1, 2);
  CAPTURE(scale, enforce, bad_ranks);
  std::vector<at::Tensor> before(3);
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    DataParallelOptions options = worker.recipe(Threat::kFaults);
    options.enforce = enforce;
    worker.start(options);
    worker.train(11);
    before[worker.rank] = worker.buffers().slice(0, 0, -1);
    worker.train(1, worker.rank < bad_ranks ? scale : 1);
  });
  check_no_error(workers);
  const bool is_damage = bad_ranks == 1 || std::isnan(scale);
  for (const Worker& worker : workers) {
    const bool is_undone = worker.buffers().slice(0, 0, -1).equal(before[worker.rank]);
    CHECK(is_undone == (enforce && is_damage && worker.rank < bad_ranks));
  }
}

TEST_CASE("robust_buffers keeps the infinities of a mask that was loaded") {
  const at::Tensor loaded = at::tensor({0.0F, -INFINITY});
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    const at::Tensor mask = worker.model->register_buffer("mask", at::zeros({2}));
    worker.start({.robust_buffers = true});
    worker.train(1);
    mask.set_data(loaded.clone());
    worker.train(1);
    mask[0].fill_(INFINITY);
    worker.train(1);
  });
  check_no_error(workers);
  for (const Worker& worker : workers) CHECK(worker.model->named_buffers()["mask"].equal(loaded));
}

TEST_CASE("each rank keeps its buffers against faults, or after a warning if it must") {
  const std::string cause = GENERATE("faults", "not enforced", "planned", "dtype", "sizes");
  CAPTURE(cause);
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    DataParallelOptions options =
        worker.recipe(cause == "faults" ? Threat::kFaults : Threat::kAttackers);
    options.enforce = cause != "not enforced";
    options.init_sync = false;
    if (cause == "planned") {
      options.communicator.planned = true;
      options.communicator.integrity = Integrity::kNone;
    }
    if (cause == "dtype") worker.model->register_buffer("wide", at::zeros({2}, at::kUInt32));
    if (cause == "sizes") worker.model->register_buffer("cache", at::zeros({1 + worker.rank}));
    worker.start(options);
    worker.train(3);
  });
  check_no_error(workers);
  const auto mean_of = [](const Worker& each) {
    return each.model->named_buffers()["1.running_mean"];
  };
  CHECK(!mean_of(workers[0]).equal(mean_of(workers[1])));
  CHECK(workers[0].weights().equal(workers[1].weights()));
  const bool is_silent = cause == "faults" || cause == "not enforced";
  CHECK(workers[0].codes == (is_silent ? Texts{} : Texts{"buffers-not-shared"}));
  CHECK(workers[1].codes.empty());
}

TEST_CASE("a rank that ends or stalls before the second step is named") {
  const bool stalls = GENERATE(false, true);
  std::latch others(2);
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    DataParallelOptions options = worker.recipe(Threat::kFaults);
    if (stalls) options.communicator.timeout = std::chrono::seconds(5);
    worker.start(options);
    worker.train(1);
    if (worker.rank == 2) return stalls ? others.wait() : worker.replica.reset();
    const auto at_end = c10::make_scope_exit([&] { others.count_down(); });
    worker.train(1);
  });
  for (const int rank : {0, 1}) {
    CAPTURE(stalls, workers[rank].error);
    CHECK(workers[rank].suspects == std::vector{2});
  }
}

TEST_CASE("the second step has the order of the gradients, even if tamper threw in the first") {
  std::vector<std::vector<std::int64_t>> sizes(3);
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    DataParallelOptions options = worker.recipe(Threat::kAttackers);
    options.tamper = [&own = sizes[worker.rank], &worker](const at::Tensor& bucket) {
      if (worker.replica->steps() == 2) own.push_back(bucket.numel());
      if (worker.rank == 1 && worker.replica->steps() == 1) throw std::range_error("on purpose");
    };
    worker.start(options);
    try {
      worker.train(1);
    } catch (const std::range_error& error) {
      worker.codes.emplace_back(error.what());
    }
    worker.train(1);
  });
  check_no_error(workers);
  CHECK(workers[1].codes == Texts{"on purpose"});
  for (const Worker& worker : workers) {
    CHECK(worker.buffers().equal(workers[0].buffers()));
    CHECK(sizes[worker.rank] == sizes[0]);
  }
  CHECK(sizes[0].front() == 4 + 4 * 32 + 32 + 32 * 32);  // The last two layers come first.
}

DataParallelOptions options_of(const std::string& setting, const Worker& worker) {
  if (setting == "faults") return worker.recipe(Threat::kFaults);
  if (setting == "krum")
    return {.rule = Rule::parse("krum(f=1)"), .communicator = {.algorithm = Algorithm::kRing}};
  if (setting == "clipping") {  // The sketches of each call decide how far an outlier is clipped.
    return {.rule = Rule::parse("clipped_mean(f=1)"),
            .communicator = {.algorithm = Algorithm::kSketched, .sketch_seed = 0, .planned = true}};
  }
  if (setting == "momentum")
    return {.rule = Rule::parse("centered_clipping(tau=0.1)"), .momentum = 0.9};
  return worker.recipe(Threat::kAttackers);
}

TEST_CASE("a resumed run has the bits and the counts of an unbroken one") {
  const std::string setting = GENERATE("faults", "attackers", "krum", "momentum", "clipping");
  const double scale = GENERATE(1.0, -5.0, -50.0);
  // The history filter saves no sketches, and their seed is secret, so no decision after the save
  // may be close. Its outliers are therefore large, and seven of them precede the save. Rank 3 is
  // then biased, and only the loaded state can exclude its next gradient, which is no outlier.
  const bool has_filter = setting == "attackers";
  const double outlier = has_filter && scale == -5 ? -500 : scale;
  const int steps_before = has_filter ? 22 : 5;
  CAPTURE(setting, outlier);
  Texts saved(5);
  const auto start = [&](Worker& worker) {
    if (worker.rank == 3) worker.outlier = outlier;
    worker.start(options_of(setting, worker));
  };
  const Workers unbroken = on_ranks(5, [&](Worker& worker) {
    start(worker);
    worker.train(steps_before);
    saved[worker.rank] = worker.save();
    worker.train(7);
  });
  const Workers resumed = on_ranks(5, [&](Worker& worker) {
    start(worker);
    worker.load(saved[worker.rank]);
    worker.load(worker.save());
    worker.train(7);
  });
  check_no_error(unbroken);
  check_no_error(resumed);
  const StepCounts counts = unbroken[0].replica->hook().counts();
  const StepBudget::History budget = unbroken[0].replica->hook().budget().history();
  for (const Worker& worker : resumed) {
    CHECK(worker.replica->steps() == steps_before + 7);
    CHECK((worker.replica->hook().budget().history() == budget));
    CHECK(worker.weights().equal(unbroken[0].weights()));
    CHECK(worker.buffers().equal(unbroken[worker.rank].buffers()));
    CHECK(worker.replica->hook().counts().steps == steps_before + 7);
    CHECK(worker.replica->hook().counts().excluded == counts.excluded);
    CHECK(worker.replica->hook().counts().altered == counts.altered);
    CHECK(worker.codes.empty());
  }
}

/// Returns each rank's archive after three steps with momentum.
Texts archives_of(int size) {
  Texts saved(size);
  check_no_error(on_ranks(size, [&](Worker& worker) {
    worker.start(options_of("momentum", worker));
    worker.train(3);
    saved[worker.rank] = worker.save();
  }));
  return saved;
}

TEST_CASE("load() warns of what an archive lacks, and training continues") {
  const std::string kind = GENERATE("momentum-absent", "state-resized", "state-absent");
  CAPTURE(kind);
  OutputArchive only_model;
  Worker().model->save(only_model);
  const std::string bytes = kind == "state-absent"
                                ? bytes_of(only_model)
                                : archives_of(kind == "state-resized" ? 4 : 3).front();
  std::vector<std::size_t> momenta(3);
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    worker.start(options_of("momentum", worker));
    worker.load(bytes);
    momenta[worker.rank] = worker.replica->hook().momentum().size();
    worker.train(2);
  });
  check_no_error(workers);
  const bool is_per_rank = kind == "momentum-absent";
  for (const Worker& worker : workers) {
    const bool is_first = worker.rank == 0;
    CHECK(worker.codes == (is_first != is_per_rank ? Texts{kind} : Texts{}));
    CHECK(momenta[worker.rank] == (is_first && is_per_rank ? 8 : 0));
    CHECK(worker.replica->steps() == (kind == "state-absent" ? 2 : 5));
    CHECK(worker.replica->hook().counts().excluded.size() == 3);
    CHECK(worker.weights().equal(workers[0].weights()));
  }
}

/// Returns byzccl's part of an archive, with the first `old` in its JSON replaced.
std::string edited(const std::string& bytes, const std::string& old,
                   const std::string& replacement) {
  InputArchive in = archive_in(bytes);
  OutputArchive out;
  for (const char* key :
       {"byzccl_state", "byzccl_health", "byzccl_previous_outputs", "byzccl_momentum"}) {
    c10::IValue value;
    in.read(key, value);
    if (key == std::string("byzccl_state")) {
      std::string text = value.toStringRef();
      value = text.replace(text.find(old), old.size(), replacement);
    }
    out.write(key, value);
  }
  return bytes_of(out);
}

TEST_CASE("the relative peaks in an archive of release 0.8.0 become absolute") {
  const auto with_old_budget = [](const std::string& bytes) {
    return edited(bytes, R"("budget":{)",
                  R"("budget":{"typical_reach":[3.0],"exceeded":[],"squared_norm":1.0,)"
                  R"("peaks":[9,0,4],"counts":[0,0,25],"steps":700,"lasting_reach":480.0},)"
                  R"("unused":{)");
  };
  std::vector<StepBudget::Outliers> loaded(3);
  check_no_error(on_ranks(3, [&](Worker& worker) {
    worker.start(worker.recipe(Threat::kFaults));
    worker.train(1);
    InputArchive archive = archive_in(with_old_budget(worker.save()));
    worker.replica->load(archive);
    loaded[worker.rank] = worker.replica->hook().budget().history().outliers;
  }));
  for (const auto& outliers : loaded) CHECK((outliers == StepBudget::Outliers{{139, 0, 134}}));
}

TEST_CASE("a malformed state, or that of another model, is refused and changes nothing") {
  const std::string bytes = archives_of(3).front();
  const Workers workers = on_ranks(3, [](Worker& worker) {
    worker.start(options_of("momentum", worker));
    worker.train(1);
  });
  RobustDataParallel& replica = *workers[0].replica;
  const at::Tensor momentum = replica.hook().momentum().front().second;
  const std::vector<std::pair<std::string, std::string>> edits{
      {"{", "["},
      {"{", std::string(1 << 24, ' ') + "{"},
      {R"("version":1)", R"("version":2)"},
      {R"("steps":3)", R"("steps":-3)"},
      {R"("excluded":[)", R"("excluded":[0,)"},
      {R"("exceeded":[)", R"("exceeded":[999)"},
      {R"("history":[)", R"("history":[1)"},
      {R"("buckets":)", R"("pails":)"},
      {R"("byzccl_momentum":[)", R"("byzccl_momentum":["more",)"},
      {R"("byzccl_momentum":["0.bias")", R"("byzccl_momentum":["0.weight")"},
      {R"("byzccl_previous_outputs":["0.bias")", R"("byzccl_previous_outputs":["other")"}};
  for (const auto& [old, replacement] : edits) {
    INFO(replacement.substr(0, 80));
    InputArchive archive = archive_in(edited(bytes, old, replacement));
    CHECK_THROWS_AS(replica.load(archive), InvalidArgument);
    CHECK(replica.steps() == 1);
    CHECK(replica.hook().counts().steps == 1);
    CHECK(replica.hook().momentum().front().second.equal(momentum));
  }
}

TEST_CASE("no step runs with other buckets on a rank that alone has loaded a state") {
  const std::string bytes = archives_of(3).front();
  const Workers workers = on_ranks(3, [&](Worker& worker) {
    worker.start(options_of("momentum", worker));
    if (worker.rank == 0) worker.load(bytes);
    worker.train(1);
  });
  CHECK(contains(workers[0].error, "call load() on all of them"));
  for (const Worker& worker : workers) CHECK(!worker.error.empty());
}

TEST_CASE("the state of an optimizer is listed in place, under the keys of Python") {
  const at::Tensor parameter = at::ones({2}).requires_grad_();
  optim::Adam adam({parameter});
  CHECK(parameters_of(adam).at(0).state.empty());
  parameter.sum().backward();
  adam.step();
  const NamedTensors state = parameters_of(adam).at(0).state;
  Texts keys;
  for (const auto& [key, tensor] : state) keys.push_back(key);
  REQUIRE(keys == Texts{"step", "exp_avg", "exp_avg_sq"});
  state[0].second.fill_(7);
  adam.step();
  CHECK(state[0].second.item<std::int64_t>() == 8);
  CHECK(is_known(adam));

  optim::LBFGS other({parameter}, optim::LBFGSOptions().max_iter(1));
  other.step([&] { return parameter.sum(); });
  CHECK(!is_known(other));
  CHECK(parameters_of(other).at(0).state.empty());
  CHECK(type_name(other) == "torch::optim::LBFGS");
}

replicas::RepairedTensors sound_tensors() {
  return {{"a", {{"", wave({3, 5}, 1).t()}, {"exp_avg", wave({15}, 2)}, {"zero", at::zeros({2})}}},
          {"b", {{"", wave({4}, 3)}}}};
}

TEST_CASE("a repair overwrites only what is wanted, and leaves no keys") {
  const int ranks_per_voter = GENERATE(1, 2);
  const auto store = c10::make_intrusive<c10d::HashStore>();
  std::vector<replicas::RepairedTensors> tensors(6);
  const Workers workers = on_ranks(6, [&](Worker& worker) {
    DataParallelOptions options = DataParallelOptions::against(
        Threat::kFaults, {.ranks = 6, .ranks_per_voter = ranks_per_voter});
    options.communicator.planned = true;
    worker.start(options);
    worker.train(1);
    auto& own = tensors[worker.rank] = sound_tensors();
    if (worker.rank == 1) {
      own["a"]["own"] = at::ones({1});
      for (auto& [name, of_parameter] : own) {
        for (auto& [key, tensor] : of_parameter) tensor.add_(1);
      }
    }
    const replicas::RepairPlan plan{"nonce", {2, 3, 5}, {{1, {"a"}}}};
    worker.error = replicas::repair(worker.replica->communicator(), store, plan, own).value_or("");
    worker.train(1);
  });
  check_no_error(workers);
  CHECK(store->getNumKeys() == 0);
  for (const auto& [name, of_parameter] : sound_tensors()) {
    for (const auto& [key, sound] : of_parameter) {
      CAPTURE(name, key);
      const bool stays = name == "b" || key == "zero";
      for (int rank = 0; rank < 6; ++rank)
        CHECK(tensors[rank][name][key].equal(rank == 1 && stays ? sound + 1 : sound));
    }
  }
}

TEST_CASE("a repair that fails is reported, and the job continues") {
  const auto store = c10::make_intrusive<c10d::HashStore>();
  Texts failures(4);
  const Workers workers = on_ranks(4, [&](Worker& worker) {
    worker.start(worker.recipe(Threat::kFaults));
    const replicas::RepairedTensors own{{"a", {{"", wave({4}, worker.rank)}}}};
    const replicas::RepairPlan plan{"nonce", {1, 2}, {{0, {"a"}}}};
    failures[worker.rank] =
        replicas::repair(worker.replica->communicator(), store, plan, own).value_or("");
    if (!own.at("a").at("").equal(wave({4}, worker.rank))) worker.error = "it was overwritten";
    worker.train(1);
  });
  check_no_error(workers);
  CHECK(contains(failures[0], "no majority agrees"));
  CHECK(failures[3].empty());
  CHECK(store->getNumKeys() == 0);
}

}  // namespace
}  // namespace byzccl::torch::state_test
