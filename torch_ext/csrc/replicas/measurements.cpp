// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/replicas/measurements.hpp"

#include <ATen/ATen.h>
#include <ATen/core/grad_mode.h>

#include <algorithm>
#include <charconv>
#include <cmath>
#include <cstddef>
#include <random>
#include <unordered_map>

#include "torch_ext/csrc/tensor/update_guard.hpp"

namespace byzccl::torch::replicas {
namespace {

constexpr std::size_t kLimits = 2, kCells = 8;
/// A prime number of columns does not line up with the rows of a layer.
constexpr std::int64_t kColumns = 1021;
/// A sum on the CPU converts its whole input first, so this bounds its memory.
constexpr std::int64_t kPiece = kColumns << 13;

/// Returns measure(tensor) as float64 on the CPU, or an undefined tensor unless is_usual_float().
std::vector<at::Tensor> measure_all(const std::vector<at::Tensor>& tensors,
                                    at::Tensor (*measure)(const at::Tensor&)) {
  const at::NoGradGuard no_grad;
  const c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
  std::unordered_map<at::Device, std::vector<std::size_t>> devices;
  for (std::size_t i = 0; i < tensors.size(); ++i) {
    if (is_usual_float(tensors[i])) devices[tensors[i].device()].push_back(i);
  }
  std::vector<at::Tensor> found(tensors.size());
  for (const auto& [device, places] : devices) {
    std::vector<at::Tensor> rows;
    rows.reserve(places.size());
    for (const std::size_t place : places) rows.push_back(measure(tensors[place]));
    rows = at::stack(rows).cpu().to(at::kDouble).unbind();
    for (std::size_t i = 0; i < places.size(); ++i) found[places[i]] = rows[i];
  }
  return found;
}

/// Returns [2]: the minimum and the maximum.
at::Tensor extremes(const at::Tensor& tensor) {
  const auto [low, high] = tensor.aminmax();
  return at::stack({low, high});
}

/// Returns [2 + kColumns] float32: the extremes and the sums of the columns.
at::Tensor fold(const at::Tensor& tensor) {
  const at::Tensor flat = tensor.reshape(-1);
  const std::int64_t rest = flat.numel() % kColumns, whole = flat.numel() - rest;
  at::Tensor folded =
      at::cat({extremes(flat), flat.slice(0, whole), flat.new_zeros({kColumns - rest})})
          .to(at::kFloat);
  for (std::int64_t begin = 0; begin < whole; begin += kPiece) {
    const at::Tensor piece = flat.slice(0, begin, std::min(whole, begin + kPiece));
    folded.slice(0, 2).add_(piece.view({-1, kColumns}).sum(0, /*keepdim=*/false, at::kFloat));
  }
  return folded;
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

Sketch sketch_of(const double* folded, at::ScalarType type) {
  // The sums are in float32, so float64 has the same tolerance.
  const double tolerance = type == at::kHalf ? 0x1p-9 : type == at::kBFloat16 ? 0x1p-7 : 0x1p-18;
  Sketch sketch(kLimits + kCells);
  std::mt19937 signs(0);
  double squares = 0;
  for (std::int64_t column = 0; column < kColumns; ++column) {
    const double sum = folded[2 + column];
    squares += sum * sum;
    sketch[kLimits + column % kCells] += signs() % 2 == 0 ? sum : -sum;
  }
  const double norm = std::sqrt(squares);
  sketch[0] = tolerance * norm;
  // The sum of a column has a rounding error of its own.
  sketch[1] = tolerance * 2 * std::max(-folded[0], folded[1]) + 0x1p-24 * norm;
  for (std::size_t i = 0; i < sketch.size(); ++i)
    sketch[i] = with_digits(sketch[i], i < kLimits ? 2 : 9);
  return sketch;
}

}  // namespace

bool is_usual_float(const at::Tensor& tensor) {
  return tensor.is_floating_point() && tensor.element_size() > 1;
}

std::vector<Sketch> sketches(const std::vector<at::Tensor>& tensors) {
  const std::vector<at::Tensor> rows = measure_all(tensors, fold);
  std::vector<Sketch> found(tensors.size());
  for (std::size_t i = 0; i < rows.size(); ++i) {
    if (!rows[i].defined()) continue;
    found[i] = sketch_of(rows[i].const_data_ptr<double>(), tensors[i].scalar_type());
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
    for (const at::Tensor& piece : tensors[i].reshape(-1).split(kPiece)) {
      counts[i][0] += piece.isnan().count_nonzero().item<std::int64_t>();
      counts[i][1] += piece.isposinf().count_nonzero().item<std::int64_t>();
      counts[i][2] += piece.isneginf().count_nonzero().item<std::int64_t>();
    }
  }
  return counts;
}

}  // namespace byzccl::torch::replicas
