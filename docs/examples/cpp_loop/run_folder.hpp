// SPDX-License-Identifier: MIT
// The run log, the checkpoints and the restarts of cpp_loop and cpp_gpt.

#pragma once

#include <torch/nn/module.h>
#include <torch/optim/optimizer.h>
#include <torch/serialize/archive.h>

#include <byzccl/checkpoints.hpp>
#include <byzccl_data_parallel.hpp>
#include <cstdlib>
#include <filesystem>
#include <functional>
#include <iostream>
#include <optional>
#include <stdexcept>
#include <string>
#include <utility>

namespace example {

/// A folder that all ranks share. With an empty path, nothing is stored.
class RunFolder {
 public:
  /// Chooses the checkpoint. Call it before the replica is made, while the run log cannot change,
  /// so that all ranks make the same choice.
  RunFolder(std::filesystem::path path, byzccl::torch::World world)
      : path_(std::move(path)), world_(std::move(world)) {
    if (path_.empty()) return;
    if (is_regular_file(path_))
      throw std::invalid_argument(path_.string() + " is a file, but the checkpoints need a folder");
    create_directories(path_);
    choose(/*allow_unchecked=*/true);
  }

  std::filesystem::path log() const { return path_.empty() ? path_ : path_ / "run.jsonl"; }

  void resume(torch::nn::Module& model, torch::optim::Optimizer& optimizer,
              byzccl::torch::RobustDataParallel& replica) const {
    if (!chosen_) return;
    torch::serialize::InputArchive archive;
    archive.load_from(chosen_->string(), world_.device);
    model.load(archive);
    optimizer.load(archive);
    replica.load(archive);
    if (world_.rank == 0) std::cout << "resumed from " << chosen_->string() << std::endl;
  }

  /// Goes back to the newest clean checkpoint, as after a spike of the loss. All ranks call it.
  void roll_back(torch::nn::Module& model, torch::optim::Optimizer& optimizer,
                 byzccl::torch::RobustDataParallel& replica) {
    if (path_.empty()) return;
    world_.group->barrier()->wait();  // Rank 0 writes no entry while the others read.
    choose(/*allow_unchecked=*/false);
    world_.group->barrier()->wait();
    resume(model, optimizer, replica);
  }

  /// All ranks call it. Their replicas are equal, so only one writes the file.
  void save(const torch::nn::Module& model, const torch::optim::Optimizer& optimizer,
            byzccl::torch::RobustDataParallel& replica) const {
    if (path_.empty() || !replica.check_model() || world_.rank != 0) return;
    torch::serialize::OutputArchive archive;
    model.save(archive);
    optimizer.save(archive);
    replica.save(archive);
    const auto path = path_ / ("step-" + std::to_string(replica.steps()) + ".pt");
    replica.save_checkpoint(path, [&](const auto& file) { archive.save_to(file.string()); });
    for (const auto& old : byzccl::deletable_checkpoints(path_, log(), "step-*.pt", /*keep=*/2))
      std::filesystem::remove(old);
  }

 private:
  void choose(bool allow_unchecked) {
    byzccl::CheckpointOptions options{.allow_unchecked = allow_unchecked};
    if (world_.rank != 0) options.warn = [](const byzccl::Warning&) {};
    chosen_ = byzccl::newest_clean_checkpoint(path_, log(), options);
    if (!chosen_ && !byzccl::list_checkpoints(path_, log()).empty())
      throw std::runtime_error("no checkpoint in " + path_.string() + " is known to be sound");
  }

  const std::filesystem::path path_;
  const byzccl::torch::World world_;
  std::optional<std::filesystem::path> chosen_;
};

/// Returns the code 86 if only a restart from a checkpoint can help.
inline int exit_code_of(const byzccl::torch::World& world, const std::function<void()>& train) {
  try {
    train();
    return EXIT_SUCCESS;
  } catch (const byzccl::FaultyDeviceError& error) {  // All ranks throw it in the same step.
    if (world.rank == 0) std::cerr << error.what() << '\n';
    // A launcher kills all ranks when one exits, so rank 0 must first have ended the run log.
    world.group->barrier()->wait();
    return byzccl::FaultyDeviceError::kExitCode;
  }
}

}  // namespace example
