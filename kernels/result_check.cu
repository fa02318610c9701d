// SPDX-License-Identifier: MIT
// One launch reads the results of many buckets. A thread block digests a share of one result, and
// sketches a share of this rank's piece of it. Thread c owns cell c and fetches the columns that
// belong there, so the sketch needs neither shared memory nor a barrier. The CPU version is
// csrc/collective/checks/result_checker.cpp.

#include "kernels/result_check.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/rules/digest.hpp>

#include "kernels/completion.cuh"
#include "kernels/device/block.cuh"
#include "kernels/device/elements.cuh"
#include "kernels/device/launch_kernel.cuh"

namespace byzccl::kernels {
namespace {

using rules::CheckedBlock;
using rules::kSumCells;

// -------------------------------------------------------------------------------------------------
// kernels

constexpr int kReadThreads = kSumCells;
/// As for the sketch, these thread blocks keep 4 MiB in flight.
constexpr std::size_t kReaders = 512;
constexpr std::size_t kLeastBytesOfReader = std::size_t{32} << 10;

/// The CheckedBlocks of one launch. A reader is a thread block of read_results_kernel().
struct ReadJobs {
  static constexpr int kMost = 28;

  CheckedBlock at[kMost];
  int first_reader[kMost + 1];
  int count;
  int sums;  ///< So many of them have evidence.
};
static_assert(sizeof(ReadJobs) + 4 * sizeof(void*) <= 4096,
              "the arguments exceed the size that every CUDA version allows a kernel");

struct ReadTotals {
  double squares;
  std::uint64_t digest;
};

struct AddReadTotals {
  __device__ ReadTotals operator()(const ReadTotals& a, const ReadTotals& b) const {
    return {a.squares + b.squares, a.digest + b.digest};
  }
};

/// What one reader has found.
struct ReadPart {
  double cells[kSumCells];
  ReadTotals totals;
};

/// The sum over all threads of all readers depends only on the bytes, and not on their alignment.
__device__ std::uint64_t digest_share(const CheckedBlock& block, int reader, int readers) {
  using Unit = BFloat16;  // It has the least size and alignment of all dtypes.
  using Words = Pack<std::uint64_t, rules::kDigestWords>;
  constexpr int V = kWidest<Unit>;
  constexpr int kLoads = 4;
  constexpr std::int64_t kApart = std::int64_t{kReadThreads} * V;
  const auto* const x = static_cast<const Unit*>(block.data);
  const auto units = static_cast<std::int64_t>(block.bytes / sizeof(Unit));
  std::uint64_t digest = 0;
  const auto add = [&](const Words& words, std::int64_t unit) {
    const auto index = static_cast<std::uint64_t>(unit);
    digest += rules::digest_term(words.value[0], index);
    digest += rules::digest_term(words.value[1], index + 1);
  };
  const std::int64_t stride = readers * kApart;
  std::int64_t at = reader * kApart + std::int64_t{threadIdx.x} * V;
  for (; is_aligned<Words>(x) && at + (kLoads - 1) * stride + V <= units; at += kLoads * stride) {
    Words words[kLoads];
#pragma unroll
    for (int k = 0; k < kLoads; ++k) words[k] = load_whole<Words>(x + at + k * stride);
#pragma unroll
    for (int k = 0; k < kLoads; ++k) add(words[k], at + k * stride);
  }
  for (; at < units; at += stride) add(std::bit_cast<Words>(load<Unit, V>(x + at, units - at)), at);
  return digest;
}

/// Returns this thread's cell of every `readers`-th row, and adds to `squares`.
template <class T>
__device__ double sketch_share(const rules::SketchedView& piece, int reader, int readers,
                               double& squares) {
  using C = Compute<T>;
  using rules::kSignWords;
  constexpr int kLoads = rules::kSketchValues / kSumCells;
  static_assert(kSumCells % kSignWords == 0, "a thread's columns must share one word of signs");
  const std::uint64_t seed = piece.step == nullptr
                                 ? piece.seed
                                 : rules::bucket_seed(piece.seed, *piece.step, piece.bucket);
  double cell = 0;
  for (std::int64_t row = piece.first_row() + reader; row < piece.end_row(); row += readers) {
    const auto offset = static_cast<unsigned>(rules::row_offset(seed, row));
    const unsigned column = (threadIdx.x - offset) % kSumCells;
    const std::int64_t first = row * rules::kSketchValues + column - piece.first;
    T values[kLoads] = {};
#pragma unroll
    for (int k = 0; k < kLoads; ++k) {
      const std::int64_t at = first + std::int64_t{k} * kSumCells;
      if (at >= 0 && at < piece.columns) values[k] = static_cast<const T*>(piece.x)[at];
    }
    const std::uint64_t two =
        rules::sign_words(seed, row, static_cast<int>(column % kSignWords / 2));
    const auto signs = static_cast<std::uint32_t>(two >> column % 2 * 32) >> column / kSignWords;
    C sum = 0;
    C square = 0;
#pragma unroll
    for (int k = 0; k < kLoads; ++k) {
      const C value = to_compute(values[k]);
      sum += (signs >> k * kSumCells / kSignWords & 1) != 0 ? -value : value;
      square = fused(value, value, square);
    }
    cell += static_cast<double>(sum);
    squares += static_cast<double>(square);
  }
  return cell;
}

/// Writes parts [readers].
__global__ void __launch_bounds__(kReadThreads, 4)
    read_results_kernel(const __grid_constant__ ReadJobs jobs, ReadPart* parts) {
  int job = 0;
  while (jobs.first_reader[job + 1] <= static_cast<int>(blockIdx.x)) ++job;
  const int reader = static_cast<int>(blockIdx.x) - jobs.first_reader[job];
  const int readers = jobs.first_reader[job + 1] - jobs.first_reader[job];
  ReadTotals own{0, digest_share(jobs.at[job], reader, readers)};
  if (job < jobs.sums) {
    const rules::SketchedView& piece = jobs.at[job].piece;
    double& cell = parts[blockIdx.x].cells[threadIdx.x];
    if (piece.dtype == DType::kFloat32) {
      cell = sketch_share<float>(piece, reader, readers, own.squares);
    } else if (piece.dtype == DType::kBFloat16) {
      cell = sketch_share<BFloat16>(piece, reader, readers, own.squares);
    } else if (piece.dtype == DType::kFloat16) {
      cell = sketch_share<Float16>(piece, reader, readers, own.squares);
    } else {
      cell = sketch_share<double>(piece, reader, readers, own.squares);
    }
  }
  own = reduce_block<kReadThreads>(own, AddReadTotals());
  if (threadIdx.x == 0) parts[blockIdx.x].totals = own;
}

/// Each thread block adds up the parts of one job, into digests [jobs] and sums [jobs.sums].
__global__ void __launch_bounds__(kReadThreads)
    collect_evidence_kernel(const __grid_constant__ ReadJobs jobs, const ReadPart* parts,
                            std::uint64_t* digests, rules::SumEvidence* sums) {
  const auto job = static_cast<int>(blockIdx.x);
  const int first = jobs.first_reader[job];
  const int end = jobs.first_reader[job + 1];
  ReadTotals totals{0, 0};
  for (int k = first + static_cast<int>(threadIdx.x); k < end; k += kReadThreads) {
    totals = AddReadTotals()(totals, parts[k].totals);
  }
  totals = reduce_block<kReadThreads>(totals, AddReadTotals());
  if (threadIdx.x == 0) digests[job] = totals.digest;
  if (job >= jobs.sums) return;

  const CheckedBlock& block = jobs.at[job];
  rules::SumEvidence& evidence = sums[job];
  double cell = 0;
#pragma unroll 16
  for (int k = first; k < end; ++k) cell += parts[k].cells[threadIdx.x];
  evidence.residual[threadIdx.x] = -cell;
  const BlockTeam team;
  team.once([&] {
    evidence.terms = evidence.limit = evidence.range = evidence.squares = 0;
    rules::count_result(block.shape, block.piece.columns, totals.squares, evidence);
  });
  rules::add_own_term(team, block, evidence, shared_memory<rules::LaneMaxima>());
}

constexpr int kRecordThreads = rules::LaneMaxima::kLanes;

__global__ void __launch_bounds__(kRecordThreads)
    complete_record_kernel(const __grid_constant__ rules::ResultCheck check,
                           const std::uint64_t* digests, int blocks, const unsigned* aborted,
                           unsigned* count, CompletionSum* sum) {
  const BlockTeam team;
  team.once([&] { *sum = next_completion(check.ranks, aborted, count); });
  rules::complete_record(team, check, sum->value, digests, blocks);
}

__global__ void __launch_bounds__(kRecordThreads)
    judge_records_kernel(const __grid_constant__ rules::ResultCheck check, CompletionSum* sum) {
  const bool has_verdict =
      rules::judge_records(BlockTeam{}, check, sum->wanted, shared_memory<rules::LaneMaxima>());
  if (threadIdx.x != 0) return;
  sum->value = has_verdict && !check.fails() ? sum->wanted : 0;
  if (check.fails()) sum->cause = static_cast<unsigned>(check.verdict->finding);
  sum->discards = check.verdict->discards;
}

/// Returns the jobs from blocks[first] on, and divides the readers among them by their bytes.
ReadJobs jobs_from(std::span<const CheckedBlock> blocks, int first, int sums) {
  ReadJobs jobs{};
  jobs.count = std::min(static_cast<int>(blocks.size()) - first, ReadJobs::kMost);
  jobs.sums = std::clamp(sums - first, 0, jobs.count);
  std::copy_n(blocks.begin() + first, jobs.count, jobs.at);
  const auto bytes_of = [&](int job) {
    const rules::SketchedView& piece = jobs.at[job].piece;
    return jobs.at[job].bytes + (job < jobs.sums ? piece.columns * size_of(piece.dtype) : 0);
  };
  std::size_t total = 0;
  for (int job = 0; job < jobs.count; ++job) total += bytes_of(job);
  const std::size_t each = std::max(kLeastBytesOfReader, total / kReaders);
  for (int job = 0; job < jobs.count; ++job) {
    const int readers = std::max(1, static_cast<int>(bytes_of(job) / each));
    jobs.first_reader[job + 1] = jobs.first_reader[job] + readers;
  }
  return jobs;
}

}  // namespace

// -------------------------------------------------------------------------------------------------
// launchers

std::size_t read_results_scratch_bytes(std::span<const CheckedBlock> blocks, int sums) {
  int readers = 1;
  for (int first = 0; first < std::ssize(blocks); first += ReadJobs::kMost) {
    const ReadJobs jobs = jobs_from(blocks, first, sums);
    readers = std::max(readers, jobs.first_reader[jobs.count]);
  }
  return readers * sizeof(ReadPart);
}

void read_results(const rules::ResultCheck& check, std::span<const CheckedBlock> blocks,
                  std::uint64_t* digests, void* scratch, cudaStream_t stream) {
  constexpr std::size_t kShared = sizeof(ReduceShared<ReadTotals, kReadThreads>);
  auto* const parts = static_cast<ReadPart*>(scratch);
  for (int first = 0; first < std::ssize(blocks); first += ReadJobs::kMost) {
    const ReadJobs jobs = jobs_from(blocks, first, check.sums);
    launch("read_results", read_results_kernel,
           {.blocks = jobs.first_reader[jobs.count], .threads = kReadThreads, .shared = kShared},
           stream, jobs, parts);
    launch("collect_evidence", collect_evidence_kernel,
           {.blocks = jobs.count,
            .threads = kReadThreads,
            .shared = std::max(kShared, sizeof(rules::LaneMaxima))},
           stream, jobs, static_cast<const ReadPart*>(parts), digests + first,
           jobs.sums > 0 ? &check.evidence(0, first) : nullptr);
  }
}

void complete_record(const rules::ResultCheck& check, std::span<const std::uint64_t> digests,
                     const unsigned* aborted, unsigned* count, CompletionSum* sum,
                     cudaStream_t stream) {
  launch("complete_record", complete_record_kernel, {.threads = kRecordThreads}, stream, check,
         digests.data(), static_cast<int>(digests.size()), aborted, count, sum);
}

void judge_records(const rules::ResultCheck& check, CompletionSum* sum, cudaStream_t stream) {
  launch("judge_records", judge_records_kernel,
         {.threads = kRecordThreads, .shared = sizeof(rules::LaneMaxima)}, stream, check, sum);
}

}  // namespace byzccl::kernels
