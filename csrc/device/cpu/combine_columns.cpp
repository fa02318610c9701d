// SPDX-License-Identifier: MIT
#include "csrc/device/cpu/combine_columns.hpp"

#include <algorithm>
#include <atomic>
#include <byzccl/cpu.hpp>
#include <new>
#include <vector>

#include "csrc/device/cpu/column_job.hpp"
#include "csrc/device/cpu/loops.hpp"
#include "csrc/device/cpu/targets.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "csrc/device/cpu/combine_columns.cpp"
#include <hwy/foreach_target.h>

#include <hwy/aligned_allocator.h>

#include "csrc/device/cpu/mix-inl.h"
#include "csrc/device/cpu/shared_mixes-inl.h"
#include "csrc/device/cpu/window_columns-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

// The number of columns of y = W x that are formed at a time.
inline constexpr std::int64_t kMixBlock = 256;

template <class T>
std::int64_t typed_range(const ColumnJob& job, std::int64_t first, std::int64_t end) {
  using C = Compute<T>;
  T* out = static_cast<T*>(job.out);
  if (job.mixes.empty()) return window_columns<T>(job, job.x.data(), first, end, out);
#if HWY_NATIVE_FMA
  if (!job.shared.empty()) {
    SharedMixes<T> mixes(job);
    std::int64_t nan_columns = 0;
    for (std::int64_t column = first; column < end; column += mixes.columns()) {
      const std::int64_t columns = std::min(mixes.columns(), end - column);
      mixes.form(column, static_cast<std::size_t>(columns));
      nan_columns += window_columns<C>(job, mixes.rows(), 0, columns, out + column);
    }
    return nan_columns;
  }
#endif
  const std::size_t rows = job.mixes.size();
  const auto y = hwy::AllocateAligned<C>(rows * kMixBlock);
  if (!y) throw std::bad_alloc();
  std::vector<const void*> x;
  x.reserve(rows);
  for (std::size_t i = 0; i < rows; ++i) x.push_back(y.get() + i * kMixBlock);
  std::int64_t nan_columns = 0;
  for (std::int64_t column = first; column < end; column += kMixBlock) {
    const std::int64_t columns = std::min(kMixBlock, end - column);
    for (std::size_t i = 0; i < rows; ++i) {
      form_mix<T>(job.mixes[i], column, static_cast<std::size_t>(columns), y.get() + i * kMixBlock);
    }
    nan_columns += window_columns<C>(job, x.data(), 0, columns, out + column);
  }
  return nan_columns;
}

// byzccl_split_by_dtype() in CMakeLists.txt defines these macros.
#if defined(BYZCCL_WITHOUT_16_BITS)
extern template std::int64_t typed_range<Float16>(const ColumnJob&, std::int64_t, std::int64_t);
extern template std::int64_t typed_range<BFloat16>(const ColumnJob&, std::int64_t, std::int64_t);
#endif
#if defined(BYZCCL_ONLY_DTYPE)
template std::int64_t typed_range<BYZCCL_ONLY_DTYPE>(const ColumnJob&, std::int64_t, std::int64_t);
#else
std::int64_t column_range(const ColumnJob& job, DType dtype, std::int64_t first, std::int64_t end) {
  return with_dtype(dtype,
                    [&]<class T>(Type<T>) HWY_ATTR { return typed_range<T>(job, first, end); });
}
#endif

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE && !defined(BYZCCL_ONLY_DTYPE)

namespace byzccl::cpu {
namespace {

HWY_EXPORT(column_range);

/// The columns that a thread takes at a time. Small items balance the threads, but nothing
/// prefetches the first columns of an item.
std::int64_t item_columns(const ColumnJob& job, std::int64_t columns) {
  constexpr std::int64_t kLeast = 8192;
  // The sign of a zero depends on where the blocks of SharedMixes begin, so they must not move.
  if (!job.shared.empty()) return kLeast;
  return kLeast * std::clamp<std::int64_t>(columns / (8 * kLeast * threads()), 1, 16);
}

/// Fills job.shared if the mixes share most of their vectors. Each row is then a dense sum over all
/// of them, including weights of 0, at a third of the cost per term. Rows are summed eight at a
/// time.
void share_vectors(std::span<const void* const> x, ColumnJob& job) {
  const std::size_t rows = job.mixes.size();
  std::size_t summed = 0;
  for (const Mix& mix : job.mixes) summed += mix.x.size();
  if (3 * summed < (rows + 7) / 8 * 8 * x.size()) return;
  std::vector<double> weights(x.size() * rows, 0.0);
  for (std::size_t i = 0; i < rows; ++i) {
    const Mix& mix = job.mixes[i];
    std::size_t next = 0;  // a mix lists its vectors in the order of x
    for (std::size_t k = 0; k < x.size() && next < mix.x.size(); ++k) {
      if (mix.x[next] == x[k]) weights[k * rows + i] = mix.weights[next++];
    }
  }
  for (std::size_t k = 0; k < x.size(); ++k) {
    const auto line = weights.begin() + static_cast<std::ptrdiff_t>(k * rows);
    const auto end = line + static_cast<std::ptrdiff_t>(rows);
    if (std::all_of(line, end, [](double weight) { return weight == 0; })) continue;
    job.shared.push_back(x[k]);
    job.weights.insert(job.weights.end(), line, end);
  }
}

/// The comparators for `size` values, valid until this thread asks for another size. They are kept
/// because vectors in segments are combined in many short calls.
std::span<const WideComparator> listed_network(int size) {
  thread_local std::vector<WideComparator> network;
  thread_local int listed = 0;
  if (listed == size) return network;
  std::vector<WideComparator> list;
  rules::visit_network(size, [&](int low, int high) {
    list.push_back({static_cast<std::uint16_t>(low), static_cast<std::uint16_t>(high)});
  });
  network.swap(list);
  listed = size;
  return network;
}

}  // namespace

std::int64_t combine_columns(const Rows& rows, std::span<const Mix> mixes, const Window& window,
                             void* out) {
  ColumnJob job;
  job.window = window;
  job.out = out;
  if (mixes.empty()) {
    job.x.assign(rows.x.begin(), rows.x.end());
  } else if (std::all_of(mixes.begin(), mixes.end(), [](const Mix& m) { return m.copies(); })) {
    for (const Mix& mix : mixes) job.x.push_back(mix.x[0]);
  } else {
    job.mixes = mixes;
    share_vectors(rows.x, job);
  }
  job.size = network_for(window.rows);
  if (job.size > 16) job.network = listed_network(job.size);
  std::atomic<std::int64_t> nan_columns{0};
  const std::int64_t each = item_columns(job, rows.columns);
  const std::int64_t items = (rows.columns + each - 1) / each;
  parallel(items, rows.columns * window.rows, [&](std::int64_t item) {
    const std::int64_t first = item * each;
    const std::int64_t end = std::min(first + each, rows.columns);
    nan_columns += HWY_DYNAMIC_DISPATCH(column_range)(job, rows.dtype, first, end);
  });
  return nan_columns;
}

}  // namespace byzccl::cpu

#endif  // HWY_ONCE
