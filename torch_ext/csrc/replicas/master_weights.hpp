// SPDX-License-Identifier: MIT
// Recognizes the tensors that an optimizer steps in place of a model's parameters.
//
// Values count only before the first update, so that a damaged rank comes to the same result as the
// others.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <vector>

namespace byzccl::torch::replicas {

/// Returns the indices of the tensors in `stepped` that stand for some of the `parameters`. That is
/// all if both have as many elements, as with flat copies. Otherwise it is those with a parameter's
/// shape. If more tensors than parameters have it, as beside a second model, they must be alike.
/// @param stepped     what optimizers hold outside of the model
/// @param parameters  those that are equal on all replicas, and that no optimizer holds
/// @param are_alike   [stepped] whether find_alike() has returned it; or empty
std::vector<std::size_t> find_copies(const std::vector<at::Tensor>& stepped,
                                     const std::vector<at::Tensor>& parameters,
                                     const std::vector<bool>& are_alike = {});

/// Returns the indices of the tensors of one optimizer that round to the values of a parameter.
/// They must cover most of the model, because any two biases may be zeros. Call it before the
/// optimizer's first update. It waits for the devices.
std::vector<std::size_t> find_alike(const std::vector<at::Tensor>& stepped,
                                    const std::vector<at::Tensor>& parameters);

/// Like find_copies(), but returns nothing if those may be this rank's shard of all copies.
std::vector<std::size_t> find_master_weights(const std::vector<at::Tensor>& stepped,
                                             const std::vector<at::Tensor>& parameters,
                                             const std::vector<bool>& are_alike);

}  // namespace byzccl::torch::replicas
