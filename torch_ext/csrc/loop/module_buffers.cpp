// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/module_buffers.hpp"

#include <ATen/MemoryOverlap.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <utility>

#include "torch_ext/csrc/common/rule_checks.hpp"

namespace byzccl::torch {
namespace {

bool has_median(const at::Tensor& buffer) {
  const bool is_dense = buffer.layout() == at::kStrided && !buffer.is_nested() && !buffer.is_meta();
  return is_dense && replicas::exchanged_dtype(buffer.scalar_type()) &&
         at::has_internal_overlap(buffer) != at::MemOverlap::Yes;
}

std::optional<std::string> find_odd_buffer(const NamedTensors& buffers) {
  for (const auto& [name, buffer] : buffers) {
    if (buffer.defined() && !has_median(buffer)) return name;
  }
  return std::nullopt;
}

/// Returns the data of the buffers that have a median. It has its own version, because the graph of
/// another loss may have saved a buffer, and would reject a change.
NamedTensors exchanged_data(const NamedTensors& buffers) {
  NamedTensors those;
  for (const auto& [name, buffer] : buffers) {
    if (buffer.defined() && has_median(buffer) && buffer.numel() > 0)
      those.emplace_back(name, buffer.variable_data());
  }
  return those;
}

}  // namespace

ModuleBuffers::ModuleBuffers(const NamedTensors& buffers,
                             const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                             std::shared_ptr<Communicator> communicator,
                             std::shared_ptr<recovery::KeyStore> store,
                             const DataParallelOptions& options)
    : is_required_(options.robust_buffers.value_or(false)),
      enforces_(options.enforce),
      store_(std::move(store)),
      statistics_(store_.get(), communicator->rank() / communicator->options().ranks_per_voter /
                                    communicator->options().parts),
      medians_(/*resets=*/is_required_) {
  if (enforces_) statistics_.remember(buffers, steps_);
  const auto is_defined = [](const auto& each) { return each.second.defined(); };
  const bool is_default = options.enforce && std::ranges::any_of(buffers, is_defined);
  if (!options.robust_buffers.value_or(is_default)) return;
  CommunicatorOptions of_ranks = communicator->options();
  std::string obstacle = replicas::find_obstacle(of_ranks.planned && !is_required_,
                                                 communicator->size(), find_odd_buffer(buffers));
  if (options.survive && of_ranks.ranks_per_voter > 1)
    obstacle = "the medians of voters with several ranks would not survive a loss";
  if (!obstacle.empty()) {
    BYZCCL_CHECK(!is_required_, "robust_buffers cannot share the buffers, because ", obstacle);
    give_up(std::move(obstacle));
    return;
  }
  communicator_ = std::move(communicator);
  if (of_ranks.ranks_per_voter > 1) {
    of_ranks.ranks_per_voter = 1;
    of_ranks.max_channels = 1;
    communicator_ = make_communicator(group, std::move(of_ranks), communicator_->device());
  }
  assume_agreed(buffers);
}

void ModuleBuffers::undo_damage(const NamedTensors& buffers) {
  if (!enforces_) return;
  statistics_.undo_damage(buffers, /*may_have_loaded=*/true);
  statistics_.compare_ranks(buffers);
  statistics_.remember(buffers, ++steps_);  // LibTorch has no hook for the start of a pass.
}

void ModuleBuffers::check_capture() const {
  BYZCCL_CHECK(!is_required_, describe_host_work("robust_buffers"));
}

void ModuleBuffers::exchange(const NamedTensors& buffers) {
  statistics_.compare_ranks(buffers);
  if (!communicator_) return;
  const NamedTensors data = exchanged_data(buffers);
  if (data.empty()) return;
  // A load gives a buffer new memory, and may have filled that with -inf on purpose.
  NamedTensors to_reset = data;
  std::erase_if(to_reset, [this](const auto& each) {
    return memory_[each.first] != each.second.const_data_ptr();
  });
  medians_.keep_finite(to_reset);
  try {
    medians_.exchange(*communicator_, data, exchanges_++);
  } catch (const MismatchError&) {  // All ranks get it.
    if (is_required_) throw;
    return give_up("their sizes or dtypes differ between the ranks");
  }
  note_memory(data);
}

void ModuleBuffers::assume_agreed(const NamedTensors& buffers) {
  if (enforces_) statistics_.remember(buffers, steps_);
  if (!communicator_) return;
  const NamedTensors data = exchanged_data(buffers);
  medians_.assume_agreed(data);
  note_memory(data);
}

std::optional<std::string> ModuleBuffers::take_obstacle() {
  return std::exchange(obstacle_, std::nullopt);
}

void ModuleBuffers::give_up(std::string obstacle) {
  obstacle_ = std::move(obstacle);
  communicator_.reset();
}

void ModuleBuffers::note_memory(const NamedTensors& buffers) {
  for (const auto& [name, buffer] : buffers) memory_[name] = buffer.const_data_ptr();
}

}  // namespace byzccl::torch
