// SPDX-License-Identifier: MIT
// A small GPT that learns the bytes of a text in mixed precision. kUsage has the options.
//
//     srun --ntasks=4 --gpus-per-task=1 cpp_gpt my-book --dtype=float16 --folder=run
//     torchrun --nproc-per-node 4 --no-python cpp_gpt my-book --faulty-rank=3

#include <ATen/CPUGeneratorImpl.h>
#include <torch/nn/init.h>
#include <torch/nn/modules/embedding.h>
#include <torch/nn/modules/linear.h>
#include <torch/nn/modules/normalization.h>
#include <torch/optim/adamw.h>
#include <torch/utils.h>

#include <byzccl_data_parallel.hpp>
#include <byzccl_defects.hpp>
#include <cstdint>
#include <cstdlib>
#include <fstream>
#include <iostream>
#include <iterator>
#include <map>

#include "arguments.hpp"
#include "run_folder.hpp"

namespace {

namespace bt = byzccl::torch;
namespace nn = torch::nn;
using torch::Tensor;

constexpr std::int64_t kContext = 32, kWidth = 64, kHeads = 4, kLayers = 2, kBatch = 8;
/// The steps between two checks, and between two checkpoints.
constexpr int kPeriod = 25;

constexpr std::string_view kUsage = R"(
usage: cpp_gpt TEXT [OPTION...]
  --dtype=NAME     bfloat16 (the default), float16 or float32
  --steps=N        trains until step N (300)
  --folder=FOLDER  keeps the run log and the checkpoints, from which the next run resumes
  --faulty-rank=R  that rank's device computes wrong matrix products after a quarter of the steps)";

struct Arguments {
  std::filesystem::path text;
  torch::Dtype dtype = torch::kBFloat16;
  std::int64_t steps = 300;
  std::filesystem::path folder;
  std::int64_t faulty_rank = -1;
};

Arguments parse_arguments(const std::vector<std::string>& words) try {
  const std::map<std::string, torch::Dtype> dtypes{
      {"bfloat16", torch::kBFloat16}, {"float16", torch::kHalf}, {"float32", torch::kFloat}};
  Arguments arguments;
  for (const std::string& word : words) {
    const std::string value = word.substr(word.find('=') + 1);
    if (word.starts_with("--dtype=") && dtypes.contains(value)) {
      arguments.dtype = dtypes.at(value);
    } else if (word.starts_with("--steps=")) {
      arguments.steps = example::number_from(1, value);
    } else if (word.starts_with("--folder=")) {
      arguments.folder = value;
    } else if (word.starts_with("--faulty-rank=")) {
      arguments.faulty_rank = example::number_from(0, value);
    } else if (word.starts_with('-') || !arguments.text.empty()) {
      example::refuse(word);
    } else {
      arguments.text = word;
    }
  }
  if (arguments.text.empty()) throw std::invalid_argument("the text is missing");
  return arguments;
} catch (const std::invalid_argument& error) {
  throw std::invalid_argument(error.what() + std::string(kUsage));
}

Tensor read_text(const std::filesystem::path& path) {
  std::ifstream file(path, std::ios::binary);
  if (!file || is_directory(path)) throw std::runtime_error(path.string() + " cannot be read");
  std::string text(std::istreambuf_iterator<char>(file), {});
  if (std::ssize(text) <= kContext)
    throw std::runtime_error(c10::str(path.string(), " must have more than ", kContext, " bytes"));
  return torch::from_blob(text.data(), {std::ssize(text)}, torch::kUInt8).clone();
}

/// Returns [rows, kContext + 1] tokens. They depend only on the seed, so a resumed run gets those
/// of an unbroken one.
Tensor sample(const Tensor& text, std::int64_t rows, std::int64_t seed, torch::Device device) {
  const Tensor windows = text.unfold(0, kContext + 1, 1);
  const auto generator = at::detail::createCPUGenerator(seed);
  const Tensor starts = torch::randint(windows.size(0), {rows}, generator, torch::kInt64);
  return windows.index_select(0, starts).to(device, torch::kInt64);
}

struct Block : nn::Module {
  Tensor forward(const Tensor& input) {
    const Tensor parts = qkv(norm1(input)).unflatten(2, {3, kHeads, -1}).permute({2, 0, 3, 1, 4});
    const Tensor heads =
        at::scaled_dot_product_attention(parts[0], parts[1], parts[2], {}, 0, /*is_causal=*/true);
    const Tensor x = input + projection(heads.transpose(1, 2).flatten(2));
    return x + down(torch::gelu(up(norm2(x))));
  }

