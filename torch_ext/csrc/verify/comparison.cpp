// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/verify/comparison.hpp"

#include <ATen/Context.h>
#include <ATen/core/CachingHostAllocator.h>
#include <ATen/ops/empty.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <array>
#include <bitset>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstddef>
#include <cstdlib>
#include <cstring>
#include <iomanip>
#include <limits>

#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch::verify {
namespace {

using verification::Arrays;
using verification::Difference;
using verification::Product;
using verification::Reference;

constexpr int kSamples = 64;

/// The largest relative error of rounding to the nearest value.
double unit_of(at::ScalarType dtype) {
  if (dtype == at::kDouble) return 0x1p-53;
  return dtype == at::kFloat ? 0x1p-24 : dtype == at::kHalf ? 0x1p-11 : 0x1p-8;
}

double largest_of(at::ScalarType dtype) { return dtype == at::kHalf ? 65504 : 0x1p127; }

/// A difference that denormals explain. Kernels may flush those of float32 and bfloat16.
double smallest_of(at::ScalarType dtype) { return dtype == at::kHalf ? 0x1p-19 : 0x1p-100; }

/// Returns the relative error of a float32 operand in TF32 or bfloat16, where those are allowed.
double float32_input_unit(at::Device device) {
  static const bool is_overridden = std::getenv("NVIDIA_TF32_OVERRIDE") != nullptr ||
                                    std::getenv("ONEDNN_DEFAULT_FPMATH_MODE") != nullptr ||
                                    std::getenv("DNNL_DEFAULT_FPMATH_MODE") != nullptr;
  using Precision = at::Float32Precision;
  const Precision precision = at::globalContext().float32Precision(
      device.is_cpu() ? at::Float32Backend::MKLDNN : at::Float32Backend::CUDA,
      at::Float32Op::MATMUL);
  if (is_overridden) return 0x1p-8;
  if (precision == Precision::NONE || precision == Precision::IEEE) return 0;
  return precision == Precision::TF32 ? 0x1p-10 : 0x1p-8;  // Tensor cores may truncate to TF32.
}

/// x and y must be dense, with the same strides.
Arrays arrays_of(const at::Tensor& x, const at::Tensor& y) {
  const std::int64_t count = is_real(x) ? x.numel() : bytes_of({x});
  check_testable(count <= std::numeric_limits<std::int32_t>::max(), "a tensor is too large");
  return {.x = x.const_data_ptr(),
          .y = y.const_data_ptr(),
          .count = static_cast<std::uint32_t>(count),
          .period = static_cast<std::uint32_t>(count),
          .has_bytes = !is_real(x),
          .dtype = is_real(x) ? dtype_of(x.scalar_type()) : DType::kFloat32};
}

/// Returns the operand whose rounding error can exceed the result, or an undefined tensor.
at::Tensor cancelling_operand(const Call& call, at::Device device) {
  at::Tensor x = call.tensor("grad_output");
  if (!x.defined()) x = tensors_in(call.operands).front();
  if (x.device() != device || x.numel() == 0) return {};
  if (!is_real(x)) return x.to(at::kFloat);
  return x.is_non_overlapping_and_dense() ? x : x.contiguous();
}

Product product_of(const Call& call, const at::Tensor& result) {
  const auto matrices = [](const at::Tensor& x) -> verification::Matrices {
    return {x.const_data_ptr(), x.dim() == 3 ? x.stride(0) : 0, x.stride(-2), x.stride(-1)};
  };
  const bool adds = !call.operand("beta").isNone();
  const at::Tensor& a = call.operands[adds ? 1 : 0].toTensor();
  return {.a = matrices(a),
          .b = matrices(call.operands[adds ? 2 : 1].toTensor()),
          .c = matrices(adds ? call.operands[0].toTensor().expand_as(result) : result),
          .result = matrices(result),
          .batches = result.dim() == 3 ? result.size(0) : 1,
          .rows = result.size(-2),
          .columns = result.size(-1),
          .depth = a.size(-1),
          .alpha = adds ? call.operand("alpha").toScalar().toDouble() : 1,
          .beta = adds ? call.operand("beta").toScalar().toDouble() : 0,
          .dtype = dtype_of(result.scalar_type())};
}

bool have_equal_bits(const Arrays& arrays) {
  const std::size_t size = arrays.has_bytes ? 1 : size_of(arrays.dtype);
  const std::size_t offset = size * arrays.offset, rest = size * arrays.period - offset;
  const auto *x = static_cast<const char*>(arrays.x), *y = static_cast<const char*>(arrays.y);
  for (std::size_t at = 0; at < size * arrays.count; at += offset + rest) {
    if (std::memcmp(x + at, y + at + offset, rest) != 0) return false;
    if (std::memcmp(x + at + rest, y + at, offset) != 0) return false;
  }
  return true;
}

void compute_references(const Product& product, const Difference* difference, int samples,
                        Reference* out, at::Device device) {
  if (!device.is_cpu()) {
    return cuda_part(device).compute_references(product, difference, samples, out, device);
  }
  with_dtype(product.dtype, [&]<class T>(Type<T>) {
    for (int i = 0; i < samples; ++i) {
      out[i] = {};
      for (int part = 0; part < verification::kParts; ++part) {
        out[i] = out[i] + verification::reference_part<T>(product, *difference, i, part);
      }
    }
  });
}

/// Returns a text such as "1.5 against 0.75, an error of 0.75".
std::string two_values(double x, double y) {
  return concat(std::setprecision(4), x, " against ", y, ", an error of ", std::setprecision(2),
                std::abs(x - y));
}

}  // namespace

