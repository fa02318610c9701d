// SPDX-License-Identifier: MIT
// The summary of a vector (rules/sketch.hpp); the CPU version is csrc/device/cpu/sketch.cpp. Each
// block sketches a range of rows in shared memory. No atomics are used, so the result depends only
// on the vector, and equal vectors have the distance 0.
//
// An H200 (132 SMs at 1.98 GHz, 4.8 TB/s) can issue about 28 instructions while it reads a float32
// element, and 14 for a 16-bit one. The loop over bfloat16 rows has about 12 for each element in
// the machine code for sm_90, so it should be close to both bounds.

#include <algorithm>
#include <bit>

#include "kernels/device/block.cuh"
#include "kernels/device/elements.cuh"
#include "kernels/device/flag.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/rows.hpp"
#include "kernels/launch.hpp"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {
namespace {

using rules::kSignWords;
using rules::kSketchValues;
using rules::SketchedView;

// -------------------------------------------------------------------------------------------------
// kernels

constexpr int kThreads = 128;
/// Each block writes one sketch, which is then read back from the L2 cache. kMaxSketches gives an
/// H100 about four blocks per SM, with 4 MiB of float32 rows in flight, and limits the scratch to
/// 4 MiB. kLeastRows lets 16 MiB of float32 reach that many blocks.
constexpr std::int64_t kLeastRows = 4;
constexpr std::int64_t kMaxSketches = 512;

/// Consecutive columns that a thread loads at a time. More would need more sign words.
template <class T>
constexpr int kColumns = std::min(4, kWidest<T>);
template <class T>
constexpr int kLoads = kSketchValues / (kThreads * kColumns<T>);

/// Rows that a thread has in flight.
constexpr int kAhead = 2;
/// Rows whose random numbers the block draws at a time, so that no thread repeats another's hash.
constexpr int kDrawnRows = 16;
static_assert(kDrawnRows % kAhead == 0);

template <class C>
struct SketchShared {
  C sums[kSketchValues];
  std::uint64_t draws[kDrawnRows * rules::kDrawsOfRow];
};

/// A thread's elements of one row.
template <class T>
struct RowPart {
  PackedWords<T, kColumns<T>> packs[kLoads<T>];
};

/// The rows of one block, counted from 0. Columns outside the view are zeros.
template <class T>
class BlockRows {
 public:
  __device__ BlockRows(const SketchedView& vector, std::int64_t first, int count)
      : x_(static_cast<const T*>(vector.x)), columns_(vector.columns) {
    const std::int64_t begin = first * kSketchValues - vector.first;
    const bool aligned =
        (reinterpret_cast<std::uintptr_t>(x_) + begin * sizeof(T)) % alignof(Words) == 0;
    own_ = begin + std::int64_t{threadIdx.x} * V;
    first_whole_ = begin < 0 ? 1 : 0;
    end_whole_ = !aligned ? 0 : count - (begin + std::int64_t{count} * kSketchValues > columns_);
  }

  __device__ RowPart<T> load(int row) const {
    const std::int64_t own = own_ + std::int64_t{row} * kSketchValues;
    RowPart<T> part;
    if (row >= first_whole_ && row < end_whole_) {
#pragma unroll
      for (int j = 0; j < kLoads<T>; ++j) {
        part.packs[j] = load_whole<Words>(x_ + own + std::int64_t{j} * kThreads * V);
      }
      return part;
    }
#pragma unroll
    for (int j = 0; j < kLoads<T>; ++j) {
      Pack<T, V> pack{};
#pragma unroll
      for (int v = 0; v < V; ++v) {
        const std::int64_t at = own + std::int64_t{j} * kThreads * V + v;
        if (at >= 0 && at < columns_) pack.value[v] = x_[at];
      }
      part.packs[j] = std::bit_cast<Words>(pack);
    }
    return part;
  }

 private:
  static constexpr int V = kColumns<T>;
  using Words = PackedWords<T, V>;

