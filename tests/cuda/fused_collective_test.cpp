// SPDX-License-Identifier: MIT
// When a communicator's all_reduce is fused, on the emulators. All ranks fall back to messages if
// fusing is impossible.

#include <cuda_runtime_api.h>

#include <byzccl/byzccl.hpp>
#include <chrono>
#include <filesystem>
#include <fstream>
#include <functional>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "csrc/device/cuda/nvlink.hpp"
#include "csrc/device/cuda/owners.hpp"
#include "cuda_on_cpu/nccl.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::fused_collective_test {
namespace {

using test::Bytes;
using test::Devices;
using test::expect;
using test::NcclRank;
using test::Wish;

constexpr DType kF32 = DType::kFloat32;

TEST_CASE("beside a kernel no vector travels in messages") {
  constexpr std::int64_t kColumns = 20000;
  const Devices devices(2);
  test::run_nccl(2, [](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire});
    Bytes x = test::constant_vector(communicator.rank(), kColumns, kF32);
    const Report report =
        communicator.all_reduce(x.data(), kColumns, kF32, Rule::parse("mean")).report();
    expect(report.bytes_sent < std::ssize(x), concat(report.bytes_sent, " bytes"));
  });
}

TEST_CASE("auto fuses unless BYZCCL_FUSED is 0, which require overrides") {
  const Devices devices(2);
  for (const std::string value : {"", "0", "1"}) {
    const Wish wish(value.c_str());
    CHECK(describe_automatic_fused() == (value == "0" ? "not used: BYZCCL_FUSED is 0"
                                                      : "one kernel on each GPU where it can be"));
    const std::size_t copied = cuda_on_cpu::copied_on_device();
    test::run_nccl(2, [](NcclRank&) {});
    // The self-test makes these copies.
    CHECK((cuda_on_cpu::copied_on_device() > copied) == (value != "0"));
    for (const Fused fused : {Fused::kAuto, Fused::kRequire}) {
      test::run_nccl(2, [&](NcclRank& rank) {
        Communicator communicator(rank.transport, {.fused = fused});
        Bytes x(40);
        const Report report =
            communicator.all_reduce(x.data(), 10, kF32, Rule::parse("mean")).report();
        expect(report.fused == (value != "0" || fused == Fused::kRequire), "another path");
      });
    }
  }
  const Wish mistake("yes");
  CHECK(test::message_of<InvalidArgument>(
            [] { const Communicator communicator(local_transports(1)[0]); }) ==
        "the environment variable BYZCCL_FUSED must be 0, 1 or the file of a table, got \"yes\", "
        "which cannot be read");
}

/// Whether an all_reduce of d elements is fused.
bool fuses(Communicator& communicator, std::int64_t d) {
  Bytes x(static_cast<std::size_t>(d) * sizeof(float));
  return communicator.all_reduce(x.data(), d, kF32, Rule::parse("mean")).report().fused;
}

TEST_CASE("a table says from which size on vectors travel in messages") {
  const std::string file = "fused_collective_test.paths";
  std::ofstream(file) << "2 sharded 0 messages\n2 sharded 400 kernel\n2 sharded 800 messages\n";
  const Devices devices(2);
  const Wish wish(file.c_str());
  test::run_nccl(2, [](NcclRank& rank) {
    Communicator communicator(rank.transport);
    for (const std::int64_t d : {99, 100, 199, 200}) {
      expect(fuses(communicator, d) == (d == 100 || d == 199), concat("d = ", d));
    }
  });
  test::run_nccl(2, [](NcclRank& rank) {  // Fused::kRequire overrides the size limit
    Communicator communicator(rank.transport, {.fused = Fused::kRequire});
    expect(fuses(communicator, 200), "messages");
  });
  std::ofstream(file) << "2 sharded 0 kernel\n2 sharded none\n";
  CHECK(test::message_of<InvalidArgument>([] {
          const Communicator communicator(local_transports(1)[0]);
        }) == file + ", line 2: a line has ranks, algorithm, bytes and path, got 3 words");
  std::filesystem::remove(file);
}

TEST_CASE("ranks whose tables or whose requests for fusing differ get an error") {
  const Devices devices(2);
  const Wish wish("1");
  const auto check = [](const CommunicatorOptions& first, const CommunicatorOptions& second,
                        const std::string& difference) {
    test::run_nccl(2, [&](NcclRank& rank) {
      Communicator communicator(rank.transport, rank.transport->rank() == 0 ? first : second);
      const std::string said = test::message_of<MismatchError>([&] { fuses(communicator, 10); });
      expect(said == "ranks disagree on " + difference, said);
    });
  };
  check({.fused_table = "2 sharded 0 messages"}, {},
        "the fastest path: messages from rank 0; one-shot from rank 1");
  check({.fused = Fused::kNever}, {.fused = Fused::kRequire},
        "fused: never from rank 0; require from rank 1");
}

