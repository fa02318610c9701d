// SPDX-License-Identifier: MIT
// The rules need dense vectors, so the gradient of an embedding with `sparse=True` is reduced as a
// dense one. A Reducer gives each such gradient a bucket of its own.

#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/core/grad_mode.h>
#include <ATen/core/ivalue.h>
#include <ATen/ops/_sparse_coo_tensor_unsafe.h>

#include <cstddef>
#include <optional>
#include <torch/csrc/distributed/c10d/comm.hpp>

namespace byzccl::torch {

/// Returns the rows that are not zero, so it waits for the device.
inline at::Tensor sparse_rows(const at::Tensor& dense) {
  const at::Tensor rows = dense.ne(0).any(1).nonzero().view({1, -1});
  return at::_sparse_coo_tensor_unsafe(rows, dense.index_select(0, rows[0]), dense.sizes(),
                                       dense.options().layout(at::kSparse), /*is_coalesced=*/true);
}

inline at::Tensor dense_rows(const at::Tensor& sparse) {
  const at::Tensor values = sparse._values();
  return values.new_zeros(sparse.sizes()).index_add_(0, sparse._indices()[0], values);
}

/// Calls `reduce` with a dense bucket, and returns the future of a result like `bucket`'s buffer.
template <class Reduce>
c10::intrusive_ptr<c10::ivalue::Future> reduce_as_dense(c10d::GradBucket& bucket,
                                                        const Reduce& reduce) {
  const at::Tensor& sparse = bucket.getBuffer();
  if (!sparse.is_sparse()) return reduce(bucket);
  const at::NoGradGuard no_grad;
  const at::Tensor whole = dense_rows(sparse);
  // SparseAdam also steps the rows that were looked up but have a gradient of zero. This value
  // keeps them in the result, and is too small to matter to an update or a distance.
  constexpr double kLookedUp = 0x1p-100;
  const at::Tensor rows = sparse._indices()[0];
  whole.select(1, 0).index_add_(0, rows, whole.new_full(rows.sizes(), kLookedUp));
  const at::Tensor table = bucket.getParameters().front();  // The bucket refers to its sizes.
  c10d::GradBucket dense(bucket.getIndex(), bucket.getIndex() + (bucket.isLast() ? 1 : 2),
                         whole.view(-1), {0}, {static_cast<std::size_t>(whole.numel())},
                         {table.sizes()}, {table}, std::nullopt);
  const auto to_sparse = [table](c10::ivalue::Future& done) {
    return sparse_rows(done.value().toTensor().view(table.sizes()));
  };
  return reduce(dense)->then(to_sparse, c10::TensorType::get());
}

}  // namespace byzccl::torch
