// SPDX-License-Identifier: MIT
// Tests that the PTX interpreter computes correctly and detects what a kernel must not do.

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <string>
#include <vector>

#include "ptx_on_cpu/grid.hpp"
#include "ptx_on_cpu/parse.hpp"
#include "support/catch.hpp"

namespace {

using namespace ptx_on_cpu;

constexpr unsigned kThreads = 64;

/// Device memory with one value per thread. It is zeroed unless `fresh`.
class Output {
 public:
  explicit Output(bool fresh = false)
      : values_(static_cast<std::uint32_t*>(allocate(kThreads * sizeof(std::uint32_t)))) {
    if (!fresh) set_bytes(values_, 0, kThreads * sizeof(std::uint32_t));
  }
  ~Output() { release(values_); }
  Output(const Output&) = delete;
  Output& operator=(const Output&) = delete;

  /// Runs a kernel in which `%rd1` points to the thread's value and `%r1` is the thread's index.
  std::vector<std::uint32_t> run(const std::string& body, unsigned blocks = 1) {
    const std::string text = R"(.visible .entry kernel(
.param .u64 kernel_param_0
)
{
.reg .b32 %r<99>;
.reg .b64 %rd<99>;
ld.param.u64 %rd0, [kernel_param_0];
mov.u32 %r1, %tid.x;
mul.wide.u32 %rd2, %r1, 4;
add.s64 %rd1, %rd0, %rd2;
mov.u32 %r2, arena;
shl.b32 %r3, %r1, 2;
add.s32 %r4, %r2, %r3; // its own place in shared memory
)" + body + "ret;\n}\n";
    const auto kernels = find_kernels(text);
    const Kernel kernel = parse_kernel("kernel", kernels.at("kernel"));
    Launch grid{kernel, std::vector<std::byte>(sizeof values_), blocks, kThreads, kThreads * 4};
    std::memcpy(grid.parameters.data(), &values_, sizeof values_);
    for (ptx_on_cpu::RunningGrid running(grid, false); !running.take_turn();) continue;
    return {values_, values_ + kThreads};
  }

  std::string fault_of(const std::string& body, unsigned blocks = 1) {
    try {
      run(body, blocks);
    } catch (const Fault& fault) {
      return fault.what();
    }
    return "none";
  }

 private:
  std::uint32_t* values_;
};

bool says(const std::string& text, const std::string& part) {
  return text.find(part) != std::string::npos;
}

const std::string kStore = "st.global.u32 [%rd1], %r9;\n";

}  // namespace

TEST_CASE("lanes that part compute by themselves, and meet again") {
  const auto values = Output().run(R"(
and.b32 %r5, %r1, 1;
setp.eq.s32 %p1, %r5, 0;
@%p1 bra $EVEN;
mul.lo.s32 %r9, %r1, 10;
bra.uni $END;
$EVEN:
neg.s32 %r9, %r1;
$END:
shfl.sync.bfly.b32 %r9|%p2, %r9, 1, 31, -1;
)" + kStore);
  for (std::uint32_t i = 0; i < kThreads; ++i) {
    const std::uint32_t other = i ^ 1;
    CHECK(values[i] == (other % 2 == 0 ? -other : other * 10));
  }
}

TEST_CASE("a missing barrier is a race") {
  // Each thread loads what its counterpart in the other warp has stored.
  const auto exchange = [](const std::string& between) {
    return "st.shared.u32 [%r4], %r1;\n" + between + R"(
xor.b32 %r5, %r3, 128;
add.s32 %r5, %r2, %r5;
ld.shared.u32 %r9, [%r5];
)" + kStore;
  };
  Output output;
  const auto values = output.run(exchange("bar.sync 0;\n"));
  for (std::uint32_t i = 0; i < kThreads; ++i) CHECK(values[i] == (i ^ 32));
  CHECK(says(output.fault_of(exchange("")), "races with a read of another thread"));
}

