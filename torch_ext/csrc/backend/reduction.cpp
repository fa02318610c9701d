// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/backend/reduction.hpp"

#include <ATen/ATen.h>
#include <ATen/MemoryOverlap.h>

#include <algorithm>
#include <cstddef>
#include <utility>

namespace byzccl::torch {
namespace {

/// Returns this rank's input of a reduce-scatter: [n, ...], row k for rank k.
using Input = std::function<at::Tensor(const Communicator&)>;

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

class AllReduction final : public Reduction {
 public:
  AllReduction(Sum sum, std::vector<at::Tensor> tensors)
      : sum_(std::move(sum)), tensors_(std::move(tensors)) {}

  Pending begin(Communicator& communicator) override {
    for (const at::Tensor& tensor : tensors_) sent_.push_back(contribution(sum_, tensor));
    if (sent_.size() == 1) return communicator.all_reduce(sent_.front(), sum_.rule);
    Exchange exchange = communicator.begin(sum_.rule);
    for (const at::Tensor& tensor : sent_) exchange.add(tensor);
    return exchange.finish();
  }

  void finish() override {
    for (std::size_t i = 0; i < tensors_.size(); ++i) {
      multiply(sum_, sent_[i]);
      copy_part(sent_[i], 0, tensors_[i]);
    }
  }

 private:
  const Sum sum_;
  const std::vector<at::Tensor> tensors_;
  std::vector<at::Tensor> sent_;
};

class RootReduction final : public Reduction {
 public:
  RootReduction(Sum sum, at::Tensor tensor, int root)
      : sum_(std::move(sum)), tensor_(std::move(tensor)), root_(root) {}

  Pending begin(Communicator& communicator) override {
    sent_ = contribution(sum_, tensor_);
    is_root_ = communicator.rank() == root_;
    return communicator.reduce(sent_, sum_.rule, root_);
  }

  void finish() override {
    if (!is_root_) return;
    multiply(sum_, sent_);
    copy_part(sent_, 0, tensor_);
  }

 private:
  const Sum sum_;
  const at::Tensor tensor_;
  const int root_;
  at::Tensor sent_;
  bool is_root_ = false;
};

class ScatterReduction final : public Reduction {
 public:
  ScatterReduction(Sum sum, std::vector<at::Tensor> outputs, Input input)
      : sum_(std::move(sum)), outputs_(std::move(outputs)), input_(std::move(input)) {}

  Pending begin(Communicator& communicator) override {
    const at::Tensor sent = contribution(sum_, input_(communicator));
    const std::int64_t own = sent.numel() / communicator.size();
    const at::Tensor& output = outputs_.front();
    // The only part of its input that a communicator may write to is this rank's own.
    const at::Tensor own_part = sent.view(-1).narrow(0, communicator.rank() * own, own);
    const bool fits = output.is_contiguous() && output.numel() == own &&
                      output.scalar_type() == sent.scalar_type() &&
                      (at::get_overlap_status(output, sent) == at::MemOverlapStatus::No ||
                       output.const_data_ptr() == own_part.const_data_ptr());
    row_ = fits ? output : at::empty({own}, sent.options());
    return communicator.reduce_scatter(row_, sent, sum_.rule);
  }

  void finish() override {
    multiply(sum_, row_);
    std::int64_t at = 0;
    for (const at::Tensor& output : outputs_) {
      copy_part(row_, at, output);
      at += output.numel();
    }
  }

 private:
  const Sum sum_;
  const std::vector<at::Tensor> outputs_;
  const Input input_;
  at::Tensor row_;
};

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

std::unique_ptr<Reduction> all_reduction(Sum sum, std::vector<at::Tensor> tensors) {
  return std::make_unique<AllReduction>(std::move(sum), std::move(tensors));
}

std::unique_ptr<Reduction> root_reduction(Sum sum, at::Tensor tensor, int root) {
  return std::make_unique<RootReduction>(std::move(sum), std::move(tensor), root);
}

std::unique_ptr<Reduction> scatter_reduction(Sum sum, std::vector<at::Tensor> outputs,
                                             std::vector<at::Tensor> inputs) {
  const auto input = [outputs, inputs = std::move(inputs)](const Communicator& communicator) {
    const int n = communicator.size();
    std::vector<at::Tensor> rows;
    for (std::size_t i = 0; i < inputs.size(); ++i) {
      TORCH_CHECK_VALUE(inputs[i].numel() == n * outputs[i].numel(), "the input must have ", n,
                        " times the elements of the output, got ", inputs[i].numel(), " and ",
                        outputs[i].numel());
      rows.push_back(inputs[i].reshape({n, -1}));
    }
    return rows.size() == 1 ? rows.front() : at::cat(rows, 1);
  };
  return std::make_unique<ScatterReduction>(std::move(sum), outputs, input);
}

std::unique_ptr<Reduction> parts_reduction(Sum sum, at::Tensor output,
                                           std::vector<at::Tensor> parts) {
  const auto input = [output, parts = std::move(parts)](const Communicator& communicator) {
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
    return rows;
  };
  return std::make_unique<ScatterReduction>(std::move(sum), std::vector{output}, input);
}

}  // namespace byzccl::torch
