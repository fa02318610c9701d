// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/measurements.hpp"

#include <ATen/ATen.h>
#include <ATen/core/grad_mode.h>

#include <algorithm>
#include <byzccl/column_sums.hpp>
#include <charconv>
#include <cmath>
#include <cstddef>
#include <limits>
#include <random>
#include <unordered_map>

#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"
#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch::replicas {
namespace {

constexpr std::size_t kLimits = 2, kCells = 8;
/// This bounds the memory for counting elements.
constexpr std::int64_t kPiece = 1 << 23;

/// Returns a pseudorandom 1 or -1 for each column.
std::vector<double> draw_signs() {
  std::mt19937 bits(0);
  std::vector<double> signs(kSummedColumns);
  for (double& sign : signs) sign = bits() % 2 == 0 ? 1 : -1;
  return signs;
}

/// Python sends sketches as decimal text, which this keeps short.
double with_digits(double value, int digits) {
  std::array<char, 32> text{};
  char* const begin = text.data();
  const auto end =
      std::to_chars(begin, begin + text.size(), value, std::chars_format::general, digits);
  std::from_chars(begin, end.ptr, value);
  return value;
}

Sketch sketch_of(const float* sums, double largest, at::ScalarType type) {
  // The sums are in float32, so float64 has the same tolerance.
  const double tolerance = type == at::kHalf ? 0x1p-9 : type == at::kBFloat16 ? 0x1p-7 : 0x1p-18;
  Sketch sketch(kLimits + kCells);
  static const std::vector<double> kSigns = draw_signs();
  double squares = 0;
  for (std::int64_t column = 0; column < kSummedColumns; ++column) {
    const double sum = sums[column];
    squares += sum * sum;
    sketch[kLimits + column % kCells] += kSigns[column] * sum;
  }
  const double norm = std::sqrt(squares);
  sketch[0] = tolerance * norm;
  // The sum of a column has a rounding error of its own.
  sketch[1] = tolerance * 2 * largest + 0x1p-24 * norm;
  for (std::size_t i = 0; i < sketch.size(); ++i)
    sketch[i] = with_digits(sketch[i], i < kLimits ? 2 : 9);
  return sketch;
}

}  // namespace

bool is_usual_float(const at::Tensor& tensor) {
  return tensor.is_floating_point() && tensor.element_size() > 1;
}

bool has_plain_values(const at::Tensor& tensor) {
  if (!tensor.defined() || !(tensor.is_cpu() || tensor.is_cuda())) return false;
  if (tensor.layout() != at::kStrided || tensor.is_nested() || tensor.is_quantized()) return false;
  return tensor.has_storage() && tensor.storage().nbytes() > 0;
}

at::Tensor in_memory_order(const at::Tensor& tensor) {
  if (!tensor.is_non_overlapping_and_dense()) return tensor.reshape(-1);
  return tensor.as_strided({tensor.numel()}, {1});
}

std::int64_t version_of(const at::Tensor& tensor) {
  return tensor.is_inference() ? 0 : tensor._version();
}

std::vector<Sketch> sketches(const std::vector<at::Tensor>& tensors) {
  const at::NoGradGuard no_grad;
  std::unordered_map<at::Device, std::vector<std::size_t>> devices;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    if (is_usual_float(tensors[i])) devices[tensors[i].device()].push_back(i);
  }
  std::vector<Sketch> found(tensors.size());
  follow_torch_threads();
  for (const auto& [device, places] : devices) {
    std::vector<at::Tensor> dense;
    std::vector<VectorView> vectors;
    for (const std::size_t place : places) {
      const at::Tensor& x = dense.emplace_back(tensors[place].contiguous());
      vectors.push_back({x.const_data_ptr(), x.numel(), dtype_of(x.scalar_type())});
    }
    const std::vector<double> largest = torch::largest_magnitudes(dense);
    const std::vector<float> sums =
        device.is_cpu() ? column_sums(vectors) : cuda_part(device).column_sums(vectors, device);
    for (std::size_t i = 0; i < places.size(); ++i)
      found[places[i]] = sketch_of(&sums[i * kSummedColumns], largest[i], dense[i].scalar_type());
  }
  return found;
}

bool is_rounding(const Sketch& own, const Sketch& usual) {
  if (own.size() != kLimits + kCells || usual.size() != own.size()) return false;
  std::size_t cells = 0;
  double error = 0;
  for (std::size_t i = 0; i < own.size(); ++i) {
    if (!std::isfinite(own[i]) || !std::isfinite(usual[i])) return false;
    if (i < kLimits || own[i] == usual[i]) continue;
    ++cells;
    error = std::hypot(error, own[i] - usual[i]);
  }
  // A flipped bit vanishes in the norm of a large tensor, but it leaves most cells equal.
  return error <= usual[2 * cells > kCells ? 0 : 1];
}

std::vector<NonFinite> count_non_finite(const std::vector<at::Tensor>& tensors) {
  const std::vector<double> largest = torch::largest_magnitudes(tensors);
  std::vector<NonFinite> counts(tensors.size());
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    if (std::isfinite(largest[i])) continue;
    for (const at::Tensor& piece : in_memory_order(tensors[i]).split(kPiece)) {
      counts[i][0] += piece.isnan().count_nonzero().item<std::int64_t>();
      counts[i][1] += piece.isposinf().count_nonzero().item<std::int64_t>();
      counts[i][2] += piece.isneginf().count_nonzero().item<std::int64_t>();
    }
  }
  return counts;
}

FiniteRange finite_range(const at::Tensor& values) {
  constexpr double kInfinity = std::numeric_limits<double>::infinity();
  FiniteRange range{kInfinity, -kInfinity};
  for (const at::Tensor& piece : in_memory_order(values).split(kPiece)) {
    const auto [low, high] = piece.nan_to_num(0, 0, 0).aminmax();
    range = {std::min(range.low, low.item<double>()), std::max(range.high, high.item<double>())};
  }
  return range;
}

std::int64_t count_equal(const at::Tensor& values, double value) {
  std::int64_t count = 0;
  for (const at::Tensor& piece : in_memory_order(values).split(kPiece))
    count += piece.eq(value).count_nonzero().item<std::int64_t>();
  return count;
}

std::int64_t count_finite_beyond(const at::Tensor& values, double limit) {
  std::int64_t count = 0;
  for (const at::Tensor& piece : in_memory_order(values).split(kPiece))
    count += piece.nan_to_num(0, 0, 0).abs().gt(limit).count_nonzero().item<std::int64_t>();
  return count;
}

}  // namespace byzccl::torch::replicas
