// SPDX-License-Identifier: MIT
// Host functions that all ranks of a fused all-reduce evaluate identically: which rules fuse, how
// rows and pairs are laid out, and which rank stalls a ring.

#include "kernels/fused/fused_memory.hpp"

#include <algorithm>
#include <set>
#include <string>

#include "kernels/distances/pairwise_registers.cuh"
#include "support/catch.hpp"
#include "support/stack.hpp"

namespace byzccl::kernels::fused_memory_test {
namespace {

bool does_fuse(const std::string& rule, int n, DType dtype = DType::kFloat32) {
  return fuses(plan(Rule::parse(rule), n), dtype);
}

TEST_CASE("rules fuse as far as registers hold the lines of D") {
  CHECK(does_fuse("krum(f=1)", 16));
  CHECK(!does_fuse("krum(f=1)", 17));
  CHECK(does_fuse("cge(f=1)", 15));
  CHECK(!does_fuse("cge(f=1)", 16));  // the norms need one more row
  CHECK(does_fuse("clipped_mean(f=1)", 15));
  CHECK(!does_fuse("clipped_mean(f=1)", 16));
  CHECK(does_fuse("krum(f=1)", 8, DType::kFloat64));
  CHECK(!does_fuse("krum(f=1)", 9, DType::kFloat64));
  CHECK(does_fuse("median", 16, DType::kFloat64));
  CHECK(does_fuse("mean", 16, DType::kFloat64));
  CHECK(does_fuse("bucketing(s=2)+median", 16, DType::kFloat64));
  CHECK(!does_fuse("nnm+median", 9, DType::kFloat64));
}

TEST_CASE("rules fuse unless their D is of something else than the vectors as they come") {
  for (const char* rule : {"nnm+krum(f=1)", "bulyan(f=1)", "multi_bulyan(f=1)", "nnm+median",
                           "bucketing(s=2)+mean", "bucketing(s=2)+median"}) {
    CAPTURE(rule);
    CHECK(does_fuse(rule, 8));
  }
  for (const char* rule : {"clip(tau=1)+mean", "arc+mean", "bucketing(s=2)+krum(f=0)",
                           "bucketing(s=2)+nnm+median", "monna(f=1)", "aksel(f=1)"}) {
    CAPTURE(rule);
    CHECK(!does_fuse(rule, 8));
  }
}

template <class T, int N>
void check_rows(DType dtype) {
  if constexpr (N <= kRegisterRows<Compute<T>>) {
    // Columns must be divided among threads in the same way, or the bits differ.
    constexpr int kKernel[] = {8, 14, 16};
    const int rows = kernel_rows(N, dtype);
    CHECK(std::count(std::begin(kKernel), std::end(kKernel), rows) == 1);
    CHECK(rows >= N);
    const int wide = rows == 8    ? kRowColumns<T, 8>
                     : rows == 14 ? kRowColumns<T, 14>
                                  : kRowColumns<T, 16>;
    CHECK(wide == kRowColumns<T, N>);
    check_rows<T, N + 1>(dtype);
  }
}

TEST_CASE("the kernel of more rows shares columns as that of as many rows as there are") {
  check_rows<float, 2>(DType::kFloat32);
  check_rows<Float16, 2>(DType::kFloat16);
  check_rows<BFloat16, 2>(DType::kBFloat16);
  check_rows<double, 2>(DType::kFloat64);
}

TEST_CASE("each pair of D has one of its own among the kernel's rows") {
  for (const int N : {8, 14, 16}) {
    for (int ranks = 1; ranks <= N; ++ranks) {
      for (int lines = ranks; lines <= std::min(N, ranks + 1); ++lines) {
        for (int i = 0; i < lines; ++i) {
          for (int j = i + 1; j < lines; ++j) {
            const int last = j == ranks ? N - 1 : j;
            REQUIRE(pair_in_kernel(rules::pair_index(i, j, lines), lines, ranks, N) ==
                    rules::pair_index(i, last, N));
          }
        }
      }
    }
  }
}

TEST_CASE("a fault is a word that is not 0") {
  for (const WaitPoint phase :
       {WaitPoint::kReady, WaitPoint::kPass, WaitPoint::kSums, WaitPoint::kDone}) {
    for (int rank = 0; rank < kFusedRanks; ++rank) {
      for (const bool aborted : {false, true}) {
        const unsigned word = Fault{phase, rank, aborted}.word();
        const Fault fault = Fault::of(word);
        CHECK(word != 0);
        CHECK(fault.phase == phase);
        CHECK(fault.rank == rank);
        CHECK(fault.aborted == aborted);
      }
    }
  }
}

TEST_CASE("a channel is held up by the neighbour that owes it something") {
  const unsigned most = ~0u;  // counters wrap around
  CHECK(Channel{.stored = most, .received = most, .awaited = Neighbor::kLeft}.held_up_by() ==
        Neighbor::kLeft);
  CHECK(Channel{.stored = 0, .received = most, .awaited = Neighbor::kLeft}.held_up_by() ==
        Neighbor::kNone);
  CHECK(Channel{.freed = most, .sent = 1, .awaited = Neighbor::kRight}.held_up_by() ==
        Neighbor::kRight);
  CHECK(Channel{.freed = 0, .sent = 1, .awaited = Neighbor::kRight}.held_up_by() ==
        Neighbor::kNone);
  CHECK(Channel{.freed = most, .sent = 1}.held_up_by() == Neighbor::kNone);
}

TEST_CASE("the parts of a call's memory do not overlap, and slots lie behind the control block") {
  for (const int n : {1, 3, 8}) {
    for (const std::int64_t d : {0, 1, 100'000}) {
      for (const FusedShape shape :
           {FusedShape::kSharded, FusedShape::kRing, FusedShape::kOneShot}) {
        const bool krum = n >= 3 && d != 1;  // Krum decides in each block, MDA in a separate kernel
        const Plan plan = byzccl::plan(Rule::parse(krum ? "krum(f=0)" : "mda(f=0)"), n);
        const FusedColumns columns(plan, d, shape, n - 1);
        const FusedMemory at = fused_memory(plan, columns, DType::kFloat32, shape, 5, 100);
        const std::size_t rows = static_cast<std::size_t>(n * at.stride) * sizeof(float);
        CHECK(at.stride >= columns.strips.columns);
        CHECK(at.partials >= rows);
        CHECK(at.tiles >= at.partials);
        CHECK(at.blocks >= at.tiles);
        CHECK(at.bytes == at.blocks + (krum ? 5 : 1) * at.block_bytes);
        CHECK(at.mix + 100 <= at.block_bytes);
        for (const std::size_t offset : {at.partials, at.tiles, at.blocks, at.bytes}) {
          CHECK(offset % 64 == 0);
        }
      }
    }
  }
  PeerControl* const control = nullptr;
  CHECK(sizeof(PeerControl) % 64 == 0);
  CHECK(slot_of(control, 1, 3) == reinterpret_cast<void*>(sizeof(PeerControl) + 3 * kSlotBytes));
}

}  // namespace
}  // namespace byzccl::kernels::fused_memory_test