TEST_CASE("lanes of one warp are in no order without a barrier") {
  // Each thread loads what the adjacent lane has stored.
  const auto in_shared = [](const std::string& between) {
    return Output().fault_of(
        "st.shared.u32 [%r4], %r1;\n" + between +
        "xor.b32 %r5, %r3, 4;\nadd.s32 %r5, %r2, %r5;\nld.shared.u32 %r9, [%r5];\n");
  };
  const auto in_global = [](const std::string& between) {
    return Output().fault_of("st.global.u32 [%rd1], %r1;\n" + between +
                             "xor.b64 %rd3, %rd1, 4;\nld.global.u32 %r9, [%rd3];\n");
  };
  for (const char* between : {"", "shfl.sync.bfly.b32 %r8, %r1, 1, 31, -1;\n"}) {
    CHECK(says(in_shared(between), "races with a write"));
    CHECK(says(in_global(between), "races with a write"));
  }
  CHECK(in_shared("bar.warp.sync -1;\n") == "none");
  CHECK(in_global("bar.warp.sync -1;\n") == "none");
}

TEST_CASE("a flag speaks for other threads only across barriers") {
  // Thread 1 of block 0 writes, and thread 1 of block 1 reads. Thread 0 of each block handles the
  // flag.
  const auto fault_of = [](const std::string& before, const std::string& behind) {
    return Output().fault_of(R"(
setp.eq.s32 %p0, %r1, 0;
setp.eq.s32 %p1, %r1, 1;
mov.u32 %r5, %ctaid.x;
setp.ne.s32 %p2, %r5, 0;
@%p2 bra $WAIT;
@%p1 st.global.u32 [%rd1], %r1;
)" + before + R"(
@%p0 st.release.sys.b32 [%rd0], 1;
ret;
$WAIT:
@%p0 ld.acquire.sys.b32 %r5, [%rd0];
setp.ne.s32 %p3, %r5, 1;
@%p3 bra $WAIT;
)" + behind + "@%p1 ld.global.u32 %r9, [%rd1];\n",
                             2);
  };
  for (const char* barrier : {"bar.sync 0;\n", "bar.warp.sync -1;\n"}) {
    CHECK(fault_of(barrier, barrier) == "none");
    CHECK(says(fault_of("", barrier), "races with a write"));
    CHECK(says(fault_of(barrier, ""), "races with a write"));
  }
}

TEST_CASE("blocks that meet in memory need a flag") {
  // Block 0 writes a value and then a flag; the other one waits for the flag, and reads the value.
  const auto pass_on = [](const std::string& store, const std::string& load) {
    return R"(
setp.ne.s32 %p1, %r1, 0;
@%p1 bra $END;
mov.u32 %r5, %ctaid.x;
setp.ne.s32 %p2, %r5, 0;
@%p2 bra $WAIT;
mov.u32 %r9, 7;
st.global.u32 [%rd0+4], %r9;
mov.u32 %r6, 1;
)" + store +
           R"( [%rd0], %r6;
bra.uni $END;
$WAIT:
)" + load + R"( %r7, [%rd0];
setp.ne.s32 %p3, %r7, 1;
@%p3 bra $WAIT;
ld.global.u32 %r8, [%rd0+4];
$END:
)";
  };
  const auto fault_of = [&](const std::string& store, const std::string& load) {
    return Output().fault_of(pass_on(store, load), 2);
  };
  CHECK(fault_of("st.release.sys.b32", "ld.acquire.sys.b32") == "none");
  CHECK(says(fault_of("st.relaxed.sys.b32", "ld.acquire.sys.b32"), "races with a write"));
  CHECK(says(fault_of("st.release.sys.b32", "ld.relaxed.sys.b32"), "races with a write"));
  Output output;
  CHECK(says(output.fault_of("st.global.u32 [%rd1], %r1;\n", 2), "races with a write"));
  // The previous grid has ended, so this one does not race with it.
  CHECK(output.fault_of("st.global.u32 [%rd1], %r1;\n") == "none");
}

TEST_CASE("a grid knows of blocks that ended while one beside it ran, which does not") {
  auto ended = std::make_unique<GridNumbers>(1);
  const std::uint32_t block = ended->first();
  const GridNumbers beside(1);
  GridNumbers::leave(block, 5, {});
  ended.reset();
  const GridNumbers next(1);
  CHECK_FALSE(beside.is_over(block, 5));
  CHECK(next.is_over(block, 5));
  // The other grid can learn of that block by acquiring a flag from this grid.
  REQUIRE(next.left().count(block) == 1);
  CHECK(next.left().at(block) == 5);
}

TEST_CASE("a grid knows of blocks that ended before it began, beside the rest of theirs") {
  const GridNumbers first(2);
  GridNumbers::leave(first.first(), 5, {});
  const GridNumbers second(1);
  CHECK(second.is_over(first.first(), 5));
  CHECK_FALSE(second.is_over(first.first() + 1, 1));
}

