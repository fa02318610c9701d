// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/backend/reduction.hpp"

#include <ATen/ATen.h>
#include <ATen/MemoryOverlap.h>

#include <algorithm>
#include <cstddef>

namespace byzccl::torch {
namespace {

/// Returns the tensor that this rank sends: `tensor` itself if possible.
at::Tensor contribution(const Sum& sum, const at::Tensor& tensor) {
  return (sum.factor ? tensor.mul(*sum.factor) : tensor).contiguous();
}

void multiply(const Sum& sum, const at::Tensor& aggregate) {
  if (sum.times != 1) aggregate.mul_(sum.times);
}

/// Fills `target` with the elements of `from` from index `at` on, unless both are the same tensor.
void copy_part(const at::Tensor& from, std::int64_t at, const at::Tensor& target) {
  if (from.is_same(target)) return;
  target.copy_(from.view(-1).narrow(0, at, target.numel()).view(target.sizes()));
}

/// Begins a reduce-scatter of `rows` [n, ...], in which row k is for rank k. This rank's row of the
/// sum is split over `outputs`.
BegunReduction begin_scatter(Communicator& communicator, const Sum& sum, const at::Tensor& rows,
                             const std::vector<at::Tensor>& outputs) {
  const at::Tensor sent = contribution(sum, rows);
  const std::int64_t own = sent.numel() / communicator.size();
  const at::Tensor& first = outputs.front();
  // The only part of its input that a communicator may write to is this rank's own.
  const at::Tensor own_part = sent.view(-1).narrow(0, communicator.rank() * own, own);
  const bool fits = first.is_contiguous() && first.numel() == own &&
                    first.scalar_type() == sent.scalar_type() &&
                    (at::get_overlap_status(first, sent) == at::MemOverlapStatus::No ||
                     first.const_data_ptr() == own_part.const_data_ptr());
  const at::Tensor row = fits ? first : at::empty({own}, sent.options());
  const auto finish = [=] {
    multiply(sum, row);
    std::int64_t at = 0;
    for (const at::Tensor& output : outputs) {
      copy_part(row, at, output);
      at += output.numel();
    }
  };
  return {communicator.reduce_scatter(row, sent, sum.rule), finish};
}

}  // namespace

std::optional<Sum> sum_of(const c10d::ReduceOp& operation, const Rule& rule, int n) {
  switch (operation.op_) {
    case c10d::ReduceOp::SUM:
      return Sum{rule, n};
    case c10d::ReduceOp::AVG:
      return Sum{rule, 1};
    case c10d::ReduceOp::PREMUL_SUM: {
      const auto& given = static_cast<const c10d::NCCLPreMulSumSupplement&>(*operation.supplement_);
      if (!given.tensor_factor.defined()) {
        return Sum{rule, n, at::scalar_tensor(given.double_factor, at::kDouble)};
      }
      return Sum{rule, n, given.tensor_factor.reshape(at::IntArrayRef{})};
    }
    default:
      return std::nullopt;
  }
}

Reduction all_reduction(const Sum& sum, const std::vector<at::Tensor>& tensors) {
  return [=](Communicator& communicator) -> BegunReduction {
    std::vector<at::Tensor> sent;
    for (const at::Tensor& tensor : tensors) sent.push_back(contribution(sum, tensor));
    const auto finish = [=] {
      for (std::size_t i = 0; i < tensors.size(); ++i) {
        multiply(sum, sent[i]);
        copy_part(sent[i], 0, tensors[i]);
      }
    };
    if (sent.size() == 1) return {communicator.all_reduce(sent.front(), sum.rule), finish};
    Exchange exchange = communicator.begin(sum.rule);
    for (const at::Tensor& tensor : sent) exchange.add(tensor);
    return {exchange.finish(), finish};
  };
}

Reduction root_reduction(const Sum& sum, const at::Tensor& tensor, int root) {
  return [=](Communicator& communicator) -> BegunReduction {
    const at::Tensor sent = contribution(sum, tensor);
    const bool is_root = communicator.rank() == root;
    const auto finish = [=] {
      if (!is_root) return;
      multiply(sum, sent);
      copy_part(sent, 0, tensor);
    };
    return {communicator.reduce(sent, sum.rule, root), finish};
  };
}

Reduction scatter_reduction(const Sum& sum, const std::vector<at::Tensor>& outputs,
                            const std::vector<at::Tensor>& inputs) {
  return [=](Communicator& communicator) {
    const int n = communicator.size();
    std::vector<at::Tensor> rows;
    for (std::size_t i = 0; i < inputs.size(); ++i) {
      TORCH_CHECK_VALUE(inputs[i].numel() == n * outputs[i].numel(), "the input must have ", n,
                        " times the elements of the output, got ", inputs[i].numel(), " and ",
                        outputs[i].numel());
      rows.push_back(inputs[i].reshape({n, -1}));
    }
    return begin_scatter(communicator, sum, rows.size() == 1 ? rows.front() : at::cat(rows, 1),
                         outputs);
  };
}

Reduction parts_reduction(const Sum& sum, const at::Tensor& output,
                          const std::vector<at::Tensor>& parts) {
  return [=](Communicator& communicator) {
    const auto n = static_cast<std::size_t>(communicator.size());
    TORCH_CHECK_VALUE(parts.size() == n, "there must be a tensor for each of ", n, " ranks, got ",
                      parts.size());
    const at::Tensor& own = parts[static_cast<std::size_t>(communicator.rank())];
    TORCH_CHECK_VALUE(output.numel() == own.numel(), "the output must have as many elements as ",
                      "this rank's input, got ", output.numel(), " and ", own.numel());
    std::int64_t most = 0;
    for (const at::Tensor& part : parts) most = std::max(most, part.numel());
    // The zero padding of a shorter part is the same on all ranks, so it changes no distance.
    at::Tensor rows = at::zeros({communicator.size(), most}, own.options());
    for (std::size_t k = 0; k < n; ++k) {
      rows[static_cast<std::int64_t>(k)].narrow(0, 0, parts[k].numel()).copy_(parts[k].reshape(-1));
    }
    return begin_scatter(communicator, sum, rows, {output});
  };
}

}  // namespace byzccl::torch
