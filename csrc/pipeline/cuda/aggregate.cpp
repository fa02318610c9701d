// SPDX-License-Identifier: MIT
#include <byzccl/cuda.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rules/grid.hpp>
#include <cstddef>
#include <utility>
#include <vector>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "csrc/pipeline/decide.hpp"
#include "csrc/pipeline/local_plan.hpp"
#include "kernels/launch.hpp"

namespace byzccl::cuda {
namespace {

// If the partial sums of all shards need more bytes than this, shards are processed one by one.
constexpr std::size_t kPartialBytes = std::size_t{256} << 20;

void check_aligned(const void* pointer, DType dtype) {
  BYZCCL_CHECK(reinterpret_cast<std::uintptr_t>(pointer) % size_of(dtype) == 0,
               "aggregate on a CUDA device needs vectors aligned to their elements of ",
               size_of(dtype), " bytes, got ", pointer);
}

/// A copy of the previous output [d], or zeros if any element is not finite. The check runs on the
/// device.
std::shared_ptr<void> finite_or_zeros(const void* previous, std::int64_t d, DType dtype,
                                      CUstream_st* stream) {
  const auto copy = allocate(static_cast<std::size_t>(d) * size_of(dtype), stream);
  const auto memory = allocate(sizeof(rules::DigestSums), stream);
  auto* const sums = static_cast<rules::DigestSums*>(memory.get());
  check(cudaMemsetAsync(sums, 0, sizeof *sums, stream), "cudaMemsetAsync");
  kernels::digest(previous, d, dtype, sums, copy.get(), stream);
  kernels::clear_odd(copy.get(), d, dtype, sums, stream);
  return copy;
}

/// The columns of shard k.
Rows shard_of(const Rows& rows, const rules::Grid& grid, int k, std::vector<const void*>& x) {
  const std::size_t first = static_cast<std::size_t>(grid.first_column(k)) * size_of(rows.dtype);
  x.clear();
  for (const void* const row : rows.x) x.push_back(static_cast<const std::byte*>(row) + first);
  return {x, grid.columns(k), rows.dtype};
}

/// decide() over vectors on the device: the sums of all shards come from one pass, or from one pass
/// each where the scratch would be too large.
Selection decide_on(CUstream_st* stream, const Plan& plan, const Votes& votes, const Rows& rows,
                    Device& device) {
  const rules::Grid grid = rules::grid(rows.columns, votes.ranks);
  const auto measure = [&](Squares squares, const rules::Decision& decision) -> Sums {
    const bool norms = squares == Squares::kNorms;
    const auto pass = [&](const Rows& part, int shards, double* sums) {
      if (norms) return shard_norms(plan, part, grid.tile, shards, sums, stream);
      shard_distances(plan, decision, part, grid.tile, shards, sums, stream);
    };
    const std::size_t count = sums_count(plan, squares);
    std::shared_ptr<void> memory =
        device.allocate(static_cast<std::size_t>(grid.n) * count * sizeof(double));
    double* const sums = static_cast<double*>(memory.get());
    const std::size_t scratch =
        norms ? kernels::norm_scratch_bytes(plan.n, rows.columns, grid.tile)
              : kernels::distance_scratch_bytes(plan.lines, rows.columns, grid.tile);
    if (scratch <= kPartialBytes) {
      pass(rows, grid.n, sums);
    } else {
      std::vector<const void*> x;
      for (int k = 0; k < grid.n; ++k) {
        pass(shard_of(rows, grid, k, x), 1, sums + static_cast<std::size_t>(k) * count);
      }
    }
    return {std::move(memory), grid.n};
  };
  Phases unreported;  // discarded: timing would synchronize the stream
  return decide(plan, votes, rows.dtype, device, measure, unreported);
}

}  // namespace

class Explained::State {
 public:
  Rule rule;
  std::int64_t d;
  std::unique_ptr<Device> device;
  Selection selection;
};

Explained::Explained(std::shared_ptr<const State> state) : state_(std::move(state)) {}

Report Explained::read() const {
  Report report;
  report.algorithm = "local";
  report.d = state_->d;
  state_->selection.describe(state_->rule, *state_->device, report);
  return report;
}

Explained explain(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
                  void* out, CUstream_st* stream, const Caller& caller) {
  const Votes votes = local_votes(x.size(), caller);
  const Plan plan = local_plan(x, d, rule, votes, caller);
  for (const void* row : x) check_aligned(row, dtype);
  check_aligned(out, dtype);
  check_aligned(caller.previous, dtype);
  std::vector<const void*> vectors = votes.pick(x);
  std::shared_ptr<void> previous;
  if (plan.needs_previous && caller.previous != nullptr) {
    previous = finite_or_zeros(caller.previous, d, dtype, stream);
    vectors.push_back(previous.get());
  }
  const Rows rows{vectors, d, dtype};
  std::unique_ptr<Device> device = make_device(stream);
  Selection selection = decide_on(stream, plan, votes, rows, *device);
  if (out != nullptr && d > 0) device->combine(plan, selection.decision(), rows, out);
  return Explained(std::make_shared<const Explained::State>(
      Explained::State{rule, d, std::move(device), std::move(selection)}));
}

void aggregate(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out, CUstream_st* stream, const Caller& caller) {
  check_output(out, d);
  explain(x, d, dtype, rule, out, stream, caller);
}

}  // namespace byzccl::cuda
