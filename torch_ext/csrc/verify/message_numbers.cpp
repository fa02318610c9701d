// SPDX-License-Identifier: MIT
// An observer's callback would slow every operator down between the checks, so a kernel counts.

#include "torch_ext/csrc/verify/message_numbers.hpp"

#include <c10/core/InferenceMode.h>
#include <torch/library.h>

#include <cstddef>
#include <map>
#include <mutex>
#include <optional>
#include <utility>

namespace byzccl::torch::verify {
namespace {

/// A program may use a new tag for each message.
constexpr std::size_t kMostCountedEnds = 65'536;

struct GroupCounts {
  c10::weak_intrusive_ptr<c10d::ProcessGroup> group;  ///< It keeps the address from being reused.
  std::map<LinkEnd, std::int64_t> by_end = {};
  std::int64_t all = 0;
  std::optional<bool> is_from_start = {};

  /// Returns null if the call is not counted.
  std::int64_t* of(const C10dCall& call, at::Device device) {
    // In inference mode only some tensors reach the kernel, so neither end counts there.
    if (c10::InferenceMode::is_enabled()) return nullptr;
    const LinkEnd end = call.link_end(0, /*has_tags=*/device.is_cpu());
    return by_end.size() < kMostCountedEnds || by_end.contains(end) ? &by_end[end] : nullptr;
  }
};

struct MessageCounts {
  std::mutex mutex;
  int counters = 0;
  std::optional<::torch::Library> kernels;
  std::map<std::pair<const void*, at::DeviceType>, GroupCounts> groups;

  GroupCounts& of(const C10dCall& call, at::Device device) {
    const auto group = call.group();
    const GroupCounts none{c10::weak_intrusive_ptr<c10d::ProcessGroup>(group)};
    return groups.try_emplace({group.get(), device.type()}, none).first->second;
  }
};

/// It is never destroyed, because a thread may send while the process exits.
MessageCounts& message_counts() {
  static auto* const counts = new MessageCounts;
  return *counts;
}

void count_message(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
  const c10::Stack operands(stack->end() - std::ssize(op.schema().arguments()), stack->end());
  op.redispatchBoxed(keys & c10::after_ADInplaceOrView_keyset, stack);
  const Tensors tensors = tensors_in(operands.front());
  if (tensors.empty()) return;
  const C10dCall call(Call{op, Traits(), operands});
  const at::Device device = tensors.front().device();
  const std::lock_guard lock(message_counts().mutex);
  try {
    GroupCounts& group = message_counts().of(call, device);
    if (std::int64_t* const count = group.of(call, device)) {
      ++*count;
      ++group.all;
    }
  } catch (const std::exception&) {  // A tracer may pass a stand-in for the group.
  }
}

}  // namespace

MessageCounter::MessageCounter() {
  MessageCounts& counts = message_counts();
  const std::lock_guard lock(counts.mutex);
  if (counts.counters++ > 0) return;
  // Torch has no kernels of its own under this key, which ordinary calls pass through.
  counts.kernels.emplace(::torch::Library::IMPL, "c10d", c10::DispatchKey::ADInplaceOrView,
                         __FILE__, __LINE__);
  for (const char* name : {"send", "recv_"}) {
    counts.kernels->impl(name, ::torch::CppFunction::makeFromBoxedFunction<&count_message>());
  }
}

MessageCounter::~MessageCounter() {
  MessageCounts& counts = message_counts();
  const std::lock_guard lock(counts.mutex);
  if (--counts.counters > 0) return;
  counts.kernels.reset();
  counts.groups.clear();
}

std::int64_t number_of_message(const C10dCall& call, at::Device device) {
  if (c10::impl::tls_is_dispatch_key_excluded(c10::DispatchKey::ADInplaceOrView)) return kNoNumber;
  const std::lock_guard lock(message_counts().mutex);
  const std::int64_t* const count = message_counts().of(call, device).of(call, device);
  return count == nullptr ? kNoNumber : *count;
}

void note_backend_count(const C10dCall& call, at::Device device, std::int64_t count) {
  const std::lock_guard lock(message_counts().mutex);
  GroupCounts& group = message_counts().of(call, device);
  if (!group.is_from_start.has_value()) group.is_from_start = count == group.all;
}

bool is_counted_from_start(const C10dCall& call, at::Device device) {
  const std::lock_guard lock(message_counts().mutex);
  return message_counts().of(call, device).is_from_start.value_or(false);
}

}  // namespace byzccl::torch::verify
