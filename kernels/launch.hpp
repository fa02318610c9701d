// SPDX-License-Identifier: MIT
// The entry points of the kernels, which take raw device pointers, sizes and a stream. No function
// here synchronises, allocates, or reads a decision back to the host. Every call throws CudaError
// if a launch fails.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/budget.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/digest.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/share.hpp>
#include <byzccl/rules/sketch.hpp>
#include <cstddef>
#include <cstdint>
#include <span>

namespace byzccl::kernels {

/// The factors of clip or arc for the first `count` vectors, in device memory; null: none. Each
/// product is rounded to the compute type. A negative factor makes its vector not finite.
struct Scales {
  const double* factors = nullptr;
  int count = 0;
};

/// Vectors in device memory. They need only be aligned to the size of an element.
struct Vectors {
  /// A host array of n device pointers, followed by the previous output's if a row of W or D uses
  /// it.
  std::span<const void* const> x;
  std::int64_t columns = 0;
  DType dtype = DType::kFloat32;
  Scales scales = {};  ///< only for pairwise_distances()
};

/// Rows of y = W x that kernels compute, in the compute type: float64 for float64 vectors, else
/// float32.
struct Formed {
  void* data = nullptr;  ///< [rows, stride]
  std::int64_t stride = 0;
  std::int64_t columns = 0;  ///< in use, at most stride
};

// -------------------------------------------------------------------------------------------------
// distances

/// Bytes of scratch that pairwise_distances() needs.
std::size_t distance_scratch_bytes(int rows, std::int64_t columns, std::int64_t tile);

/// Writes sums [shards, pairs]: the float64 sums of squared differences between rows over each
/// shard's columns, added in the order of docs/rules.md, section 1. Pairs are indexed by
/// rules::pair_index. The columns are split into tiles of `tile` columns, a multiple of 1024, and
/// the tiles into shards as in rules::Grid. The last row may be null, which means the zero vector,
/// and may be an extra row beyond kMaxVectors. Non-finite values propagate.
void pairwise_distances(const Vectors& rows, std::int64_t tile, int shards, double* sums,
                        void* scratch, cudaStream_t stream);

/// The same for the squared norms of the rows: sums [shards, rows].
std::size_t norm_scratch_bytes(int rows, std::int64_t columns, std::int64_t tile);
void norms(const Vectors& rows, std::int64_t tile, int shards, double* sums, void* scratch,
           cudaStream_t stream);

/// Whether pairwise_distances() adds the columns of so many 16-bit rows as it does in float32.
bool has_order_of_float32(int rows);

/// Computes sums [grid.n, count] from partials [tiles, per_tile, count]: a shard's tiles are added
/// in ascending order, each the sum of its parts in ascending order.
void add_tiles(const double* partials, const rules::Grid& grid, int per_tile, std::int64_t count,
               double* sums, cudaStream_t stream);

/// total [count] += the sum of shards [shard_count, count], added in ascending order first.
void add_shards(const double* shards, int shard_count, std::int64_t count, double* total,
                cudaStream_t stream);

/// Computes decision.scales from the squared norms [n], and updates the norms to those of the
/// scaled rows.
void scale(const Plan& plan, double* norms, const rules::Decision& decision, cudaStream_t stream);

/// Computes D [lines, n] from pairs [shards, pairs] of `lines` >= n rows, adding the shards in
/// ascending order. A negative or non-finite sum becomes +inf.
void spread(const double* pairs, int shards, int lines, int n, double* distances,
            cudaStream_t stream);

// -------------------------------------------------------------------------------------------------
// sketches

/// Bytes of scratch that summarize() needs, 16-byte aligned.
std::size_t sketch_scratch_bytes(const rules::SketchedView& vector);

/// Writes summary [rules::kSummaryValues] of the vector's compute type, in one read of the vector.
void summarize(const rules::SketchedView& vector, void* summary, void* scratch,
               cudaStream_t stream);

/// Bytes of scratch that accumulate_sketches() needs.
std::size_t sketches_scratch_bytes(const Vectors& vectors, std::int64_t first);

/// Adds the sketches of 1 to kMaxVectors vectors to sums [vectors, rules::kSketchValues], in two
/// launches. `seed` and `first` are as in rules::SketchedView.
void accumulate_sketches(const Vectors& vectors, std::uint64_t seed, std::int64_t first,
                         double* sums, void* scratch, cudaStream_t stream);

// -------------------------------------------------------------------------------------------------
// selection

/// Decides by the plan's rule, in one block: rules::select() on the device.
///
/// @param distances  in device memory; not read unless plan.needs_distances
/// @param decision   views into device memory of decision_bytes(plan) bytes, 8-byte aligned
/// @param scratch    rules::select_scratch_bytes(plan) bytes of device memory, 8-byte aligned; in
///                   use until the kernel has finished
/// @param chosen     if it is set, the kernel uses this plan of the same rule instead, which an
///                   earlier kernel has written. It does nothing if that plan has no vectors
void select(const Plan& plan, const rules::Distances& distances, const rules::Decision& decision,
            void* scratch, cudaStream_t stream, const Plan* chosen = nullptr);

/// Runs rules::apply_budget() after select(). If only the device knows which vectors participate,
/// `chosen` is as in select(), and counted [plan.n] has their weights.
void apply_budget(const Plan& plan, const rules::BudgetCall& call, const double* D,
                  const rules::Decision& decision, cudaStream_t stream,
                  const Plan* chosen = nullptr, const double* counted = nullptr);

/// Applies `weights` [ranks], which are positive and in host memory, to the single row of W.
void weigh(std::span<const double> weights, const rules::Decision& decision, cudaStream_t stream);

/// *share = rules::take_share(), on the device.
void take_share(int ranks, const rules::Decision& decision, const rules::ShareOf& whose,
                rules::Share* share, cudaStream_t stream);

// -------------------------------------------------------------------------------------------------
// rows of W

/// Bytes of device memory for the vector lists (Mix) of `rows` rows, 8-byte aligned.
std::size_t mix_bytes(int rows);

/// Lists the vectors of non-zero weight in each of the plan.rows rows of W. If the outcome gives
/// the previous output weight, it is listed as vector plan.ranks. Without `has_previous` it counts
/// as zeros and is not listed.
void list_selected(const Plan& plan, const rules::Decision& decision, bool has_previous,
                   void* mixes, cudaStream_t stream);

/// Lists the vectors of each of the plan.n rows that bucketing and scaling produce, between which D
/// is measured. With `has_previous`, row plan.n is a copy of vector plan.ranks. `scales` is null
/// until the norms are known.
void list_formed(const Plan& plan, const double* scales, bool has_previous, void* mixes,
                 cudaStream_t stream);

/// Computes the listed rows over columns [first_column, first_column + y.columns) into y. Absent
/// rows are +inf.
void form_rows(const Vectors& vectors, std::int64_t first_column, const void* mixes, int rows,
               const Formed& y, cudaStream_t stream);

// -------------------------------------------------------------------------------------------------
// combiners

/// Writes the first listed row to out [columns], or NaN if the outcome failed closed or the row is
/// absent. `out` may be one of the vectors; otherwise it overlaps none.
void weighted_sum(const Vectors& vectors, const void* mixes, const rules::Outcome* outcome,
                  void* out, cudaStream_t stream);

/// The same for 16-bit vectors and a result in float32, which overlaps none of them. It has the
/// bits that the vectors would give after a conversion to float32.
void wide_sum(const Vectors& vectors, const void* mixes, const rules::Outcome* outcome, float* out,
              cudaStream_t stream);

/// Acts as list_selected() and weighted_sum() for a plan of one vector, in one launch.
void weigh_vector(const Vectors& vectors, const rules::Decision& decision, void* out,
                  cudaStream_t stream);

/// Applies `window` to each sorted column, writes out [vectors.columns], and adds to
/// outcome->nan_columns.
///
/// @param mixes   the rows of W, each absent or a copy of a vector. If it is null, the rows are the
///                vectors, and the outcome's decision is not read
/// @param chosen  if it is set, the kernel uses this window instead, which an earlier kernel has
///                written. It requires `mixes`
void combine_columns(const Vectors& vectors, const Window& window, const void* mixes,
                     rules::Outcome* outcome, void* out, cudaStream_t stream,
                     const Window* chosen = nullptr);

/// The maximum number of rows, and of vectors, that combine_mixes() supports.
inline constexpr int kMaxMixed = 16;

/// Acts as combine_columns() for any rows of W, and reads the vectors only once.
void combine_mixes(const Vectors& vectors, const Window& window, const void* mixes,
                   rules::Outcome* outcome, void* out, cudaStream_t stream);

/// The same for more vectors. `scratch` has many_mixes_scratch_bytes(), and is 16-byte aligned.
std::size_t many_mixes_scratch_bytes();
void combine_many_mixes(const Vectors& vectors, const Plan& plan, const rules::Decision& decision,
                        const void* mixes, void* scratch, void* out, cudaStream_t stream);

// -------------------------------------------------------------------------------------------------
// previous outputs

/// Adds the checksum terms of x [columns] to *sums, which is in device memory and must start at
/// zero. Also copies x to `copy` unless that is null.
void digest(const void* x, std::int64_t columns, DType dtype, rules::DigestSums* sums, void* copy,
            cudaStream_t stream);

/// Zeroes x [columns] if *sums counts a non-finite element.
void clear_odd(void* x, std::int64_t columns, DType dtype, const rules::DigestSums* sums,
               cudaStream_t stream);

}  // namespace byzccl::kernels
