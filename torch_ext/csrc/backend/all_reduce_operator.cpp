// SPDX-License-Identifier: MIT
// The kernel of byzccl::all_reduce, and the communicators that it keeps for each process group.

#include <torch/library.h>

#include <algorithm>
#include <byzccl/error.hpp>
#include <chrono>
#include <cmath>
#include <limits>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/GroupRegistry.hpp>
#include <tuple>

#include "csrc/environment.hpp"
#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/common/message_of.hpp"

namespace byzccl::torch {
namespace {

using GroupPointer = c10::intrusive_ptr<c10d::ProcessGroup>;

/// An operator has no object of its own in which it could keep its connections.
class OperatorCommunicators {
 public:
  /// It is never destroyed, because threads may use it at exit.
  static OperatorCommunicators& instance() {
    static auto& all = *new OperatorCommunicators;
    return all;
  }

  /// The first call with each combination connects the ranks.
  std::shared_ptr<Communicator> get(const GroupPointer& group, const CommunicatorOptions& options,
                                    at::Device device, bool survives) {
    drop(nullptr);
    const Key key{options.algorithm,
                  options.timeout,
                  options.integrity,
                  options.audit_rate,
                  options.sketch_seed,
                  options.ranks_per_voter,
                  options.planned,
                  device,
                  survives};
    std::unique_lock lock(mutex_);
    for (const Entry& entry : entries_) {
      if (entry.key == key && entry.group.lock() == group) return entry.communicator;
    }
    lock.unlock();  // The other ranks may be threads of this process.
    std::shared_ptr made = make_communicator(group, options, device);
    if (survives) survive(made, group);
    lock.lock();
    entries_.push_back({c10::weak_intrusive_ptr<c10d::ProcessGroup>(group), key, made});
    return made;
  }

  /// Closes the communicators of `group`, and those of groups that no longer exist.
  void drop(const GroupPointer& group) {
    std::list<Entry> dropped;  // They are closed without the lock.
    const std::lock_guard lock(mutex_);
    for (auto next = entries_.begin(); next != entries_.end();) {
      const auto entry = next++;
      if (entry->group.expired() || entry->group.lock() == group)
        dropped.splice(dropped.end(), entries_, entry);
    }
  }

 private:
  using Key = std::tuple<Algorithm, std::chrono::milliseconds, Integrity, double,
                         std::optional<std::uint64_t>, int, bool, at::Device, bool>;
  struct Entry {
    c10::weak_intrusive_ptr<c10d::ProcessGroup> group;
    Key key;
    std::shared_ptr<Communicator> communicator;
  };

  std::mutex mutex_;
  std::list<Entry> entries_;
};

GroupPointer group_named(std::string_view name) {
  try {
    return c10d::resolve_process_group(std::string(name));
  } catch (const c10::Error&) {
    throw InvalidArgument(concat("there is no process group named \"", name,
                                 "\": name one with c10d::register_process_group()"));
  }
}

std::chrono::milliseconds operator_timeout(std::optional<double> seconds,
                                           const c10d::ProcessGroup& group) {
  constexpr double kLongest = std::numeric_limits<int>::max();
  if (seconds) {
    BYZCCL_CHECK(*seconds >= 0.001, "timeout must be at least 1 ms, got ", *seconds, " s");
    return std::chrono::milliseconds(std::llround(std::min(*seconds * 1000, kLongest)));
  }
  try {
    return group.getDefaultBackend()->getBackendOptions()->timeout;
  } catch (const c10::Error&) {  // Not every backend has options.
    return CommunicatorOptions().timeout;
  }
}

at::Tensor all_reduce_kernel(
    const at::Tensor& tensor, std::string_view rule_text, std::string_view group_name,
    const std::optional<at::Tensor>& previous, std::optional<double> timeout,
    std::optional<std::string_view> algorithm, std::optional<std::string_view> integrity,
    std::optional<double> audit_rate, std::optional<std::int64_t> sketch_seed,
    std::optional<std::int64_t> ranks_per_voter, std::optional<double> weights,
    std::optional<bool> participating, std::optional<double> weight_cap,
    std::optional<bool> survives, std::optional<bool> planned) {
  BYZCCL_CHECK(tensor.layout() == at::kStrided && (tensor.is_cpu() || tensor.is_cuda()),
               "tensor must be dense, and on the CPU or a CUDA device, got ", tensor.toString());
  const GroupPointer group = group_named(group_name);
  CommunicatorOptions options{.timeout = operator_timeout(timeout, *group),
                              .planned = planned.value_or(false)};
  const std::string preset = environment_variable("BYZCCL_ALGORITHM");
  if (!algorithm && !preset.empty()) algorithm = preset;
  if (algorithm) options.algorithm = parse_algorithm(*algorithm);
  if (integrity) options.integrity = parse_integrity(*integrity);
  BYZCCL_CHECK(!audit_rate || options.integrity == Integrity::kAudited,
               "audit_rate needs integrity=\"audited\": nothing else audits");
  options.audit_rate = audit_rate.value_or(options.audit_rate);
  BYZCCL_CHECK(!sketch_seed || (*sketch_seed >= 0 && options.algorithm == Algorithm::kSketched),
               "sketch_seed needs algorithm=\"sketched\", and must not be negative");
  options.sketch_seed = sketch_seed;
  const std::int64_t together = ranks_per_voter.value_or(1);
  BYZCCL_CHECK(together == kRanksOfNode || (together >= 1 && together <= group->getSize()),
               "ranks_per_voter must be from 1 to ", group->getSize(), ", got ", together);
  options.ranks_per_voter = static_cast<int>(together);
  options.warn = [](const std::string& text) { TORCH_WARN("byzccl: ", text); };
  const std::shared_ptr<Communicator> communicator = OperatorCommunicators::instance().get(
      group, options, tensor.device(), survives.value_or(false));

  Rule rule;
  at::Tensor result;
  std::optional<at::Tensor> before;
  try {
    rule = Rule::parse(rule_text);
    result = tensor.clone(at::MemoryFormat::Contiguous);
    if (previous && previous->defined()) before = as_real(previous->contiguous());
  } catch (const std::exception& error) {
    communicator->refuse(message_of(error));
    throw;
  }
  const Ballot ballot{{participating.value_or(true), weights}, weight_cap.value_or(kWeightCap)};
  communicator->all_reduce(as_real(result), rule, before, ballot).wait();
  return result;
}

}  // namespace

void forget(const c10::intrusive_ptr<c10d::ProcessGroup>& group) {
  OperatorCommunicators::instance().drop(group);
}

}  // namespace byzccl::torch

// This key serves all devices, and lets the Python package route the calls of its process to the
// communicators of byzccl.all_reduce.
TORCH_LIBRARY_IMPL(byzccl, CompositeExplicitAutograd, m) {
  m.impl("all_reduce", &byzccl::torch::all_reduce_kernel);
}
