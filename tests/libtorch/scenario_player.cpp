// SPDX-License-Identifier: MIT
// One rank that plays scenarios with RobustDataParallel, as scenario_player.py does in Python.
// tests/python/support/scenario.py describes the table, whose folder gets the results.
//
//     scenario_player TABLE RANK SIZE cpu|cuda

#include <ATen/CPUGeneratorImpl.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/cuda.h>
#include <torch/nn/modules/batchnorm.h>
#include <torch/nn/modules/linear.h>
#include <torch/optim/adam.h>
#include <torch/optim/sgd.h>
#include <torch/serialize/archive.h>

#include <atomic>
#include <byzccl/attack_transport.hpp>
#include <byzccl/health.hpp>
#include <byzccl/launcher.hpp>
#include <byzccl_data_parallel.hpp>
#include <byzccl_defects.hpp>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <iostream>
#include <map>
#include <nlohmann/json.hpp>
#include <set>
#include <torch/csrc/distributed/c10d/FileStore.hpp>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include "csrc/recovery/members.hpp"
#include "torch_ext/csrc/rendezvous/meeting.hpp"

namespace {

namespace bt = byzccl::torch;
using byzccl::concat;
using nlohmann::json;
/// The value of each kind of event that happens on this rank in a step.
using Events = std::map<std::string, double>;

constexpr int kWidth = 16;
constexpr int kClasses = 4;
constexpr int kBatch = 64;
constexpr int kTestSeed = 1'000'000;
constexpr std::chrono::minutes kTimeout{2};

at::Tensor noise(at::IntArrayRef shape, std::int64_t seed) {
  return torch::randn(shape, at::detail::createCPUGenerator(seed));
}

at::Tensor labels_of(const at::Tensor& x) { return x.slice(1, 0, kClasses).argmax(1); }

struct Net : torch::nn::Module {
  explicit Net(const json& program) {
    body = register_module("body", torch::nn::Linear(kWidth, kWidth));
    if (program.at("has_batch_norm"))
      norm = register_module("norm", torch::nn::BatchNorm1d(kWidth));
    head = register_module("head", torch::nn::Linear(kWidth, kClasses + 1));
    mask = register_buffer("mask", torch::zeros({kClasses + 1}));
    metric = register_buffer("metric", torch::zeros({4}));
    if (program.at("has_mask")) mask[kClasses] = -INFINITY;
    int seed = 0;
    for (const at::Tensor& each : {body->weight, body->bias, head->weight, head->bias})
      each.data().copy_(noise(each.sizes(), seed++) / 8);
  }

  at::Tensor forward(const at::Tensor& x) {
    const at::Tensor features = norm ? norm(body(x)) : body(x);
    return head(features.tanh()) + mask;
  }