/// Only the samples in use have memory.
struct Comparison::Measurements {
  Difference results;
  Difference operand;  ///< It gives the magnitude of the operand that cancels.
  Reference samples[1 + kSamples];
};

at::Tensor PinnedMemory::take(std::int64_t bytes) {
  const std::lock_guard lock(mutex_);
  if (!rest_.defined() || rest_.numel() < bytes) {
    rest_ = at::empty({1 << 20}, at::TensorOptions(at::kByte).pinned_memory(true));
  }
  at::Tensor piece = rest_.slice(0, 0, bytes);
  rest_ = rest_.slice(0, bytes);
  return piece;
}

void PinnedMemory::record_current_stream(const at::Tensor& piece, at::Device device) {
  const at::DataPtr& block = piece.storage().data_ptr();
  const c10::Stream stream = c10::impl::VirtualGuardImpl(at::kCUDA).getStream(device);
  const bool is_known =
      at::getHostAllocator(at::kCUDA)->record_event(block.get(), block.get_context(), stream);
  TORCH_CHECK(is_known, "torch's pinned memory does not come from its allocator for CUDA");
}

at::Tensor ComparisonBatch::allocate(std::int64_t bytes, at::Device device) {
  if (device.is_cpu()) return at::empty({bytes}, at::kByte);
  at::Tensor piece = pinned_.take(bytes);
  PinnedMemory::record_current_stream(piece, device);
  return piece;
}

void ComparisonBatch::add(const verification::Compared& pair, const at::Tensor& x,
                          const at::Tensor& y) {
  if (x.is_cpu()) {
    return pair.arrays.with_type([&]<class T>(Type<T>) {
      *pair.out = verification::compare_elements<T>(pair.arrays, 0, 1);
    });
  }
  check_testable(owners_.empty() || owners_.front().device() == x.device(),
                 "its results are on several devices");
  pairs_.push_back(pair);
  owners_.insert(owners_.end(), {x, y});
}

void ComparisonBatch::launch() {
  if (pairs_.empty()) return;
  const at::Device device = owners_.front().device();
  cuda_part(device).compare_all(pairs_, device);
  pairs_.clear();
  owners_.clear();
}

bool is_real(const at::Tensor& x) { return x.is_floating_point() && x.element_size() > 1; }

bool has_reference(const Call& call, const at::Tensor& result) {
  return call.traits.rows == Rows::kMatrix && is_real(result) &&
         std::ranges::all_of(tensors_in(call.operands), [&](const at::Tensor& x) {
           return x.dtype() == result.dtype() && x.device() == result.device();
         });
}

