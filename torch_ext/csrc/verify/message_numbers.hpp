// SPDX-License-Identifier: MIT
// Numbers the sends and receives of each link, which no backend does. Without numbers, a damaged
// message could not be told from another step's.

#pragma once

#include <cstdint>

#include "torch_ext/csrc/verify/c10d_call.hpp"

namespace byzccl::torch::verify {

/// Messages are counted while any such object exists. The dispatcher has one kernel for all.
class MessageCounter {
 public:
  MessageCounter();
  ~MessageCounter();
  MessageCounter(const MessageCounter&) = delete;
  MessageCounter& operator=(const MessageCounter&) = delete;
};

/// Returns how many counted calls have preceded this one on its end of the link, or kNoNumber. Call
/// it before the call is dispatched.
std::int64_t number_of_message(const C10dCall& call, at::Device device);

/// Takes the backend's own count of the group's sends and receives so far.
void note_backend_count(const C10dCall& call, at::Device device, std::int64_t count);
/// Whether the first such count has shown that no message of the group has preceded the counting.
bool is_counted_from_start(const C10dCall& call, at::Device device);

}  // namespace byzccl::torch::verify
