// SPDX-License-Identifier: MIT
// There are three tests:
//
// - A second run finds an intermittent fault.
// - A run with rotated rows finds a unit that is always wrong in one place. That rotated rows reach
//   another unit of a GPU is an assumption.
// - Elements of a matrix product in float64 find an error that repeats everywhere.
//
// An operator's first call in a step gets all tests, and so does every call once the rank has had
// an error. An operator that works in place runs on copies that are taken before the training's
// call.
//
// A call whose tests exceed the limit on memory gets the first of these that applies:
//
// - the second run, and the tests of a smaller call, unless it is a matrix product;
// - a run with rotated rows for one piece after another, whose last rows are always among them;
// - a second run of a Sample, for pointwise operators and optimizers;
// - the tests of a smaller call, which find a lasting fault but say nothing of training's result.
//
// If a wrong result comes with a changed operand, another stream or thread has written to it, and
// the call counts as skipped. Operands that are large, or are updated in place, lack this
// protection.

#include "torch_ext/csrc/verify/operator_check.hpp"

#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>

#include <algorithm>
#include <cstddef>
#include <mutex>
#include <tuple>
#include <utility>

namespace byzccl::torch::verify {
namespace {

/// Hooks for saved tensors run inside of an operator, and may free or change what it has read.
std::vector<std::int64_t> state_of_read_operands(const Call& call) {
  std::vector<std::int64_t> state;
  const bool keeps_versions = !call.op.schema().is_mutable();  // Views share their version.
  for (std::size_t i = 0; i < call.operands.size(); ++i) {
    if (call.writes(i)) continue;
    for (const at::Tensor& x : tensors_in(call.operands[i])) {
      state.push_back(reinterpret_cast<std::intptr_t>(x.storage().data()));
      if (keeps_versions && !x.is_inference()) state.push_back(x._version());
    }
  }
  return state;
}

/// A grouped product writes nothing after its last group, and need not write an empty group.
at::Tensor without_unused_groups(const Call& call, const at::Tensor& result) {
  const at::Tensor ends = call.tensor("offs");
  if (call.traits.rows != Rows::kGroupedMatrix || !ends.defined()) return result;
  if (result.dim() == 3) {
    return result.masked_fill(ends.diff(1, 0, ends.new_zeros({1})).le(0).view({-1, 1, 1}), 0);
  }
  const std::int64_t dim = call.tensor("self").dim() == 2 ? 0 : 1;
  const at::Tensor unused = at::arange(result.size(dim), ends.options()).ge(ends.select(0, -1));
  return result.masked_fill(unused.unsqueeze(1 - dim), 0);
}

/// With sequences of variable length, flash-attn writes no row outside of them. Result 0 has the
/// rows of the queries, and the others those of the keys.
at::Tensor without_padding(const Call& call, const at::Tensor& result, std::size_t i) {
  const at::Tensor starts = call.tensor(i == 0 ? "cu_seqlens_q" : "cu_seqlens_k");
  if (!starts.defined()) return result;
  const at::Tensor rows = at::arange(result.size(0), starts.options()).view({-1, 1, 1});
  return result.masked_fill(rows.lt(starts.select(0, 0)).logical_or(rows.ge(starts.select(0, -1))),
                            0);
}

/// Returns result i with zeros in the places that the operator need not write.
at::Tensor written_part(const Call& call, const at::Tensor& result, std::size_t i) {
  if (call.traits.rows == Rows::kFlashAttention) return without_padding(call, result, i);
  return without_unused_groups(call, result);
}

bool has_elements(const at::Tensor& x) { return x.defined() && x.numel() > 0; }

}  // namespace

Outcome Comparisons::outcome() const {
  Outcome worst;
  for (const Comparison& comparison : results) {
    if (Outcome each = comparison.outcome(); each.kind > worst.kind) worst = std::move(each);
  }
  if (worst.kind == Outcome::kRight) return worst;
  for (const Comparison& operand : operands) {
    check_testable(operand.outcome().kind == Outcome::kRight,
                   "an operand changed while it ran, so another stream or thread may write to it");
  }
  return worst;
}

OperatorCheck::OperatorCheck(Call call, const CheckOptions& options)
    : original_(std::move(call)),
      options_(options),
      read_state_(state_of_read_operands(original_)) {
  if (original_.traits.is_random) {
    at::Generator generator = original_.own_generator();
    const std::lock_guard lock(generator.mutex());
    original_.generator = generator.clone();
  }
  const bool fits = 2 * bytes_of(original_.updated()) <= options.max_bytes;
  if (original_.has_separate_operands()) {
    if (!fits) choose_sample();
    if (fits) tested_ = original_.with_copies();
    if (fits && options.compares_operands) copy_read_operands();
    if (tested_ && options.leaves_room) require_room();
  }
  // The sizes of a launch are compiled into its kernel, so it must never get smaller operands.
  check_testable(tested_ || !is_launch(original_.name()),
                 fits ? "its operands overlap" : "it writes more than half of the limit on memory");
}

/// The copies of what it updates take half of the limit, and so do its other results.
void OperatorCheck::choose_sample() {
  const auto bytes = static_cast<double>(std::max(bytes_of(original_.updated()), bytes_of(own_)));
  sample_ =
      Sample::of(original_, static_cast<double>(options_.max_bytes) / 2 / bytes, options_.seed);
  if (sample_) tested_ = sample_->call().with_copies();
}

void OperatorCheck::copy_read_operands() {
  std::int64_t left =
      std::min(options_.max_bytes / 4, options_.max_bytes - 2 * bytes_of(original_.updated()));
  for (std::size_t i = 0; i < original_.operands.size(); ++i) {
    if (original_.writes(i)) continue;
    for (const at::Tensor& x : tensors_in(original_.operands[i])) {
      // The comparison copies a tensor with gaps once more.
      const bool is_dense = x.is_non_overlapping_and_dense();
      const std::int64_t bytes = (is_dense ? 1 : 2) * bytes_of({x});
      if (x.dim() == 0 || bytes == 0 || bytes > left) continue;
      read_copies_.emplace_back(x, is_dense ? x.clone() : x.contiguous());
      left -= bytes;
      copied_bytes_ += bytes;
    }
  }
}

/// The training's call may allocate memory too, and a callback cannot repeat it if that fails. So a
/// lack of memory must show here, where it only costs the check.
void OperatorCheck::require_room() const {
  Tensors copied = tested_->updated();
  for (const auto& [operand, copy] : read_copies_) copied.push_back(copy);
  if (copied.empty()) return;
  const auto largest =
      std::ranges::max_element(copied, {}, [](const at::Tensor& x) { return x.nbytes(); });
  const std::int64_t held = bytes_of(copied);
  std::ignore = at::empty({std::min(held, options_.max_bytes - held)},
                          at::TensorOptions(largest->device()).dtype(at::kByte));
}

Comparisons OperatorCheck::test(c10::ArrayRef<c10::IValue> returned, PinnedMemory& pinned) {
  check_operands();
  own_ = original_.results(returned);
  if (std::ranges::none_of(own_, has_elements)) return {};
  for (const at::Tensor& x : own_) {
    check_testable(!has_elements(x) || x.storage().nbytes() > 0, "its result was freed");
  }
  if (!sample_ && tested_) {
    if (copied_bytes_ > 0 && needed_bytes() > options_.max_bytes) {  // The tests come first.
      read_copies_.clear();
      copied_bytes_ = 0;
    }
    if (is_launch(original_.name()) || needed_bytes() <= options_.max_bytes)
      return run_tests(pinned);
    const bool is_divisible = has_independent_rows() || original_.name() == "aten::_grouped_mm";
    const bool has_pieces = is_divisible && axis_of(original_, own_[0], false);
    may_rotate_ = has_pieces && original_.traits.rows == Rows::kMatrix;
    const bool fits = needed_bytes() <= options_.max_bytes;
    Comparisons second = fits ? run_tests(pinned) : Comparisons();
    may_rotate_ = true;
    if (fits) {
      try {  // Only rotated rows find a unit that is always wrong.
        second.results.append_range(test_substitute(pinned).results);
      } catch (const Untestable&) {  // The second run stands by itself.
      }
      share_ = 1;
      return second;
    }
    if (original_.updated().empty()) {
      if (has_pieces) return test_in_pieces(pinned);
      choose_sample();
    }
  }
  if (!sample_) return test_substitute(pinned);
  own_ = sample_->among(own_);
  share_ = sample_->share();
  if (needed_bytes() > options_.max_bytes) may_rotate_ = false;
  return run_tests(pinned);
}

/// Another shape may choose a kernel that rounds differently, which the limit for rotated rows
/// allows. The gradients of weights are sums over all rows, and are not compared.
Comparisons OperatorCheck::test_in_pieces(PinnedMemory& pinned) {
  constexpr std::int64_t kMostPieces = 32;
  is_partial_ = options_.is_thorough = true;
  const Axis whole = axis().value();
  const std::size_t count = std::min(whole.results, own_.size());
  const Tensors results(own_.begin(), own_.begin() + static_cast<std::ptrdiff_t>(count));
  const std::int64_t fixed = bytes_of(own_) - bytes_of(results);
  // A piece of a result may have gaps, so the comparison may copy both sides.
  std::int64_t bytes = needed_bytes() - fixed + 2 * bytes_of(results);
  if (!rotates()) bytes += bytes_of(operands_along(original_, whole));
  Axis part = whole;
  part.rows =
      rows_in_part(original_, whole,
                   static_cast<double>(options_.max_bytes - fixed) / static_cast<double>(bytes));
  part.rows = std::min(part.rows, whole.rows);  // This axis may need less than the other one.
  check_testable(rotates() || part.rows % 16 == 0, "its pieces would not be aligned");
  const std::int64_t pieces = (whole.rows + part.rows - 1) / part.rows;
  const std::int64_t tested = std::min(pieces, kMostPieces);
  Comparisons comparisons;
  ComparisonBatch batch(pinned);
  for (std::int64_t k = 0; k < tested; ++k) {
    const auto others = static_cast<std::uint64_t>(pieces - 1);
    const std::int64_t first =
        k == 0 ? whole.rows - part.rows
               : static_cast<std::int64_t>((options_.seed % others + k) % others) * part.rows;
    const Call piece = some_rows(original_, whole, first, part.rows);
    const Tensors other = rotated(piece, part, /*spare_bytes=*/0).run();
    for (std::size_t i = 0; i < count; ++i) {
      if (!has_elements(results[i])) continue;
      const std::int64_t width = whole.width(results[i], whole.in_result);
      const at::Tensor own = results[i].narrow(whole.in_result, first * width, part.rows * width);
      comparisons.results.emplace_back(piece, written_part(piece, own, i),
                                       written_part(piece, other.at(i), i), &part,
                                       k == 0 ? std::optional(options_.seed) : std::nullopt, batch);
      batch.launch();
    }
  }
  check_operands();
  share_ = static_cast<double>(tested) / static_cast<double>(pieces);
  if (fixed > 0 && original_.name() == "aten::convolution_backward") share_ /= 2;
  return comparisons;
}

Comparisons OperatorCheck::test_substitute(PinnedMemory& pinned) {
  check_testable(!original_.traits.is_random, "it needs more memory than verification may take");
  is_partial_ = true;
  share_ = 0;
  options_.keeps_operands = true;  // They may be the training's.
  tested_ = original_;
  std::int64_t bytes = needed_bytes() + bytes_of(own_);
  if (bytes > options_.max_bytes) {
    const std::optional<Axis> rows = axis();
    bytes += bytes_of(rows ? operands_along(original_, *rows) : tensors_in(original_.operands));
    // The gradients of weights do not shrink with the rows, and are needed twice.
    const bool has_weights = rows && original_.name().ends_with("backward");
    const std::int64_t fixed =
        has_weights ? 2 * bytes_of({own_.begin() + rows->results, own_.end()}) : 0;
    const double share =
        static_cast<double>(options_.max_bytes - fixed) / static_cast<double>(bytes - fixed);
    tested_ = part_of(original_, rows, share, options_.seed);
  }
  own_ = tested_->with_copies().run();
  return run_tests(pinned);
}

bool OperatorCheck::has_independent_rows() const {
  const Traits& traits = tested_->traits;
  if (!traits.rotates || traits.is_random || !has_elements(own_[0]) || !is_real(own_[0]))
    return false;
  return traits.rows != Rows::kMatrix || has_reference(*tested_, own_[0]);
}

/// An error that repeats in one place does so in most calls, so it suffices to rotate some. A
/// matrix product takes far longer than a copy, and is always rotated.
bool OperatorCheck::rotates() const {
  return may_rotate_ && has_independent_rows() &&
         (options_.is_thorough || tested_->traits.rows == Rows::kMatrix);
}

std::optional<Axis> OperatorCheck::axis() const {
  const bool is_second = options_.is_thorough && !is_partial_ && options_.seed % 2 == 0;
  return axis_of(*tested_, own_[0], is_second);
}

std::int64_t OperatorCheck::needed_bytes() const {
  const Traits& traits = tested_->traits;
  std::int64_t bytes = copied_bytes_ + bytes_of(tested_->updated());
  const bool is_masked =
      traits.rows == Rows::kGroupedMatrix ||
      (traits.rows == Rows::kFlashAttention && tested_->tensor("cu_seqlens_q").defined());
  for (const at::Tensor& x : own_) {
    if (!x.defined()) continue;
    const bool is_copied = is_masked || !x.is_non_overlapping_and_dense();
    bytes += (is_copied ? 3 : 1) * bytes_of({x});
  }
  const at::Tensor first = tensors_in(tested_->operands).front();
  if (tested_->name().ends_with("_loss")) bytes += 2 * bytes_of({first});  // before its reduction
  if (traits.cancels && is_real(own_[0].defined() ? own_[0] : first) &&
      !(is_real(first) && first.is_non_overlapping_and_dense())) {
    bytes += first.numel() * std::max<std::int64_t>(4, first.element_size());
  }
  const std::optional<Axis> rows = rotates() ? axis() : std::nullopt;
  return bytes + (rows ? bytes_of(operands_along(*tested_, *rows)) : 0);
}

Comparisons OperatorCheck::run_tests(PinnedMemory& pinned) const {
  const Call& call = *tested_;
  Comparisons comparisons;
  ComparisonBatch batch(pinned);
  const auto compare_with = [&](const Tensors& other, const Axis* rows) {
    check_testable(other.size() == own_.size(), "the number of its results varies");
    const bool has_samples = options_.is_thorough && rows == nullptr;
    for (std::size_t i = 0; i < (rows != nullptr ? rows->results : own_.size()); ++i) {
      if (!has_elements(own_[i])) continue;
      comparisons.results.emplace_back(
          call, written_part(call, own_[i], i), written_part(call, other[i], i), rows,
          has_samples ? std::optional(options_.seed) : std::nullopt, batch);
    }
    batch.launch();
  };
  const std::optional<Axis> rows = rotates() ? axis() : std::nullopt;
  if (rows) {
    Call variant = rotated(call, *rows, is_partial_ ? 0 : options_.max_bytes - needed_bytes());
    const Tensors other = variant.run();
    variant.operands.clear();
    compare_with(other, &*rows);
  }
  if (!rows || options_.is_thorough) {
    // The last run may overwrite our copies, unless something reads them afterwards.
    const bool keeps = options_.keeps_operands || call.traits.rounding != Rounding::kNone;
    compare_with(keeps ? call.with_copies().run() : call.run(), nullptr);
  }
  check_operands();
  for (const auto& [operand, copy] : read_copies_) {
    comparisons.operands.emplace_back(Call{call.op, Traits(), {}}, operand, copy, nullptr,
                                      std::nullopt, batch);
  }
  batch.launch();
  return comparisons;
}

void OperatorCheck::check_operands() const {
  check_testable(read_state_ == state_of_read_operands(original_),
                 "an operand changed while it ran");
}

}  // namespace byzccl::torch::verify