  torch::nn::Linear body = nullptr;
  torch::nn::BatchNorm1d norm = nullptr;
  torch::nn::Linear head = nullptr;
  at::Tensor mask;
  at::Tensor metric;
};

std::unique_ptr<torch::optim::Optimizer> optimizer_of(const json& kind,
                                                      const torch::nn::Module& module) {
  if (kind == "adam") return std::make_unique<torch::optim::Adam>(module.parameters(), 0.03);
  return std::make_unique<torch::optim::SGD>(module.parameters(), 0.5);
}

at::ScalarType dtype_named(const json& name) {
  return name == "bfloat16" ? at::kBFloat16 : name == "float16" ? at::kHalf : at::kFloat;
}

void flip(const at::Tensor& tensor) {
  tensor.data().view(-1).view(at::kInt)[5].bitwise_xor_(1 << 30);
}

double value_of(const Events& events, const std::string& kind, double otherwise) {
  return events.contains(kind) ? events.at(kind) : otherwise;
}

Events events_of(const json& run, int rank, int step) {
  Events events;
  for (const json& event : run.at("events")) {
    const int first = event.at("at");
    const int end = std::max(first + 1, event.at("until").get<int>());
    const auto ranks = event.at("ranks").get<std::vector<int>>();
    if (first <= step && step < end && std::ranges::count(ranks, rank) > 0)
      events[event.at("kind")] = event.at("value");
  }
  return events;
}

/// Translates a keyword of robustify.
void set_option(bt::DataParallelOptions& options, const std::string& name, const json& value) {
  static const std::map<std::string, bt::OnFault> on_fault{
      {"warn", bt::OnFault::kWarn},
      {"raise", bt::OnFault::kThrow},
      {"raise_if_damaged", bt::OnFault::kThrowIfDamaged}};
  if (name == "rule") {
    options.rule = byzccl::Rule::parse(value.get<std::string>());
  } else if (name == "algorithm") {
    options.communicator.algorithm = byzccl::parse_algorithm(value.get<std::string>());
  } else if (name == "enforce") {
    options.enforce = value.get<bool>();
  } else if (name == "history_seed") {
    options.history_seed = value.get<std::uint64_t>();
  } else if (name == "robust_buffers") {
    options.robust_buffers = value.get<bool>();
  } else if (name == "verify_every") {
    options.verify = {.every = value.get<std::int64_t>()};
  } else if (name == "log") {
    options.log = value.get<std::string>();
  } else if (name == "exclude_file") {
    options.exclude_file = value.get<std::string>();
  } else if (name == "on_fault") {
    if (value != "function") options.on_fault = on_fault.at(value);
  } else {
    BYZCCL_CHECK(name == "against", "the player does not know the option ", name);
  }
}

/// One run on one rank.
class Job {
 public:
  Job(const json& scenario, bt::World world)
      : program_(scenario.at("program")),
        world_(std::move(world)),
        dtype_(dtype_named(program_.at("dtype"))),
        net_(std::make_shared<Net>(program_)) {
    net_->to(world_.device, dtype_);
    const json& kinds = program_.at("optimizers");
    if (kinds.size() == 1) {
      optimizers_.push_back(optimizer_of(kinds[0], *net_));
    } else {
      optimizers_.push_back(optimizer_of(kinds[0], *net_->body));
      optimizers_.push_back(optimizer_of(kinds[1], *net_->head));
    }
    std::shared_ptr<torch::nn::Module> wrapped = net_;
    if (program_.at("wraps_only_head")) wrapped = net_->head.ptr();
    replica_.emplace(wrapped, world_.group, options_of(scenario.at("options")));
    if (!program_.at("has_average")) return;
    average_ = net_->head->weight.detach().clone();
    replica_->add_copy({{"head.weight", average_}});
  }

  json play(const json& run) {
    const auto is_bad_link = [](const json& event) { return event.at("kind") == "bad_link"; };
    if (std::ranges::any_of(run.at("events"), is_bad_link)) use_defective_link();
    std::string error;
    int step = run.at("first");
    try {
      for (; step < run.at("end"); ++step) {
        const Events events = events_of(run, world_.rank, step);
        const auto work = [&] { take_step(step, events); };
        events.contains("allow_damage") ? replica_->allow_damage(work) : work();
      }
      if (program_.at("closes")) replica_->close();
    } catch (const byzccl::CollectiveError&) {
      error = "CollectiveError";
    } catch (const byzccl::DamagedModelError&) {
      error = "DamagedModelError";
    } catch (const byzccl::FaultyDeviceError&) {
      error = "FaultyDeviceError";
    }
    try {
      if (!error.empty()) replica_->close();
    } catch (const byzccl::DamagedModelError&) {  // It does after a refused save.
      error = "DamagedModelError";
    }
    json result{{"error", error}, {"step", step}};
    result.update(health());
    result.update(model());
    return result;
  }

 private:
  bt::DataParallelOptions options_of(const json& keywords) {
    bt::DataParallelOptions options;
    if (keywords.contains("against")) {
      const auto threat = byzccl::parse_threat(keywords.at("against").get<std::string>());
      options = bt::DataParallelOptions::against(threat, net_, world_.group);
    }
    for (const auto& each : keywords.items()) set_option(options, each.key(), each.value());
    if (keywords.value("on_fault", "") == "function")
      options.on_faulty_device = [this](const auto& verdict) {
        called_for_.push_back(verdict.rank);
      };
    options.find_unused_parameters = program_.at("finds_unused");
    options.mixed_precision = {.compute = dtype_named(program_.at("autocast")),
                               .growth_interval = program_.at("growth_interval")};
    if (const double max_norm = program_.at("max_norm"); max_norm > 0)
      options.mixed_precision.clip_norm = max_norm;
    options.communicator.timeout = kTimeout;
    options.communicator.on_warning = [](const byzccl::Warning&) {};  // The run log has them.
    return options;
  }