Comparison::Comparison(const Call& call, at::Tensor own, at::Tensor other, const Axis* axis,
                       std::optional<std::uint64_t> seed, ComparisonBatch& batch)
    : dtype_(own.scalar_type()), elements_(own.numel()), is_rotated_(axis != nullptr) {
  check_testable(other.defined() && own.sizes() == other.sizes() && own.dtype() == other.dtype() &&
                     own.device() == other.device(),
                 "its results differ in shape, dtype or device");
  if (!own.is_non_overlapping_and_dense() || own.strides() != other.strides()) {
    own = own.contiguous();
    other = other.contiguous();
  }
  const at::Device device = own.device();
  set_limits(call, own);
  Arrays arrays = arrays_of(own, other);
  arrays.relative = of_element_;
  if (axis != nullptr) {
    check_testable(own.size(axis->in_result) % axis->rows == 0, "its result has other rows");
    const std::int64_t stride = axis->width(own, axis->in_result) * own.stride(axis->in_result);
    arrays.period = static_cast<std::uint32_t>(axis->rows * stride);
    arrays.offset = static_cast<std::uint32_t>(axis->shift() * stride);
  }
  if (has_reference(call, own)) samples_ = seed ? 1 + kSamples : 1;
  const bool is_equal = device.is_cpu() && have_equal_bits(arrays);
  if (is_equal && samples_ <= 1) return;

  const std::int64_t used =
      std::int64_t{offsetof(Measurements, samples)} + samples_ * std::int64_t{sizeof(Reference)};
  measurements_ = batch.allocate(used, device);
  auto* const out = static_cast<Measurements*>(measurements_.mutable_data_ptr());
  if (is_equal) {
    out->results = {};
  } else {
    batch.add({arrays, &out->results}, own, other);
  }
  const at::Tensor operand = of_operand_ > 0 ? cancelling_operand(call, device) : at::Tensor();
  if (operand.defined()) {
    const bool is_copy = operand.use_count() == 1;
    batch.add({arrays_of(operand, operand), &out->operand}, operand, operand);
    if (is_copy) batch.launch();  // The limit on memory allows for one such copy.
  } else {
    of_operand_ = 0;
  }
  if (samples_ > 0) {
    Product product = product_of(call, own);
    product.seed = seed.value_or(0);
    depth_ = static_cast<double>(product.depth);
    has_factors_ = product.alpha != 1 || (product.beta != 0 && product.beta != 1);
    batch.launch();  // The first sample is the element that differs most.
    compute_references(product, &out->results, samples_, out->samples, device);
  }
}

void Comparison::set_limits(const Call& call, const at::Tensor& own) {
  const Traits& traits = call.traits;
  const bool is_library = traits.rounding == Rounding::kLibrary;
  must_be_equal_ =
      (traits.rounding == Rounding::kNone && !is_rotated_) || at::isIntegralType(dtype_, true);
  // cuBLAS documents that it repeats its results, and cuDNN that some algorithms do not.
  is_deterministic_ = traits.rounding == Rounding::kSum || traits.rows == Rows::kMatrix ||
                      call.name().starts_with("aten::_scaled_mm") ||
                      (is_library && own.is_cpu() && traits.rows == Rows::kSamples);
  if (must_be_equal_) return;
  if (!is_real(own)) {
    of_result_ = verification::kInfinity;
    return;
  }
  // A kernel may compute in the dtype of an operand, and only then convert.
  double unit = unit_of(dtype_);
  for (const at::Tensor& x : tensors_in(call.operands)) {
    if (x.is_floating_point()) unit = std::max(unit, unit_of(x.scalar_type()));
  }
  const double least = unit < 0x1p-24 ? 0x1p-36 : 0x1p-12;
  of_element_ = 4 * unit;
  of_result_ = is_rotated_ ? std::max(least, 2 * unit) : least;
  const bool may_differ = is_rotated_ || traits.rounding != Rounding::kSum;
  if (traits.cancels && may_differ) of_operand_ = of_result_;
  if (traits.rows == Rows::kReduction && is_rotated_) {  // Partial sums grow with their length.
    const std::int64_t length = call.operands[0].toTensor().numel() / elements_;
    of_operand_ += 16 * std::min(unit, 0x1p-24) * static_cast<double>(length);
  }
  if (is_library)
    of_result_ = own.is_cpu() ? std::max(least, 4 * unit) : 32 * std::max(least, unit);
  if (traits.rows != Rows::kMatrix) return;

  if (dtype_ == at::kFloat) input_unit_ = float32_input_unit(own.device());
  const bool adds_in_half = own.is_cpu() ? at::globalContext().allowFP16ReductionCPU()
                                         : at::globalContext().allowFP16AccumulationCuBLAS();
  const bool keeps_dtype = dtype_ == at::kDouble || (dtype_ == at::kHalf && adds_in_half);
  sum_unit_ = 2 * unit_of(keeps_dtype ? dtype_ : at::kFloat);  // Tensor cores truncate their sums.
}

