// SPDX-License-Identifier: MIT
// The window means of rows that are already formed, for one instruction set. A few SIMD vectors of
// columns at a time are loaded, sorted in registers, averaged and stored.

#if defined(BYZCCL_WINDOW_COLUMNS_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_WINDOW_COLUMNS_INL_H_
#undef BYZCCL_WINDOW_COLUMNS_INL_H_
#else
#define BYZCCL_WINDOW_COLUMNS_INL_H_
#endif

#include <cstring>
#include <limits>

#include "csrc/device/cpu/column_job.hpp"
#include "csrc/device/cpu/column_keys-inl.h"
#include "csrc/device/cpu/row_buffer.hpp"
#include "csrc/device/cpu/sort-inl.h"
#include "csrc/device/cpu/window-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

/// A copy of one SIMD vector of columns of each row, with non-finite values replaced by +inf.
template <class In>
class CleanRows {
  using Keys = ColumnKeys<In>;
  static constexpr std::size_t kKeys = lane_count<typename Keys::Key>();

 public:
  explicit CleanRows(int rows) : elements_(rows), rows_(rows) {}

  HWY_NOINLINE const void* const* copy(const void* const* x, int rows, std::int64_t column) {
    for (int i = 0; i < rows; ++i) {
      const In* const from = static_cast<const In*>(x[i]) + column;
      fetch_ahead(from, bytes_ahead(static_cast<std::size_t>(rows)) / sizeof(In));
      Keys::replace_bad(from, elements_[i]);
      *rows_[i] = elements_[i];
    }
    return rows_[0];
  }

 private:
  RowBuffer<In, kKeys> elements_;
  RowBuffer<const void*, 1> rows_;
};

// The SIMD vectors of sums that are interleaved, because each addition depends on the previous one.
inline constexpr std::size_t kTogether = 4;

/// Writes the window means of `count` SIMD vectors of sorted columns. The remaining entries of
/// `sorted` repeat the last one. Returns the number of NaN columns, which is 0 if `all_finite`.
template <int n, bool kNearest, class In, std::size_t kVectors, class Out>
HWY_INLINE std::int64_t store_windows(const WindowPlaces& places,
                                      typename ColumnKeys<In>::Key* const (&sorted)[kVectors],
                                      std::size_t count, bool all_finite, Out* out) {
  using Keys = ColumnKeys<In>;
  using Key = typename Keys::Key;
  using C = Compute<Out>;
  const Lanes<C> tag;
  const Lanes<Key> keys;
  constexpr std::size_t kKeys = lane_count<Key>();
  constexpr std::size_t kParts = kKeys / lane_count<C>();
  const auto value = [&](int i, std::size_t part) HWY_ATTR {
    return Keys::part(sorted[part / kParts] + i * static_cast<int>(kKeys), part % kParts);
  };
  Vector<C> result[kVectors * kParts];
  mean_of_window<n, kNearest, C>(places, value, result);
  std::int64_t nan_columns = 0;
  HWY_UNROLL(4)
  for (std::size_t v = 0; v < kVectors; ++v) {
    if (v == count) break;
    if (HWY_UNLIKELY(!all_finite)) {  // +inf has the same bits as a sort key and as a value.
      const auto last = hn::Load(keys, sorted[v] + places.last_good * static_cast<int>(kKeys));
      nan_columns += static_cast<std::int64_t>(hn::CountTrue(keys, hn::Eq(last, Keys::infinity())));
      HWY_UNROLL(2)
      for (std::size_t part = v * kParts; part < (v + 1) * kParts; ++part) {
        const auto infinity = hn::Set(tag, std::numeric_limits<C>::infinity());
        const auto nan = hn::Set(tag, std::numeric_limits<C>::quiet_NaN());
        result[part] =
            hn::IfThenElse(hn::Eq(value(places.last_good, part), infinity), nan, result[part]);
      }
    }
    Keys::store(result + v * kParts, out + v * kKeys);
  }
  return nan_columns;
}