  void use_defective_link() {
    const byzccl::LinkDefect defect{
        .strikes = [this](std::int64_t elements) { return is_link_bad_ && elements > 0; },
        .alter =
            [](std::span<std::byte> bytes, byzccl::DType) {
              const std::size_t middle = bytes.size() / sizeof(float) / 2;
              bytes[(middle + 1) * sizeof(float) - 1] ^= std::byte{0x40};
            }};
    const auto store = c10::make_intrusive<c10d::PrefixStore>("link", world_.group->getStore());
    const std::string device = world_.device.is_cuda() ? "cuda" : "cpu";
    bt::Communicator& communicator = replica_->communicator();
    const auto transport =
        bt::transport_of(bt::meet({store, world_.rank, world_.size, kTimeout, device, nullptr}),
                         store, world_.device, communicator.options());
    communicator.go_on(*communicator.members(), byzccl::defective_transport(transport, defect), 0);
  }

  std::string checkpoint() const { return concat("rank", world_.rank, ".pt"); }

  void save() {
    torch::serialize::OutputArchive archive;
    net_->save(archive);
    optimizers_.front()->save(archive);
    replica_->save(archive);
    replica_->save_checkpoint(checkpoint(),
                              [&](const auto& file) { archive.save_to(file.string()); });
  }

  void load(bool is_only_model) {
    torch::serialize::InputArchive archive;
    archive.load_from(checkpoint());
    net_->load(archive);
    if (is_only_model) return;
    optimizers_.front()->load(archive);
    replica_->load(archive);
  }

  void prepare(const Events& events) {
    const at::Tensor weight = net_->head->weight;
    is_link_bad_ = events.contains("bad_link");
    if (events.contains("freeze") || events.contains("unfreeze")) {
      for (const at::Tensor& each : net_->body->parameters())
        each.requires_grad_(events.contains("unfreeze"));
    }
    if (events.contains("load") || events.contains("restore")) load(events.contains("restore"));
    if (events.contains("flip_weight")) flip(weight);
    if (events.contains("flip_state")) {
      auto& state = *optimizers_.back()->state().at(weight.unsafeGetTensorImpl());
      flip(dynamic_cast<torch::optim::AdamParamState&>(state).exp_avg());
    }
    if (events.contains("nan_weight")) weight.data()[0][0].fill_(NAN);
    if (events.contains("nan_metric")) net_->metric.fill_(NAN);
    if (events.contains("shift_weight"))
      weight.data()[0][0].add_(events.at("shift_weight") * world_.rank);
    if (events.contains("release")) replica_->release(static_cast<int>(events.at("release")));
    if (events.contains("check_model")) replica_->check_model();
    if (events.contains("save")) save();
  }

  at::Tensor loss(int seed, const Events& events) {
    const at::Tensor x = noise({kBatch, kWidth}, seed);
    const at::Tensor labels = labels_of(x).to(world_.device);
    x.mul_(events.contains("nan_batch") ? NAN : value_of(events, "scale_batch", 1));
    if (events.contains("nan_sample")) x[0].fill_(NAN);
    const at::Tensor logits =
        replica_->autocast([&] { return net_->forward(x.to(world_.device, dtype_)); })
            .to(at::kFloat);
    at::Tensor loss = at::cross_entropy_loss(logits, labels) * value_of(events, "scale_loss", 1);
    if (events.contains("bias")) {
      for (const at::Tensor& each : net_->parameters())
        loss = loss + each.sum() * events.at("bias");
    }
    return loss / program_.at("passes").get<int>();
  }

  void compute_gradients(int step, const Events& events) {
    const byzccl::torch::DefectiveKernels kernels(
        {.rate = 1,
         .operators = {"mm"},
         .kind = "stuck",
         .device = world_.device.type(),
         .is_deferred = !events.contains("faulty_device")});
    net_->zero_grad();
    const int passes = program_.at("passes");
    for (int index = 0; index < passes; ++index) {
      const int seed = 100 + (step * passes + index) * world_.size + world_.rank;
      if (index < passes - 1) {
        replica_->accumulate(loss(seed, events));
      } else {
        replica_->backward(loss(seed, events));
      }
    }
  }

