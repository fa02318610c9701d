// SPDX-License-Identifier: MIT
// Propagates the errors of a step out of the backward pass.

#pragma once

#include <exception>
#include <functional>

namespace byzccl::torch {

/// Runs `callback` at the end of the current backward pass, in the order of registration. The
/// backward pass rethrows its exception.
/// @throws c10::Error outside a backward pass, such as when a joined rank shadows DDP's collectives
void at_end_of_backward(std::function<void()> callback);

/// Converts an error of the library to a std::runtime_error with its type in the message, for torch
/// to raise. Other exceptions are returned unchanged.
std::exception_ptr for_torch(const std::exception_ptr& error);

/// Makes the backward pass throw `error` after the Reducer has written the gradients, even though
/// the Reducer queues its own callback later. Returns false outside a backward pass.
bool throw_after_backward(const std::exception_ptr& error);

}  // namespace byzccl::torch