  const T* x_;
  std::int64_t columns_;
  std::int64_t own_;  ///< the index in x_ of the thread's first element of row 0
  int first_whole_;   ///< The rows from here to end_whole_ are aligned, and lie within the view.
  int end_whole_;
};

/// The sum of the sketch value `value` + V `steps`, modulo kSketchValues. The lanes of a warp
/// access values that are V apart, which this layout makes adjacent to avoid bank conflicts. It
/// counts in bytes, so that another `steps` costs only an addition and one logical instruction.
template <int V, class C>
__device__ C& sum_at(C* sums, unsigned value, unsigned steps) {
  constexpr unsigned kSize = sizeof(C);
  constexpr unsigned kLine = kSketchValues / V * kSize;
  const unsigned at = value % V * kLine | (value / V * kSize + steps * kSize) % kLine;
  return *reinterpret_cast<C*>(reinterpret_cast<std::byte*>(sums) + at);
}

/// Negates `value` if the highest bit of `signs` is set.
__device__ float with_sign(float value, std::uint32_t signs) {
  return std::bit_cast<float>(std::bit_cast<std::uint32_t>(value) ^ (signs & 0x80000000u));
}
__device__ double with_sign(double value, std::uint32_t signs) {
  return signs >> 31 != 0 ? -value : value;
}

/// Adds a thread's elements of a row to the sketch, and returns the sum of their squares. A
/// rotation maps every column to a different value, so threads never conflict within a row.
/// @param draws  [kDrawsOfRow] the row's rules::sign_words(), of which the last is its rotation
template <class T>
__device__ Compute<T> add_row(const RowPart<T>& part, const std::uint64_t* draws,
                              Compute<T>* sums) {
  using C = Compute<T>;
  constexpr int V = kColumns<T>;
  static_assert(V % 2 == 0 && kThreads * V % kSignWords == 0);
  const unsigned own = threadIdx.x * V;
  const unsigned rotated = own + static_cast<unsigned>(draws[rules::kDrawsOfRow - 1]);
  // The compiler cannot know that the places differ, so a load after a store would wait for it.
  std::uint32_t signs[V];
  C before[V][kLoads<T>];
#pragma unroll
  for (int v = 0; v < V; ++v) {
    const std::uint64_t two = draws[own % kSignWords / 2 + v / 2];
    signs[v] = static_cast<std::uint32_t>(v % 2 == 0 ? two : two >> 32) >> own / kSignWords;
#pragma unroll
    for (int j = 0; j < kLoads<T>; ++j) before[v][j] = sum_at<V>(sums, rotated + v, j * kThreads);
  }
  C squares = 0;
#pragma unroll
  for (int v = 0; v < V; ++v) {
#pragma unroll
    for (int j = 0; j < kLoads<T>; ++j) {
      const C value = part.packs[j][v];
      sum_at<V>(sums, rotated + v, j * kThreads) =
          before[v][j] + with_sign(value, signs[v] << (31 - j * kThreads * V / kSignWords));
      squares = fused(value, value, squares);
    }
  }
  return squares;
}

/// Writes this block's row of sketches [blocks, kSketchValues] from the `part`-th range of `rows`
/// rows, and returns the sum of the squares of this thread's elements. A whole block calls it.
template <class T>
__device__ __forceinline__ double sketch_rows(const SketchedView& vector, unsigned part,
                                              std::int64_t rows, Compute<T>* sketches) {
  using C = Compute<T>;
  constexpr int V = kColumns<T>;
  auto& shared = shared_memory<SketchShared<C>>();
  const std::int64_t first = vector.first_row() + part * rows;
  const auto count = static_cast<int>(std::min(rows, vector.end_row() - first));
  const BlockRows<T> x(vector, first, count);
  RowPart<T> ahead[kAhead];
#pragma unroll
  for (int k = 0; k < kAhead; ++k) ahead[k] = x.load(k);
#pragma unroll
  for (int i = 0; i < kSketchValues; i += kThreads) shared.sums[i + threadIdx.x] = 0;
  double own_squares = 0;
  for (int row = 0; row < count; row += kAhead) {
    if (row % kDrawnRows == 0) {
      const int draws = std::min(count - row, int{kDrawnRows}) * rules::kDrawsOfRow;
#pragma unroll 1
      for (int i = static_cast<int>(threadIdx.x); i < draws; i += kThreads) {
        // The draws of consecutive rows are consecutive.
        shared.draws[i] = rules::sign_words(vector.seed, first + row, i);
      }
      __syncthreads();
    }
#pragma unroll
    for (int k = 0; k < kAhead; ++k) {
      if (row + k == count) break;
      const int drawn = (row % kDrawnRows + k) * rules::kDrawsOfRow;
      own_squares += static_cast<double>(add_row(ahead[k], shared.draws + drawn, shared.sums));
      if (row + k + kAhead < count) ahead[k] = x.load(row + k + kAhead);
      __syncthreads();
    }
  }
  if (count == 0) __syncthreads();  // No row has ordered the zeros before the loads below.
  C* const sketch = sketches + std::int64_t{blockIdx.x} * kSketchValues + threadIdx.x;
#pragma unroll
  for (int i = 0; i < kSketchValues; i += kThreads) {
    sketch[i] = sum_at<V>(shared.sums, threadIdx.x, i / V);
  }
  return own_squares;
}

struct AddDoubles {
  __device__ double operator()(double a, double b) const { return a + b; }
};

/// Writes sketches [blocks, kSketchValues] and squares [blocks]. Each block but the last covers
/// `rows` rows. It also clears the counter of add_sketches_kernel().
/// @param check  the check that add_sketches_kernel() begins, if it has counters
template <class T>
__global__ void __launch_bounds__(kThreads, sizeof(T) < 8 ? 4 : 2)
    sketch_kernel(SketchedView vector, std::int64_t rows, Compute<T>* sketches, double* squares,
                  unsigned* finished, const __grid_constant__ PlanCheck check) {
  if (blockIdx.x == 0 && threadIdx.x == 0) *finished = 0;
  if (vector.step != nullptr) {
    const std::int64_t step = check.memory.counters != nullptr ? step_of(check) : *vector.step;
    vector.seed = rules::bucket_seed(vector.seed, step, vector.bucket);
  }
  const double own_squares = sketch_rows<T>(vector, blockIdx.x, rows, sketches);
  __syncthreads();
  const double total = reduce_block<kThreads>(own_squares, AddDoubles());
  if (threadIdx.x == 0) squares[blockIdx.x] = total;
}

constexpr int kAddWarps = 8;
constexpr int kAddThreads = kAddWarps * kWarp;

template <class C>
struct AddShared {
  ReduceShared<double, kAddThreads> reduce;  // must be first: reduce_block() expects offset 0
  C sums[kAddWarps][kWarp];
  bool is_last;
};

/// Writes the values that follow the sketch. A whole block calls it.
template <class C>
__device__ void complete(const double* squares, int count, C* summary) {
  double of_vector = 0;
  for (int k = static_cast<int>(threadIdx.x); k < count; k += kAddThreads) of_vector += squares[k];
  double of_sketch = 0;
  for (unsigned i = threadIdx.x; i < kSketchValues; i += kAddThreads) {
    const auto value = static_cast<double>(summary[i]);
    of_sketch = fused(value, value, of_sketch);
  }
  of_vector = reduce_block<kAddThreads>(of_vector, AddDoubles());
  __syncthreads();
  of_sketch = reduce_block<kAddThreads>(of_sketch, AddDoubles());
  if (threadIdx.x == 0) rules::complete_summary(of_vector, of_sketch, summary);
}

/// A block adds kWarp values of all sketches, and each of its warps takes every kAddWarps-th
/// sketch. The last block to finish completes the summary.
template <class C>
__global__ void __launch_bounds__(kAddThreads)
    add_sketches_kernel(const C* sketches, const double* squares, int count, unsigned* finished,
                        C* summary, const __grid_constant__ PlanCheck check, PlanTable table) {
  if (check.memory.counters != nullptr) begin_check(check, table, rules::kSummaryValues);
  auto& shared = shared_memory<AddShared<C>>();
  const int warp = static_cast<int>(threadIdx.x) / kWarp;
  const int lane = static_cast<int>(threadIdx.x) % kWarp;
  const int value = static_cast<int>(blockIdx.x) * kWarp + lane;
  C sum = 0;
#pragma unroll 16
  for (int k = warp; k < count; k += kAddWarps) sum += sketches[k * kSketchValues + value];
  shared.sums[warp][lane] = sum;
  __syncthreads();
  if (warp == 0) {
    for (int other = 1; other < kAddWarps; ++other) sum += shared.sums[other][lane];
    summary[value] = sum;
  }
  __syncthreads();
  if (threadIdx.x == 0) {
    shared.is_last =
        DeviceFlag(*finished).fetch_add(1, ::cuda::memory_order_acq_rel) + 1 == gridDim.x;
  }
  __syncthreads();
  if (shared.is_last) complete(squares, count, summary);
}

/// Writes sketches [vectors, parts, kSketchValues]. `view` applies to each of the vectors.
template <class T>
__global__ void __launch_bounds__(kThreads, sizeof(T) < 8 ? 4 : 2)
    sketch_vectors_kernel(const __grid_constant__ RowTable<kMaxVectors> vectors, SketchedView view,
                          unsigned parts, std::int64_t rows, Compute<T>* sketches) {
  view.x = vectors.x[blockIdx.x / parts];
  sketch_rows<T>(view, blockIdx.x % parts, rows, sketches);
}

/// Each thread adds the parts of one value to sums [vectors, kSketchValues].
template <class C>
__global__ void __launch_bounds__(kThreads)
    accumulate_sketches_kernel(const C* sketches, unsigned parts, double* sums) {
  const unsigned at = blockIdx.x * kThreads + threadIdx.x;
  const unsigned first = at / kSketchValues * parts * kSketchValues + at % kSketchValues;
  C sum = 0;
#pragma unroll 16
  for (unsigned k = 0; k < parts; ++k) sum += sketches[first + k * kSketchValues];
  sums[at] += static_cast<double>(sum);
}

struct Cut {
  std::int64_t rows;  ///< rows per block
  std::int64_t blocks;
};

/// @param vectors  how many such vectors share the launch
Cut cut(const SketchedView& vector, std::int64_t vectors = 1) {
  static_assert(kMaxVectors <= kMaxSketches);
  const std::int64_t most = kMaxSketches / vectors;
  const std::int64_t all = std::max<std::int64_t>(1, vector.end_row() - vector.first_row());
  const std::int64_t rows = std::max(kLeastRows, (all + most - 1) / most);
  return {rows, (all + rows - 1) / rows};
}

void launch_summary(const SketchedView& vector, void* summary, void* scratch,
                    const PlanCheck& check, const PlanTable& table, cudaStream_t stream) {
  const Cut parts = cut(vector);
  const auto count = static_cast<int>(parts.blocks);
  with_dtype(vector.dtype, [&]<class T>(Type<T>) {
    using C = Compute<T>;
    using Reduce = ReduceShared<double, kThreads>;
    static_assert(sizeof(Reduce) <= sizeof(SketchShared<C>));
    C* const sketches = static_cast<C*>(scratch);
    auto* const squares = reinterpret_cast<double*>(sketches + parts.blocks * kSketchValues);
    auto* const finished = reinterpret_cast<unsigned*>(squares + parts.blocks);
    launch("sketch", sketch_kernel<T>,
           {.blocks = parts.blocks, .threads = kThreads, .shared = sizeof(SketchShared<C>)}, stream,
           vector, parts.rows, sketches, squares, finished, check);
    launch(
        "add_sketches", add_sketches_kernel<C>,
        {.blocks = kSketchValues / kWarp, .threads = kAddThreads, .shared = sizeof(AddShared<C>)},
        stream, static_cast<const C*>(sketches), static_cast<const double*>(squares), count,
        finished, static_cast<C*>(summary), check, table);
  });
}

}  // namespace