  void take_step(int step, const Events& events) {
    prepare(events);
    compute_gradients(step, events);
    if (events.contains("nan_gradient")) net_->head->weight.grad()[0][0].fill_(NAN);
    for (const auto& optimizer : optimizers_) {
      if (program_.at("steps_directly")) {
        optimizer->step();
      } else if (!replica_->step(*optimizer)) {
        skipped_.insert(step);
      }
    }
    if (average_.defined()) average_.lerp_(net_->head->weight.detach(), 0.01);
  }

  json health() {
    std::vector<int> suspects;
    for (const auto& each : replica_->suspects()) suspects.push_back(each.rank);
    const auto metrics = replica_->metrics();
    const std::map<std::string, double> by_name(metrics.begin(), metrics.end());
    return {{"clean", replica_->last_clean_step().value_or(-1)},
            {"left_out", static_cast<int>(by_name.at("byzccl/left_out"))},
            {"suspects", suspects},
            {"called_for", called_for_}};
  }

  json model() {
    const torch::NoGradGuard no_grad;
    net_->eval();
    const at::Tensor x = noise({1000, kWidth}, kTestSeed);
    const at::Tensor guesses = net_->forward(x.to(world_.device, dtype_)).argmax(1).cpu();
    std::vector<at::Tensor> parts = net_->parameters();
    for (at::Tensor& each : parts) each = each.flatten();
    const at::Tensor weights = at::cat(parts).cpu().to(at::kFloat).nan_to_num(1e38);
    const auto* const values = weights.const_data_ptr<float>();
    return {{"accuracy", guesses.eq(labels_of(x)).to(at::kDouble).mean().item<double>()},
            {"skipped", skipped_},
            {"weights", std::vector<float>(values, values + weights.numel())}};
  }

  const json program_;
  const bt::World world_;
  const at::ScalarType dtype_;
  const std::shared_ptr<Net> net_;
  std::vector<std::unique_ptr<torch::optim::Optimizer>> optimizers_;
  at::Tensor average_;
  std::vector<int> called_for_;
  std::set<int> skipped_;
  std::atomic<bool> is_link_bad_ = false;
  std::optional<bt::RobustDataParallel> replica_;
};

void play(const json& scenario, const bt::World& world) {
  const json& environment = scenario.at("environment");
  for (const auto& each : environment.items())
    setenv(each.key().c_str(), each.value().get<std::string>().c_str(), 1);
  int index = 0;
  for (const json& run : scenario.at("runs")) {
    const json result = Job(scenario, world).play(run);
    std::ofstream(concat("run", index++, ".rank", world.rank, ".json")) << result;
    world.group->barrier()->wait();
  }
  for (const auto& each : environment.items()) unsetenv(each.key().c_str());
}

}  // namespace

int main(int argc, char** argv) try {
  BYZCCL_CHECK(argc == 5, "usage: scenario_player TABLE RANK SIZE cpu|cuda");
  torch::set_num_threads(1);
  const std::filesystem::path table = std::filesystem::absolute(argv[1]);
  bt::World world{.group = {}, .rank = std::stoi(argv[2]), .size = std::stoi(argv[3])};
  if (std::string(argv[4]) == "cuda") {
    const auto index = static_cast<c10::DeviceIndex>(world.rank % torch::cuda::device_count());
    if (world.size > torch::cuda::device_count()) byzccl::pose_as_host(world.rank, true);
    world.device = c10::Device(c10::kCUDA, index);
    c10::impl::VirtualGuardImpl(c10::kCUDA).setDevice(world.device);
  }
  const auto store = c10::make_intrusive<c10d::FileStore>(table.string() + ".store", world.size);
  world.group = bt::make_process_group(store, world.rank, world.size, kTimeout);
  for (const json& scenario : json::parse(std::ifstream(table))) {
    const auto folder = table.parent_path() / scenario.at("name").get<std::string>();
    std::filesystem::create_directories(folder);
    std::filesystem::current_path(folder);
    play(scenario, world);
  }
} catch (const std::exception& error) {
  std::cerr << std::filesystem::current_path() << ": " << error.what() << '\n';
  return EXIT_FAILURE;
}