TEST_CASE("lanes at different shuffles do not meet") {
  CHECK(says(Output().fault_of(R"(
setp.lt.u32 %p1, %r1, 16;
@%p1 bra $OTHER;
shfl.sync.bfly.b32 %r9, %r1, 1, 31, -1;
bra.uni $END;
$OTHER:
shfl.sync.bfly.b32 %r9, %r1, 1, 31, -1;
$END:
)"),
             "some threads wait for others that never come"));
}

TEST_CASE("threads that never reach a barrier are reported") {
  CHECK(says(Output().fault_of("setp.lt.u32 %p1, %r1, 32;\n@%p1 bar.sync 0;\n"),
             "some threads wait for others that never come"));
  CHECK(says(Output().fault_of("setp.lt.u32 %p1, %r1, 3;\n@%p1 ret;\nbar.warp.sync -1;\n"),
             "waits for a lane that has ended"));
}

TEST_CASE("memory ends where it ends") {
  Output output;
  CHECK(output.fault_of("st.global.u32 [%rd1], %r1;\n") == "none");
  CHECK(says(output.fault_of("st.global.u32 [%rd1+4], %r1;\n"), "writes outside of its memory"));
  CHECK(says(output.fault_of("ld.global.u32 %r9, [%rd1+-4];\n"), "reads outside of its memory"));
  CHECK(says(output.fault_of("ld.shared.u32 %r9, [%r4+4];\n"), "reads outside of its memory"));
  CHECK(says(output.fault_of("st.global.u32 [%rd1+2], %r1;\n"), "is not aligned"));
  // A global address is not valid in shared memory.
  CHECK(says(output.fault_of("ld.shared.u32 %r9, [%rd1];\n"), "reads outside of its memory"));
}

TEST_CASE("what nobody has written is not to be read") {
  const std::string read = "ld.global.u32 %r9, [%rd1];\n";
  const std::string fault = Output(true).fault_of(read);
  CHECK(says(fault, "kernel, block 0, warp 0"));
  CHECK(says(fault, "reads what nobody has written: of 4 bytes at 0x"));
  CHECK(says(fault, "byte 0 of the 256 allocated at 0x"));
  CHECK(says(Output(true).fault_of("atom.add.relaxed.gpu.global.u32 %r9, [%rd1], %r1;\n"),
             "nobody has written"));
  CHECK(Output().fault_of(read) == "none");

  Output output(true);
  // Write three of the four bytes first, and the last one afterwards.
  CHECK(says(output.fault_of("st.global.u16 [%rd1], %r1;\nst.global.u8 [%rd1+2], %r1;\n" + read),
             "nobody has written"));
  CHECK(output.fault_of("ld.global.u16 %r9, [%rd0];\n") == "none");  // the first thread's value
  CHECK(output.fault_of("st.global.u8 [%rd1+3], %r1;\nst.global.u16 [%rd1], %r1;\n"
                        "st.global.u8 [%rd1+2], %r1;\n" +
                        read) == "none");
}

TEST_CASE("a copy has what its source has") {
  constexpr std::size_t kBytes = 1000;
  auto* const from = static_cast<std::byte*>(allocate(kBytes));
  auto* const to = static_cast<std::byte*>(allocate(kBytes));
  const auto is_written = [](const std::byte* memory, std::size_t first, std::size_t bytes) {
    return find_allocation(memory, kBytes)->written->has(first, bytes);
  };
  set_bytes(to, 1, kBytes);
  set_bytes(from + 70, 2, 300);
  for (const std::size_t shift : {0u, 1u, 63u, 64u, 130u}) {
    CAPTURE(shift);
    copy_bytes(to + shift, from, 500);
    for (std::size_t byte = 0; byte < kBytes; ++byte) {
      const bool copied = byte >= shift && byte < shift + 500;
      const bool there = !copied || (byte - shift >= 70 && byte - shift < 370);
      REQUIRE(is_written(to, byte, 1) == there);
    }
    const std::vector<std::byte> host(kBytes);
    copy_bytes(to, host.data(), kBytes);
    REQUIRE(is_written(to, 0, kBytes));
  }
  release(from);
  release(to);
}

TEST_CASE("an instruction that nobody knows is named") {
  try {
    Output().run("frobnicate.u32 %r9, %r1;\n");
    FAIL("it ran");
  } catch (const std::runtime_error& error) {
    CHECK(says(error.what(), "frobnicate.u32 %r9, %r1"));
  }
}
