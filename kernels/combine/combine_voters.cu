// SPDX-License-Identifier: MIT
// Runs the coordinate-wise kernel on the vectors that participate, which only the device knows.

#include "kernels/combine/mix_lists.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/participants.cuh"
#include "kernels/launch.hpp"
#include "kernels/votes.hpp"

namespace byzccl::kernels {
namespace {

/// The arguments of combine_columns() that only the device can write. The mixes follow.
struct alignas(Mix) CentreJob {
  Window window;
  rules::Outcome unread;
};

__global__ void __launch_bounds__(kMaxVectors)
    list_centre_kernel(CountedVotes votes, int n, CentreJob* job, Mix* mixes) {
  const Participants& list = list_participants(votes.weights, n);
  const int count = votes.plans[list.count].ranks == 0 ? n : list.count;
  const int k = static_cast<int>(threadIdx.x);
  if (k < count) {
    mixes[k].count = 0;
    append(count == n ? k : list.vector[k], 1, mixes[k]);
    finish(0, 1, false, mixes[k]);
  }
  if (k == 0) *job = {votes.plans[count].window, {}};
}

}  // namespace

std::size_t centre_scratch_bytes(int n) { return sizeof(CentreJob) + mix_bytes(n); }

void centre_of_voters(const CountedVotes& votes, const Vectors& vectors, void* scratch,
                      void* centre, cudaStream_t stream) {
  if (vectors.columns == 0) return;
  const int n = static_cast<int>(vectors.x.size());
  auto* const job = static_cast<CentreJob*>(scratch);
  auto* const mixes = reinterpret_cast<Mix*>(job + 1);
  launch("list_centre", list_centre_kernel,
         {.threads = static_cast<unsigned>((n + 31) / 32 * 32), .shared = sizeof(Participants)},
         stream, votes, n, job, mixes);
  combine_columns(vectors, {.rows = n}, mixes, &job->unread, centre, stream, &job->window);
}

}  // namespace byzccl::kernels
