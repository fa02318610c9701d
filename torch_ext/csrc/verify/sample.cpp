// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/sample.hpp"

#include <ATen/Parallel.h>
#include <ATen/ops/tensor.h>

#include <algorithm>
#include <random>

namespace byzccl::torch::verify {
namespace {

bool is_laid_out_as(const at::Tensor& x, const at::Tensor& y) {
  return x.is_non_overlapping_and_dense() && x.sizes() == y.sizes() && x.strides() == y.strides();
}

/// On CUDA, one irregular tensor sends all of a foreach call to other kernels.
bool is_regular(const Call& call, const Tensors& leading) {
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    const Tensors own = tensors_in(call.operands[i]);
    const bool has_entries = call.operands[i].isList() == (call.traits.rows == Rows::kLists);
    if (own.empty() || (!has_entries && !call.writes(i))) continue;
    if (!has_entries || own.size() != leading.size() || call.argument(i).is_out()) return false;
    for (std::size_t k = 0; k < own.size(); ++k) {
      const bool is_number = own[k].dim() == 0 && !call.writes(i);
      if (own[k].dtype() != own[0].dtype() || !(is_number || is_laid_out_as(own[k], leading[k])))
        return false;
    }
  }
  return true;
}

}  // namespace

std::optional<Sample> Sample::of(const Call& call, double share, std::uint64_t seed) {
  const bool has_lists = call.traits.rows == Rows::kLists;
  if (!(has_lists || call.traits.rows == Rows::kElements) ||
      call.traits.rounding != Rounding::kNone)
    return std::nullopt;
  const Tensors leading =
      tensors_in(call.operands[call.operands[0].isList() || !has_lists ? 0 : 1]);
  if (leading.empty() || !is_regular(call, leading)) return std::nullopt;
  const bool is_cpu = leading.front().is_cpu();
  // Kernels take other instructions for the elements after a thread's or a block's last vector.
  // Only the fused optimizers divide a tensor among the CPU's threads at whole vectors.
  const std::int64_t granule = is_cpu ? 128 : 4096;
  const bool may_cut = !is_cpu || at::get_num_threads() == 1 || call.name().contains("_fused_");
  std::int64_t total = 0;
  for (const at::Tensor& x : leading) total += x.numel();
  auto left = static_cast<std::int64_t>(share * static_cast<double>(total));

  Sample sample(call);
  sample.length_ = leading.size();
  std::mt19937_64 random(seed);
  const std::size_t begin = random() % leading.size();
  for (std::size_t k = 0; k < leading.size() && left > 0; ++k) {
    const std::size_t index = (begin + k) % leading.size();
    const std::int64_t size = leading[index].numel();
    if (size > left) {
      if (!may_cut || left < granule) continue;
      const std::int64_t last = (size - left + granule - 1) / granule;
      // An overflowing index strikes the end. A length that is odd also changes a CUDA kernel's
      // path.
      const bool is_end = random() % 4 == 0 || (!is_cpu && size % 4 != 0);
      sample.first_ = granule * (is_end ? last : static_cast<std::int64_t>(random() % last));
      sample.count_ = is_end ? size - sample.first_ : left - left % granule;
      sample.partial_ = leading[index];
    }
    sample.entries_.push_back(static_cast<std::int64_t>(index));
    sample.share_ +=
        static_cast<double>(size > left ? sample.count_ : size) / static_cast<double>(total);
    left -= size;
  }
  if (sample.share_ == 0) return std::nullopt;

  const auto cut = [&](const at::Tensor& x) { return sample.cut(x); };
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    c10::IValue& value = sample.call_.operands[i];
    if (!has_lists) {
      value = map_tensors(value, cut);
    } else if (value.isTensor() && call.argument(i).name() == "scalars") {
      value = value.toTensor().index_select(0, at::tensor(sample.entries_));
    } else if (value.isList() && value.toListRef().size() == leading.size()) {
      const c10::impl::GenericList some(value.toList().elementType());
      for (const std::int64_t index : sample.entries_) {
        const c10::IValue entry = value.toList().get(index);
        some.push_back(index == sample.entries_.back() ? map_tensors(entry, cut) : entry);
      }
      value = some;
    }
  }
  return sample;
}

at::Tensor Sample::cut(const at::Tensor& x) const {
  if (!partial_.defined() || x.dim() == 0) return x;
  check_testable(is_laid_out_as(x, partial_), "its result has another layout than its operands");
  return x.as_strided({count_}, {1}, x.storage_offset() + first_);
}

Tensors Sample::among(const Tensors& results) const {
  check_testable(results.size() % length_ == 0, "its results are no lists");
  Tensors some;
  for (std::size_t list = 0; list < results.size(); list += length_) {
    for (const std::int64_t index : entries_) {
      const at::Tensor& x = results[list + index];
      some.push_back(index == entries_.back() ? cut(x) : x);
    }
  }
  return some;
}

}  // namespace byzccl::torch::verify
