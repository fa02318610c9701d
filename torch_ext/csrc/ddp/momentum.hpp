// SPDX-License-Identifier: MIT
// The formula of worker momentum, which the DDP hook and the lab share.

#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/lerp.h>
#include <ATen/ops/where.h>

#include <cmath>

namespace byzccl::torch {

/// Computes m = beta m + (1 - beta) g; the first m is g. This follows Karimireddy, He, Jaggi,
/// "Learning from History for Byzantine Robust Optimization", ICML 2021. El Mhamdi, Guerraoui,
/// Rouault, "Distributed Momentum for Byzantine-resilient Stochastic Gradient Descent", ICLR 2021,
/// omit the factor 1 - beta.
///
/// Replaces `gradient` with the m to send, and returns the m to store, which may be the same
/// tensor. A non-finite element is sent but not stored, so the next step continues from its value
/// in `last`, which has the shape and dtype of `gradient`.
inline at::Tensor advance_momentum(const at::Tensor& last, at::Tensor gradient, double beta,
                                   bool is_first) {
  if (!is_first) at::lerp_out(gradient, last, gradient, 1 - beta);
  // A sum takes one pass, where isfinite() and where() take five. A GPU must not be waited for.
  if (gradient.is_cpu() && std::isfinite(gradient.sum().item<double>())) return gradient;
  return at::where(at::isfinite(gradient), gradient, last);
}

}  // namespace byzccl::torch
