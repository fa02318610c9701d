// SPDX-License-Identifier: MIT
// Tells the other ranks when this one cannot make a call that they wait for.

#pragma once

#include <byzccl/error.hpp>
#include <exception>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/common/message_of.hpp"

namespace byzccl::torch {

/// Returns call(). If it fails, for example because torch cannot allocate a tensor, the other ranks
/// are notified so that they do not wait for this one.
template <class Call>
auto refuse_on_error(Communicator& communicator, const Call& call) {
  try {
    return call();
  } catch (const Error&) {  // the communicator has already notified them
    throw;
  } catch (const std::exception& error) {
    communicator.refuse(message_of(error));
    throw;
  }
}

}  // namespace byzccl::torch