Outcome Comparison::outcome() const {
  if (!measurements_.defined()) return {};
  Measurements found;
  std::memcpy(&found, measurements_.const_data_ptr(), measurements_.nbytes());
  const Difference& difference = found.results;
  const bool is_wrong = difference.different > 0 && (must_be_equal_ || exceeds_rounding(found));
  if (!is_wrong) {
    if (const std::string text = compare_samples(found); !text.empty()) {
      return {Outcome::kWrong, text};
    }
    if (difference.different == 0 || is_rotated_ || !is_deterministic_) return {};
  }
  return {is_wrong ? Outcome::kWrong : Outcome::kUnrepeatable,
          c10::str("differs from a second run", is_rotated_ ? " with rotated rows" : "", " in ",
                   std::min<std::int64_t>(difference.different, elements_), " of ", elements_,
                   " elements (", two_values(difference.x, difference.y), ")")};
}

bool Comparison::exceeds_rounding(const Measurements& found) const {
  const Difference& difference = found.results;
  if (difference.excess == 0) return false;
  if (samples_ > 0) {
    const double unit = std::max(unit_of(dtype_), input_unit_);
    return is_apart(found.samples[0], difference.x, difference.y, unit, 0);
  }
  if (std::isinf(difference.excess)) {
    // Whether a sum overflows depends on its order, and vector instructions treat NaN differently.
    return !is_rotated_ && difference.not_finite == 0 &&
           difference.magnitude < largest_of(dtype_) / 64;
  }
  double limit = of_result_ * difference.magnitude + smallest_of(dtype_);
  if (of_operand_ > 0) {
    if (found.operand.not_finite > 0) return false;
    limit += of_operand_ * found.operand.magnitude;
  }
  return difference.excess > limit;
}

/// The first term covers one running sum, and the second one interleaved sums.
double Comparison::accumulation_error(const Reference& element) const {
  return sum_unit_ * (depth_ * element.parts + 4 * std::sqrt(depth_) * element.magnitudes) +
         element.denormal + smallest_of(dtype_);
}

/// A kernel may split the sum, and round each part and each running total with the error `unit`.
bool Comparison::is_apart(const Reference& element, double x, double y, double unit,
                          double input_unit) const {
  if (!std::isfinite(element.magnitudes)) return false;
  if (!std::isfinite(x) || !std::isfinite(y)) {
    return !has_factors_ && element.magnitudes < largest_of(dtype_) / 2;
  }
  const double scale =
      8 * std::abs(element.sum) + 2 * element.parts + 4 * std::sqrt(element.squares);
  return std::abs(x - y) >
         unit * scale + 2 * input_unit * element.magnitudes + accumulation_error(element);
}

/// Finds a large error in one sample, or a small one that nearly all samples have in common.
std::string Comparison::compare_samples(const Measurements& found) const {
  const double unit = std::max(unit_of(dtype_), dtype_ == at::kDouble ? 0x1p-36 : 0x1p-16);
  std::bitset<128> mantissas;  // Equal values are rounded alike, so each one counts once.
  std::array<std::size_t, 2> too_small_and_large{};
  double errors = 0;
  for (int i = 1; i < samples_; ++i) {
    const Reference& each = found.samples[i];
    if (is_apart(each, each.computed, each.sum, 2 * unit, input_unit_)) {
      return "differs from its value in float64 (" + two_values(each.computed, each.sum) + ")";
    }
    const double size = std::abs(each.sum), error = each.computed / each.sum - 1;
    if (has_factors_ || !std::isnormal(size) || !std::isfinite(error) || size < each.parts / 16) {
      continue;
    }
    const auto mantissa = static_cast<std::size_t>(std::scalbn(size, 7 - std::ilogb(size))) - 128;
    if (mantissas[mantissa]) continue;
    mantissas.set(mantissa);
    errors += error;
    if (std::abs(error) > unit + 2 * input_unit_ + accumulation_error(each) / size) {
      ++too_small_and_large[error > 0 ? 1 : 0];
    }
  }
  const std::size_t counted = mantissas.count(), biased = std::ranges::max(too_small_and_large);
  if (counted < 24 || 8 * biased < 7 * counted) return "";
  return concat("is too ", errors > 0 ? "large" : "small", " in ", biased, " of ", counted,
                " elements that were computed in float64, by ", std::setprecision(2),
                100 * std::abs(errors) / static_cast<double>(counted), " % on average");
}

}  // namespace byzccl::torch::verify
