// SPDX-License-Identifier: MIT
// The formula of worker momentum, which the DDP hook and the lab share.

#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/lerp.h>
#include <ATen/ops/where.h>

#include <utility>

namespace byzccl::torch {

/// Computes m = beta m + (1 - beta) g; the first m is g. This follows Karimireddy, He, Jaggi,
/// "Learning from History for Byzantine Robust Optimization", ICML 2021. El Mhamdi, Guerraoui,
/// Rouault, "Distributed Momentum for Byzantine-resilient Stochastic Gradient Descent", ICLR 2021,
/// omit the factor 1 - beta.
///
/// Returns the m to send and the m to store. A non-finite element is sent but not stored, so the
/// next step continues from its value in `last`, which has the shape and dtype of `gradient`.
inline std::pair<at::Tensor, at::Tensor> advance_momentum(const at::Tensor& last,
                                                          const at::Tensor& gradient, double beta,
                                                          bool is_first) {
  const at::Tensor sent = is_first ? gradient : at::lerp(last, gradient, 1 - beta);
  return {sent, at::where(at::isfinite(sent), sent, last)};
}

}  // namespace byzccl::torch