/// Checks that every rank reports why a call cannot be fused, and that the communicator stays
/// usable.
void expect_refusal(const std::string& reason,
                    const std::function<Pending(Communicator&, Bytes&)>& call, int parts = 1) {
  const int n = 2;
  std::vector<std::string> said(n);
  test::run_nccl(n, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire, .parts = parts});
    Bytes x = test::constant_vector(communicator.rank(), 10, kF32);
    const Bytes before = x;
    for (int again = 0; again < 2; ++again) {
      said[static_cast<std::size_t>(communicator.rank())] =
          test::message_of<InvalidArgument>([&] { call(communicator, x).wait(); });
      expect(x == before, "a vector changed");
    }
  });
  for (const std::string& text : said) CHECK(text == "fused is \"require\", but " + reason);
}

Pending reduce_all(Communicator& communicator, Bytes& x, const char* rule) {
  return communicator.all_reduce(x.data(), 10, kF32, Rule::parse(rule));
}

TEST_CASE("what must be one kernel and cannot is refused on all ranks, with the reason") {
  const Devices devices(2);
  expect_refusal(
      "all_reduce arc(f=0)+median cannot be one kernel: no kernel does that for 2 vectors of "
      "float32",
      [](Communicator& c, Bytes& x) { return reduce_all(c, x, "arc(f=0)+median"); });
  expect_refusal("reduce(root=1) mean cannot be one kernel: only all_reduce and reduce_scatter can",
                 [](Communicator& c, Bytes& x) {
                   return c.reduce(x.data(), 10, kF32, Rule::parse("mean"), 1);
                 });
  expect_refusal(
      "all_reduce mean cannot be one kernel: vectors lie in parts",
      [](Communicator& c, Bytes& x) { return reduce_all(c, x, "mean"); }, 2);
  expect_refusal("all_reduce mean cannot be one kernel: not all vectors count alike",
                 [](Communicator& c, Bytes& x) {
                   const double weight = 1 + c.rank();
                   return c.all_reduce(x.data(), 10, kF32, Rule::parse("mean"), nullptr,
                                       {.vote = {.weight = weight}});
                 });
}

TEST_CASE("integrity checks rule out the fused kernels, which is an error if they are required") {
  const Devices devices(2);
  const Wish wish("1");
  for (const Fused fused : {Fused::kRequire, Fused::kAuto}) {
    test::run_nccl(2, [&](NcclRank& rank) {
      const std::string said = test::message_of<InvalidArgument>([&] {
        Communicator communicator(rank.transport,
                                  {.fused = fused, .integrity = Integrity::kChecked});
        expect(!fuses(communicator, 100), "it was one kernel");
      });
      expect(fused == Fused::kAuto ? said.empty() : said.find("integrity") != std::string::npos,
             said);
    });
  }
}

TEST_CASE("ranks that do not reach each other's memory get the reason") {
  const auto mean = [](Communicator& c, Bytes& x) { return reduce_all(c, x, "mean"); };
  const std::string call = "all_reduce mean cannot be one kernel: ";
  {
    const Devices devices(1);
    expect_refusal(call + "ranks 0 and 1 share a device", mean);
  }
  const Devices devices(2, false);
  expect_refusal(call + "rank 0: device 0 cannot reach device 1", mean);
}

TEST_CASE("the variables that turn off NCCL's peer access turn off the fused kernels") {
  const auto [name, value] = GENERATE(
      table<const char*, const char*>({{"NCCL_P2P_DISABLE", "1"}, {"NCCL_P2P_LEVEL", "LOC"}}));
  const Devices devices(2);
  const test::Variable variable(name, value);
  expect_refusal(concat("all_reduce mean cannot be one kernel: rank 0: ", name, " is ", value),
                 [](Communicator& c, Bytes& x) { return reduce_all(c, x, "mean"); });
}

/// Returns the warnings of three ranks that make two calls each.
std::vector<std::string> warnings_of(CommunicatorOptions options, bool is_fused) {
  std::vector<std::string> warnings;  // Only rank 0 warns.
  options.warn = [&](const std::string& text) {
    if (text.find("fused") != std::string::npos) warnings.push_back(text);
  };
  test::run_nccl(3, [&](NcclRank& rank) {
    Communicator communicator(rank.transport, options);
    for (int call = 0; call < 2; ++call) expect(fuses(communicator, 10) == is_fused, "the path");
  });
  return warnings;
}

TEST_CASE("kernels run only on request unless every pair of devices has NVLink") {
  const auto [island, pair] =
      GENERATE(table<int, std::string>({{1, "rank 0: its GPU has no NVLink to that of rank 1"},
                                        {2, "rank 0: its GPU has no NVLink to that of rank 2"}}));
  const bool planned = island == 2;
  const Devices devices(3);
  cuda_on_cpu::machine().nvlink_island = island;
  CHECK(warnings_of({.planned = planned}, false) ==
        std::vector{"[not-fused] using NCCL messages instead of the fused kernels: " + pair});
  CHECK(warnings_of({.fused = Fused::kRequire, .planned = planned}, true).empty());
}

