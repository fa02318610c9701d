// SPDX-License-Identifier: MIT
// The counts begin when the library is loaded, because messages may already be in flight when a
// verifier is made. An observer's callback would slow every operator down, so a kernel counts.

#include "torch_ext/csrc/verify/message_numbers.hpp"

#include <c10/core/InferenceMode.h>
#include <torch/library.h>

#include <cstddef>
#include <map>
#include <mutex>
#include <optional>
#include <string>

namespace byzccl::torch::verify {
namespace {

/// A program may use a new tag for each message.
constexpr std::size_t kMostCountedEnds = 65'536;

struct MessageCounts {
  std::mutex mutex;
  std::map<LinkEnd, std::int64_t> by_end;

  bool has_place(const LinkEnd& end) const {
    return by_end.size() < kMostCountedEnds || by_end.contains(end);
  }
};

/// It is never destroyed, because a thread may send while the process exits.
MessageCounts& message_counts() {
  static auto* const counts = new MessageCounts;
  return *counts;
}

/// In inference mode only some tensors reach the kernel, so neither end counts there.
std::optional<LinkEnd> counted_end(const C10dCall& call, at::Device device) {
  if (c10::InferenceMode::is_enabled()) return std::nullopt;
  try {
    return call.link_end(std::hash<std::string>()(call.group()->getGroupName()), device.is_cpu());
  } catch (const std::exception&) {  // A group without a backend has no name.
    return std::nullopt;
  }
}

void count_message(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
  const c10::Stack operands(stack->end() - std::ssize(op.schema().arguments()), stack->end());
  op.redispatchBoxed(keys & c10::after_ADInplaceOrView_keyset, stack);
  const Tensors tensors = tensors_in(operands.front());
  if (tensors.empty()) return;
  const auto end = counted_end(C10dCall(Call{op, Traits(), operands}), tensors.front().device());
  MessageCounts& counts = message_counts();
  const std::lock_guard lock(counts.mutex);
  if (end && counts.has_place(*end)) ++counts.by_end[*end];
}

}  // namespace

std::int64_t number_of_message(const C10dCall& call, at::Device device) {
  if (c10::impl::tls_is_dispatch_key_excluded(c10::DispatchKey::ADInplaceOrView)) return kNoNumber;
  const auto end = counted_end(call, device);
  MessageCounts& counts = message_counts();
  const std::lock_guard lock(counts.mutex);
  return end && counts.has_place(*end) ? counts.by_end[*end] : kNoNumber;
}

}  // namespace byzccl::torch::verify

// Torch has no kernels of its own under this key, which ordinary calls pass through.
TORCH_LIBRARY_IMPL(c10d, ADInplaceOrView, library) {
  for (const char* name : {"send", "recv_"}) {
    library.impl(
        name, ::torch::CppFunction::makeFromBoxedFunction<&byzccl::torch::verify::count_message>());
  }
}