// -------------------------------------------------------------------------------------------------
// launchers

std::size_t sketch_scratch_bytes(const SketchedView& vector) {
  const std::size_t value = vector.dtype == DType::kFloat64 ? sizeof(double) : sizeof(float);
  return static_cast<std::size_t>(cut(vector).blocks) * (kSketchValues * value + sizeof(double)) +
         sizeof(unsigned);
}

void summarize(const SketchedView& vector, void* summary, void* scratch, cudaStream_t stream) {
  launch_summary(vector, summary, scratch, {}, {}, stream);
}

std::size_t sketches_scratch_bytes(const Vectors& vectors, std::int64_t first) {
  const Cut parts = cut({nullptr, vectors.columns, vectors.dtype, 0, first}, std::ssize(vectors.x));
  const std::size_t value = vectors.dtype == DType::kFloat64 ? sizeof(double) : sizeof(float);
  return vectors.x.size() * static_cast<std::size_t>(parts.blocks) * kSketchValues * value;
}

void accumulate_sketches(const Vectors& vectors, std::uint64_t seed, std::int64_t first,
                         double* sums, void* scratch, cudaStream_t stream) {
  const SketchedView view{nullptr, vectors.columns, vectors.dtype, seed, first};
  const std::int64_t n = std::ssize(vectors.x);
  const Cut parts = cut(view, n);
  const auto count = static_cast<unsigned>(parts.blocks);
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    using C = Compute<T>;
    static_assert(kSketchValues % kThreads == 0);
    launch("sketch_vectors", sketch_vectors_kernel<T>,
           {.blocks = n * parts.blocks, .threads = kThreads, .shared = sizeof(SketchShared<C>)},
           stream, row_table<kMaxVectors>(vectors.x), view, count, parts.rows,
           static_cast<C*>(scratch));
    launch("accumulate_sketches", accumulate_sketches_kernel<C>,
           {.blocks = n * (kSketchValues / kThreads), .threads = kThreads}, stream,
           static_cast<const C*>(scratch), count, sums);
  });
}

void summarize_for_check(const SketchedView& vector, const PlanCheck& check, const PlanTable& table,
                         void* scratch, cudaStream_t stream) {
  launch_summary(vector, table.rows + std::int64_t{check.rank} * table.row_values, scratch, check,
                 table, stream);
}

}  // namespace byzccl::kernels
