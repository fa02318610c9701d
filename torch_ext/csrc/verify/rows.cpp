// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/rows.hpp"

#include <ATen/Context.h>
#include <c10/core/WrapDimMinimal.h>

#include <algorithm>
#include <array>
#include <initializer_list>
#include <string_view>
#include <utility>
#include <vector>

#include "torch_ext/csrc/verify/copies.hpp"

namespace byzccl::torch::verify {
namespace {

/// Returns the axis that is dimension `dim` of the result and of the operands with these names. An
/// operand that is broadcast along it does not have it.
Axis along(const Call& call, const at::Tensor& result, std::int64_t dim,
           std::initializer_list<std::string_view> names = {}) {
  Axis axis{.rows = result.size(dim), .operands = {}, .in_result = dim};
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    if (!call.operands[i].isTensor() || call.argument(i).is_out()) continue;
    if (!std::empty(names) && !std::ranges::contains(names, call.argument(i).name())) continue;
    const at::Tensor& x = call.operands[i].toTensor();
    const bool has_dim = x.defined() && -x.dim() <= dim && dim < x.dim();
    if (has_dim && x.size(dim) == axis.rows) axis.operands[i] = dim;
  }
  return axis;
}

/// Returns the longest dimension for which `is_free` holds, or -1.
template <class Predicate>
std::int64_t longest(const at::Tensor& x, const Predicate& is_free) {
  std::int64_t best = -1;
  for (std::int64_t d = 0; d < x.dim(); ++d) {
    if (is_free(d) && (best < 0 || x.size(d) > x.size(best))) best = d;
  }
  return best;
}

Axis matrix_axis(const Call& call, const at::Tensor& result, bool is_second) {
  const std::int64_t rows = result.size(-2), columns = result.size(-1);
  if (columns < 2 || (rows > 1 && (rows <= columns) != is_second)) {
    return along(call, result, -2, {"self", "mat1", "batch1"});
  }
  if (call.operand("beta").isNone()) return along(call, result, -1, {"mat2"});
  return along(call, result, -1, {"self", "mat2", "batch2"});
}

Axis reduction_axis(const Call& call, const at::Tensor& x) {
  const c10::IValue given = call.operand("dim");
  if (given.isNone()) return {};
  std::vector<std::int64_t> dims = given.isInt() ? std::vector{given.toInt()} : given.toIntVector();
  for (std::int64_t& d : dims) d = c10::maybe_wrap_dim(d, x.dim());
  const std::int64_t dim = longest(x, [&](auto d) { return !std::ranges::contains(dims, d); });
  if (dims.empty() || dim < 0) return {};
  Axis axis = along(call, x, dim);
  if (!call.operand("keepdim").toBool()) {
    axis.in_result -= std::ranges::count_if(dims, [&](auto d) { return d < dim; });
  }
  return axis;
}

Axis attention_axis(const Call& call) {
  const at::Tensor query = call.tensor("query"), mask = call.tensor("attn_mask");
  // A copy of the bias would lack the padding that the CUDA kernels need.
  if (call.tensor("attn_bias").defined() || call.tensor("q_descale").defined()) return {};
  // Torch's cache of cuDNN's graphs assumes that the query's strides determine the gradient's. It
  // also keeps a null entry if it fails to build one for other shapes.
  if (call.name().contains("cudnn_attention")) return {};
  const std::int64_t dim = query.size(0) > 1 ? 0 : 1;  // samples, or else heads
  for (const char* const name : {"key", "value"}) {
    if (call.tensor(name).size(dim) != query.size(dim)) return {};
  }
  Axis axis = along(call, query, dim,
                    {"grad_out", "grad_out_", "query", "key", "value", "out", "logsumexp",
                     mask.defined() && mask.dim() == 4 ? "attn_mask" : ""});
  axis.results = call.traits.results;
  return axis;
}

/// The rows are the heads of the keys, because packed sequences have no dimension for samples.
Axis flash_attention_axis(const Call& call) {
  constexpr std::int64_t kHeads = -2;  // also in the logsumexp
  constexpr std::array kWithHeads{"dout", "q", "k", "v", "out", "softmax_lse", "dq", "dk", "dv"};
  Axis axis{.rows = call.tensor("k").size(kHeads),
            .operands = {},
            .in_result = kHeads,
            .results = call.traits.results};
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    if (tensors_in(call.operands[i]).empty()) continue;
    const std::string& name = call.argument(i).name();
    if (std::ranges::contains(kWithHeads, name)) {
      axis.operands[i] = kHeads;
    } else if (!name.starts_with("cu_seqlens") && name != "rng_state") {
      return {};  // It may depend on the head, as ALiBi's slopes and the scales of FP8 do.
    }
  }
  return axis;
}

