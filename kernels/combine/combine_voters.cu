// SPDX-License-Identifier: MIT
// Runs the coordinate-wise kernel on the vectors that participate, which only the device knows.

#include <algorithm>

#include "kernels/combine/combine_columns.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/participants.cuh"
#include "kernels/votes.hpp"

namespace byzccl::kernels {
namespace {

/// The arguments of combine_block(), which only the device can write.
struct CentreJob {
  RowTable<kMaxRows> rows;
  ColumnJob job;
  rules::Outcome unread;
};

__global__ void __launch_bounds__(kMaxVectors)
    list_centre_kernel(CountedVotes votes, const __grid_constant__ RowTable<kMaxRows> vectors,
                       int n, std::int64_t columns, CentreJob* listed) {
  const Participants& list = list_participants(votes.weights, n);
  const int count = votes.plans[list.count].ranks == 0 ? n : list.count;
  const int k = static_cast<int>(threadIdx.x);
  if (k < count) listed->rows.x[k] = vectors.x[count == n ? k : list.vector[k]];
  if (k != 0) return;
  listed->job = {
      .window = votes.plans[count].window, .columns = columns, .outcome = &listed->unread};
  listed->unread = {};
}

/// The host does not know the number of rows, so they are sorted in shared memory.
template <class T, class W>
__global__ void __launch_bounds__(ColumnBlock<W, 0>::kThreads)
    centre_kernel(const CentreJob* listed, T* centre) {
  const ColumnJob job = listed->job;
  combine_block<T, W, 0, ColumnUse::kWindow>(
      listed->rows, job, [&](const auto& result, std::int64_t column, std::int64_t count) {
        kernels::store(result, centre + column, count);
      });
}

}  // namespace

std::size_t centre_scratch_bytes() { return sizeof(CentreJob); }

void centre_of_voters(const CountedVotes& votes, const Vectors& vectors, void* scratch,
                      void* centre, cudaStream_t stream) {
  if (vectors.columns == 0) return;
  const int n = static_cast<int>(vectors.x.size());
  auto* const listed = static_cast<CentreJob*>(scratch);
  launch("list_centre", list_centre_kernel,
         {.threads = static_cast<unsigned>((n + 31) / 32 * 32), .shared = sizeof(Participants)},
         stream, votes, row_table<kMaxRows>(vectors.x), n, vectors.columns, listed);
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    using W = WideWord<Compute<T>>;
    const int width = ColumnBlock<W, 0>::width(n);
    launch("centre_of_voters", centre_kernel<T, W>,
           {.blocks = std::min((vectors.columns + width - 1) / width, kMaxBlocks),
            .threads = ColumnBlock<W, 0>::kThreads,
            .shared = sizeof(ColumnShared<W, 0>)},
           stream, listed, static_cast<T*>(centre));
  });
}

}  // namespace byzccl::kernels