  nn::LayerNorm norm1 = register_module("norm1", nn::LayerNorm(nn::LayerNormOptions({kWidth})));
  nn::Linear qkv = register_module("qkv", nn::Linear(kWidth, 3 * kWidth));
  nn::Linear projection = register_module("projection", nn::Linear(kWidth, kWidth));
  nn::LayerNorm norm2 = register_module("norm2", nn::LayerNorm(nn::LayerNormOptions({kWidth})));
  nn::Linear up = register_module("up", nn::Linear(kWidth, 4 * kWidth));
  nn::Linear down = register_module("down", nn::Linear(4 * kWidth, kWidth));
};

struct Gpt : nn::Module {
  Gpt() {
    for (int i = 0; i < kLayers; ++i)
      blocks.push_back(register_module(c10::str("block", i), std::make_shared<Block>()));
    for (const Tensor& each : parameters()) {
      if (each.dim() == 2) nn::init::normal_(each, 0, 0.02);
    }
  }

  /// Returns the loss, in nats per byte, of predicting each token from those before it.
  Tensor loss(const Tensor& tokens) {
    Tensor x = embedding(tokens.slice(1, 0, kContext)) + positions;
    for (const auto& block : blocks) x = block->forward(x);
    return torch::cross_entropy_loss(head(norm(x)).flatten(0, 1), tokens.slice(1, 1).flatten());
  }

  nn::Embedding embedding = register_module("embedding", nn::Embedding(256, kWidth));
  Tensor positions = register_parameter("positions", torch::empty({kContext, kWidth}));
  std::vector<std::shared_ptr<Block>> blocks;
  nn::LayerNorm norm = register_module("norm", nn::LayerNorm(nn::LayerNormOptions({kWidth})));
  nn::Linear head = register_module("head", nn::Linear(kWidth, 256));
};

void print_result(Gpt& model, const Tensor& text, bt::RobustDataParallel& replica,
                  torch::Device device) {
  const torch::NoGradGuard no_grad;
  for (const auto& verdict : replica.verdicts()) {
    if (verdict.outcome == "device") std::cout << "rank " << verdict.rank << " is faulty\n";
  }
  const Tensor loss = model.loss(sample(text, 32 * kBatch, /*seed=*/0, device));
  std::cout << "on " << device << ", loss after " << replica.steps() << " steps: " << loss.item()
            << std::endl;
}

void train(const Arguments& arguments, const Tensor& text, const bt::World& world) {
  const example::RunFolder folder(arguments.folder, world);
  std::optional<bt::DefectiveKernels> defect;  // A real job needs none.
  if (world.rank == arguments.faulty_rank)
    defect.emplace(bt::DefectOptions{.rate = 0, .device = world.device.type()});
  torch::manual_seed(0);
  const auto model = std::make_shared<Gpt>();
  model->to(world.device);
  torch::optim::AdamW optimizer(model->parameters(), 3e-3);
  bt::RobustDataParallel replica(model, world.group,
                                 {.verify = {{.every = kPeriod}},
                                  .log = folder.log(),
                                  .mixed_precision = {.compute = arguments.dtype, .clip_norm = 1}});
  folder.resume(*model, optimizer, replica);

  for (std::int64_t step = replica.steps(); step < arguments.steps; ++step) {
    if (defect && step >= arguments.steps / 4) defect->set_rate(0.5);
    const Tensor tokens = sample(text, kBatch, 1 + step * world.size + world.rank, world.device);
    optimizer.zero_grad();
    const Tensor loss = replica.autocast([&] { return model->loss(tokens); });
    replica.backward(loss);
    replica.step(optimizer);
    if (step % kPeriod == 0 && world.rank == 0)
      std::cout << "step " << step << ": loss " << loss.item() << std::endl;
    if ((step + 1) % kPeriod == 0 || step + 1 == arguments.steps)
      folder.save(*model, optimizer, replica);
  }
  replica.close();
  defect.reset();
  if (world.rank == 0) print_result(*model, text, replica, world.device);
}

}  // namespace

int main(int argc, char** argv) try {
  const Arguments arguments = parse_arguments({argv + 1, argv + argc});
  const Tensor text = read_text(arguments.text);
  const bt::World world = bt::init_process_group();
  if (arguments.faulty_rank >= world.size)
    throw std::invalid_argument(c10::str("the job has no rank ", arguments.faulty_rank));
  return example::exit_code_of(world, [&] { train(arguments, text, world); });
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return EXIT_FAILURE;
}