/// A tensor with one channel is contiguous in both formats.
bool is_channels_first(const at::Tensor& x) {
  return x.is_contiguous() && x.suggest_memory_format() == at::MemoryFormat::Contiguous;
}

Axis any_axis(const Call& call, const at::Tensor& result, bool is_second) {
  const at::Tensor first = tensors_in(call.operands).front();
  switch (call.traits.rows) {
    case Rows::kElements:
      if (result.dim() == 0) return {};
      return along(call, result, longest(result, [](auto) { return true; }) - result.dim());
    case Rows::kMatrix:
      return matrix_axis(call, result, is_second);
    case Rows::kScaledMatrix:
      return along(call, result, -2, {"self", "scale_a"});
    case Rows::kGroupedMatrix:  // The offsets must not refer to the columns.
      if (first.dim() > call.tensor("mat2").dim()) return {};
      return along(call, result, -1, {"mat2", "scale_b"});
    case Rows::kNorm: {
      const auto outer = first.dim() - std::ssize(call.operand("normalized_shape").toListRef());
      const std::int64_t dim = longest(first, [&](auto d) { return d < outer; });
      // The kernels also take flat statistics, and do not check their size.
      const at::Tensor rstd = call.tensor("rstd");
      if (dim < 0 || (rstd.defined() && rstd.dim() != first.dim())) return {};
      return along(call, first, dim, {"grad_out", "input", "mean", "rstd"});
    }
    case Rows::kSoftmax: {
      const std::int64_t summed = c10::maybe_wrap_dim(call.operand("dim").toInt(), first.dim());
      const std::int64_t dim = longest(first, [&](auto d) { return d != summed; });
      return dim < 0 ? Axis() : along(call, first, dim);
    }
    case Rows::kReduction:
      return reduction_axis(call, first);
    case Rows::kSamples:  // Only a group norm has statistics for each sample.
      if (call.operand("N").isNone()) {
        return along(call, first, 0, {"grad_out", "grad_output", "input"});
      }
      // With channels last, the variance cancels, and its order depends on the sample's thread.
      if (!is_channels_first(call.tensor("input"))) return {};
      return along(call, first, 0, {"grad_out", "input", "mean", "rstd"});
    case Rows::kAttention:
      return attention_axis(call);
    case Rows::kFlashAttention:
      return flash_attention_axis(call);
    case Rows::kEmbedding:
      return along(call, result, -1, {"grad_output"});
    case Rows::kNone:
    case Rows::kLists:
      break;
  }
  return {};
}

std::int64_t share_of(std::int64_t count, double share) {
  return static_cast<std::int64_t>(static_cast<double>(count) * share);
}

/// Takes consecutive entries of all lists, and cuts the last one short.
void shorten_lists(Call& call, double share, std::uint64_t seed) {
  const Tensors leading = tensors_in(call.operands[call.operands[0].isList() ? 0 : 1]);
  check_testable(!leading.empty(), "it has no list to shorten");
  std::int64_t left = share_of(bytes_of(leading), share);
  const std::size_t begin = seed % leading.size();
  std::size_t end = begin;
  while (end + 1 < leading.size() && bytes_of({leading[end]}) < left) {
    left -= bytes_of({leading[end++]});
  }
  const at::Tensor& last = leading[end++];
  const auto cut = [&](const at::Tensor& x) {
    if (bytes_of({last}) <= left || x.dim() == 0 || x.sizes() != last.sizes()) return x;
    const std::int64_t dim = longest(x, [](auto) { return true; });
    return x.narrow(dim, 0, x.size(dim) * left / bytes_of({last})).contiguous();
  };
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    c10::IValue& value = call.operands[i];
    if (value.isTensor() && call.argument(i).name() == "scalars") {
      value = value.toTensor().slice(0, begin, end);
    } else if (value.isList() && value.toListRef().size() == leading.size()) {
      const c10::impl::GenericList some(value.toList().elementType());
      for (std::size_t k = begin; k + 1 < end; ++k) some.push_back(value.toListRef()[k]);
      some.push_back(map_tensors(value.toListRef()[end - 1], cut));
      value = some;
    }
  }
}

}  // namespace