/// Computes out [first, end) from the same columns of the rows x, in whole SIMD vectors of keys. n
/// is the number of keys sorted in registers; 0 means job.size, which is above kMaxInlined.
/// Returns the number of NaN columns.
template <int n, bool kNearest, class In, class Out>
HWY_NOINLINE std::int64_t window_vectors(const ColumnJob& job, const void* const* x,
                                         std::int64_t first, std::int64_t end, Out* out) {
  using Keys = ColumnKeys<In>;
  using Key = typename Keys::Key;
  const Lanes<Key> tag;
  constexpr std::size_t kKeys = lane_count<Key>();
  constexpr std::size_t kVectors = kTogether * lane_count<Compute<Out>>() / kKeys;
  const int rows = job.window.rows;
  const std::size_t size = static_cast<std::size_t>(n > 0 ? n : job.size) * kKeys;
  const WindowPlaces places(job.window);
  RowBuffer<Key, kVectors * kKeys, n> buffer(job.size);
  Key* const room = buffer[0];
  CleanRows<In> clean(rows);
  bool all_finite = true;  // so far
  std::int64_t nan_columns = 0;
  for (std::int64_t column = first; column < end;) {
    Out* const to = out + column;
    std::size_t count = 0;
    while (count < kVectors && column < end) {
      Key* const keys = room + count * size;
      const RowVectors<Key> from{all_finite ? x : clean.copy(x, rows, column), rows,
                                 all_finite ? column : 0, all_finite ? end : 0, Keys::kInfinity};
      Vector<Key> seen;
      if constexpr (n > 0) {
        seen = sort_fixed<n>(from, keys);
      } else {
        seen = sort_rows(from, job.size, job.network, keys);
      }
      const auto greatest = hn::Load(tag, keys + (rows - 1) * static_cast<int>(kKeys));
      if (all_finite && HWY_UNLIKELY(!Keys::all_finite(seen, hn::Load(tag, keys), greatest))) {
        all_finite = false;
        continue;  // the same columns again, from a clean copy
      }
      for (int i = 0; i < places.used.count; ++i) {
        Keys::restore(keys + (places.used.first + i) * static_cast<int>(kKeys));
      }
      ++count;
      column += kKeys;
    }
    Key* sorted[kVectors];
    for (std::size_t v = 0; v < kVectors; ++v) sorted[v] = room + std::min(v, count - 1) * size;
    nan_columns += store_windows<n, kNearest, In>(places, sorted, count, all_finite, to);
  }
  return nan_columns;
}

/// Dispatches to window_vectors() by the size of the network.
template <bool kNearest, class In, class Out>
std::int64_t whole_vectors(const ColumnJob& job, const void* const* x, std::int64_t first,
                           std::int64_t end, Out* out) {
  if (job.size == 4) return window_vectors<4, kNearest, In>(job, x, first, end, out);
  if constexpr (kMaxInlined >= 16) {
    if (job.size == 8) return window_vectors<8, kNearest, In>(job, x, first, end, out);
    if (job.size == 16) return window_vectors<16, kNearest, In>(job, x, first, end, out);
  }
  return window_vectors<0, kNearest, In>(job, x, first, end, out);
}

/// Like whole_vectors(), for any window and any number of columns. The rows have elements In.
template <class In, class Out>
std::int64_t window_columns(const ColumnJob& job, const void* const* x, std::int64_t first,
                            std::int64_t end, Out* out) {
  constexpr std::int64_t kKeys = lane_count<typename ColumnKeys<In>::Key>();
  const auto run = rules::is_nearest(job.window.kind) ? whole_vectors<true, In, Out>
                                                      : whole_vectors<false, In, Out>;
  const std::int64_t rest = (end - first) % kKeys;
  std::int64_t nan_columns = run(job, x, first, end - rest, out);
  if (rest > 0) {
    // The last columns are padded with zeros, which never produce a NaN column.
    RowBuffer<In, kKeys> padded(job.window.rows);
    RowBuffer<const void*, 1> rows(job.window.rows);
    for (int i = 0; i < job.window.rows; ++i) {
      std::memset(static_cast<void*>(padded[i]), 0, kKeys * sizeof(In));
      std::memcpy(static_cast<void*>(padded[i]), static_cast<const In*>(x[i]) + end - rest,
                  static_cast<std::size_t>(rest) * sizeof(In));
      *rows[i] = padded[i];
    }
    Out last[kKeys];
    nan_columns += run(job, rows[0], 0, kKeys, last);
    std::memcpy(static_cast<void*>(out + end - rest), static_cast<const void*>(last),
                static_cast<std::size_t>(rest) * sizeof(Out));
  }
  return nan_columns;
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