TEST_CASE("without NVLink, auto shares no memory and launches no kernel over it") {
  const Devices devices(2);
  cuda_on_cpu::machine().nvlink_island = 1;
  for (const Fused fused : {Fused::kAuto, Fused::kRequire}) {
    const std::size_t copied = cuda_on_cpu::copied_on_device();
    const auto count_work = [&](NcclRank&) {
      const int kernels = cuda_on_cpu::counts_of_thread().kernels;
      expect((kernels > 0) == (fused == Fused::kRequire), concat(kernels, " kernels"));
    };
    test::run_nccl(2, count_work, test::Way::kControl, std::chrono::seconds(60), {.fused = fused});
    CHECK((cuda_on_cpu::copied_on_device() > copied) == (fused == Fused::kRequire));
  }
}

TEST_CASE("ranks that fuse connect pairs only for a call that cannot be fused") {
  const bool planned = GENERATE(false, true);
  const CommunicatorOptions options{.planned = planned};
  const Devices devices(3);
  const int before = cuda_on_cpu::nccl_connected_channels();
  const auto reduce = [&](const char* rule, bool is_fused) {
    const auto run = [&](NcclRank& rank) {
      Communicator communicator(rank.transport, options);
      for (const char* const text : {"mean", rule, "mean", rule}) {
        std::vector<float> x(4000, static_cast<float>(communicator.rank()));
        const Report report =
            communicator.all_reduce(x.data(), 4000, kF32, Rule::parse(text)).report();
        expect(x == std::vector<float>(4000, 1), "another result");
        expect(report.fused == (is_fused || text != rule), "another path");
      }
    };
    test::run_nccl(3, run, test::Way::kControl, std::chrono::seconds(60), options);
    return cuda_on_cpu::nccl_connected_channels() - before;
  };
  CHECK(reduce("median", true) == 0);
  CHECK(reduce("clip(tau=1000)+median", false) == 3 * 2 * 12);
}

TEST_CASE("kernels run only on request if NVML is missing") {
  const Devices devices(3);
  const cuda::Nvml emulated = std::exchange(cuda::nvml(), {});
  const std::shared_ptr<void> restore(nullptr, [&](void*) { cuda::nvml() = emulated; });
  CHECK(warnings_of({}, false) ==
        std::vector<std::string>{
            "[not-fused] using NCCL messages instead of the fused kernels: rank 0: NVLink "
            "cannot be detected without libnvidia-ml.so.1"});
  CHECK(warnings_of({.fused = Fused::kRequire}, true).empty());
}

TEST_CASE("one rank may replace its communicator while the others keep theirs") {
  const Devices devices(2);
  test::run_nccl(2, [](NcclRank& rank) {
    auto communicator = std::make_unique<Communicator>(rank.transport);
    expect(fuses(*communicator, 10), "messages");
    if (rank.transport->rank() == 0) {
      communicator.reset();
      communicator =
          std::make_unique<Communicator>(rank.transport, CommunicatorOptions{.first_step = 1});
    }
    expect(fuses(*communicator, 10), "messages");
  });
}

TEST_CASE("fused kernels fit a device with few multiprocessors, and use the remote domain") {
  const Devices devices(2);
  cuda_on_cpu::machine().multiprocessors = 1;
  const std::size_t before = cuda_on_cpu::cooperative_launches_in_default_domain();
  test::run_nccl(2, [](NcclRank& rank) {
    Communicator communicator(rank.transport);
    expect(fuses(communicator, 2048), "messages");  // two tiles
    std::vector<float> x(20);
    Exchange exchange = communicator.begin(Rule::parse("mda(f=0)"));
    exchange.add(x.data(), 10, kF32);
    exchange.add(x.data() + 10, 10, kF32);
    expect(exchange.finish().report().fused, "messages");
  });
  CHECK(cuda_on_cpu::cooperative_launches_in_default_domain() == before);
}

void fuse_while_malloc_waits(const std::vector<int>& counts) {
  constexpr std::chrono::seconds kTimeout{test::kInstrumented ? 60 : 10};
  const Devices devices(2);
  cuda_on_cpu::machine().malloc_waits = true;
  const auto run = [&](NcclRank& rank) {
    Communicator communicator(rank.transport, {.fused = Fused::kRequire, .timeout = kTimeout});
    for (const int count : counts) expect(fuses(communicator, count), "messages");
  };
  // As in byzcclCommInit(), NCCL carries the control messages.
  test::run_nccl(2, run, test::Way::kId, kTimeout, {.timeout = kTimeout});
}

TEST_CASE("threads set up their shared memory although cudaMalloc waits for all") {
  fuse_while_malloc_waits({10});
}

TEST_CASE("threads enlarge their shared memory although cudaMalloc waits for all") {
  if (test::kInstrumented) {
    WARN("skipped under sanitizers, which are too slow for a vector that outgrows the memory");
    return;
  }
  fuse_while_malloc_waits({10, 540'000});
}

TEST_CASE("vectors of the host are never reduced by kernels") {
  test::run(2, {.fused = Fused::kRequire}, [](Communicator& communicator) {
    Bytes x(40);
    const std::string said =
        test::message_of<InvalidArgument>([&] { reduce_all(communicator, x, "mean").wait(); });
    expect(said.ends_with("the vectors are not on CUDA devices"), said);
  });
}

}  // namespace
}  // namespace byzccl::fused_collective_test