std::optional<Axis> axis_of(const Call& call, const at::Tensor& result, bool is_second) {
  Axis axis = any_axis(call, result, is_second);
  return axis.rows > 1 ? std::optional(std::move(axis)) : std::nullopt;
}

Tensors operands_along(const Call& call, const Axis& axis) {
  Tensors found;
  for (const auto& [i, dim] : axis.operands) found.push_back(call.operands[i].toTensor());
  return found;
}

Call rotated(const Call& call, const Axis& axis, std::int64_t spare_bytes) {
  Call other = call;
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    const bool is_updated = call.updates(i) && !tensors_in(call.operands[i]).empty();
    check_testable(axis.operands.contains(i) || !is_updated, "an updated operand has no rows");
  }
  std::size_t factor = call.operand("beta").isNone() ? 0 : 1, cofactor = factor + 1;
  if (!axis.operands.contains(factor)) std::swap(factor, cofactor);
  const bool negates = call.traits.rows == Rows::kMatrix && axis.operands.contains(factor) &&
                       bytes_of({call.operands[cofactor].toTensor()}) <= spare_bytes;
  std::map<std::size_t, Variation> variations;
  for (const auto& [i, dim] : axis.operands)
    variations[i] = {dim, axis.shift() * axis.width(call.operands[i].toTensor(), dim)};
  if (negates) variations[factor].negates = variations[cofactor].negates = true;
  Copies copies;
  for (const auto& [i, variation] : variations)
    other.operands[i] = copies.add(call.operands[i].toTensor(), variation);
  copies.finish();
  return other;
}

std::int64_t rows_in_part(const Call& call, const std::optional<Axis>& axis, double share) {
  std::int64_t rows = axis ? share_of(axis->rows, share) : 0;
  if (rows > 16) rows -= rows % 16;  // Scaled and grouped products need such sizes.
  // cuDNN's autotuner would wait for the device, and empty torch's cache, for the new shape.
  const bool is_tuned = call.name().starts_with("aten::convolution") &&
                        call.tensor("input").is_cuda() && at::globalContext().benchmarkCuDNN();
  check_testable(rows > 0 && !is_tuned, "it needs more memory than verification may take");
  return rows;
}

Call some_rows(const Call& call, const Axis& axis, std::int64_t first, std::int64_t rows) {
  Call part = call;
  for (const auto& [i, dim] : axis.operands) {
    const at::Tensor& x = call.operands[i].toTensor();
    const std::int64_t width = axis.width(x, dim);
    part.operands[i] = x.narrow(dim, first * width, rows * width);
  }
  for (std::size_t i = 0; i < part.operands.size(); ++i) {
    if (call.argument(i).name() == "N") part.operands[i] = rows;
    // The operator resizes an empty `out` tensor.
    if (call.argument(i).is_out()) part.operands[i] = call.operands[i].toTensor().new_empty({0});
  }
  return part;
}

Call part_of(const Call& call, const std::optional<Axis>& axis, double share, std::uint64_t seed) {
  if (call.traits.rows == Rows::kLists) {
    Call part = call;
    shorten_lists(part, share, seed);
    return part;
  }
  const std::int64_t rows = rows_in_part(call, axis, share);
  const std::int64_t first = static_cast<std::int64_t>(seed >> 1) % (axis->rows - rows + 1);
  Call part = some_rows(call, *axis, first, rows);
  for (const auto& [i, dim] : axis->operands)
    part.operands[i] = part.operands[i].toTensor().clone();
  return part;
}

}  // namespace byzccl::torch::verify
