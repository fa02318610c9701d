// SPDX-License-Identifier: MIT
// Vectors that peers access in place, on the emulators: the bits are the same, and nothing is
// copied.

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <cstring>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/cuda/peer_vectors.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/cuda/support/machine.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::fused_in_place_test {
namespace {

using test::Bytes;
using test::Devices;
using test::expect;
using test::NcclRank;

constexpr DType kF32 = DType::kFloat32;
constexpr int kRanks = 3;
constexpr std::int64_t kColumns = 1030;
constexpr std::size_t kBytes = kColumns * sizeof(float);

Bytes aggregated(const Rule& rule) {
  const std::vector<Bytes> x = test::random_vectors(kRanks, kColumns, kF32);
  return test::expected_on_device(x, kColumns, kF32, rule).out;
}

/// Gives a rank memory for its vector.
using Place = std::function<std::shared_ptr<void>(Communicator&)>;

/// Reduces a few vectors. Returns the bytes that all ranks have copied on their devices.
std::size_t reduce(const Place& place, int adds = 1) {
  const std::vector<Rule> rules = {Rule::parse("krum(f=0)"), Rule::parse("mda(f=1)"),
                                   Rule::parse("median"), Rule::parse("mean")};
  std::vector<Bytes> want;
  for (const Rule& rule : rules) want.push_back(aggregated(rule));
  const std::size_t before = cuda_on_cpu::copied_on_device();
  test::run_nccl(kRanks, [&](NcclRank& rank) {
    Communicator communicator(rank.transport,
                              {.fused = Fused::kRequire, .fused_table = "3 sharded 0 kernel"});
    const Bytes own = test::random_vector(communicator.rank(), kColumns, kF32);
    std::vector<std::shared_ptr<void>> x;
    for (int i = 0; i < adds; ++i) x.push_back(place(communicator));
    for (std::size_t i = 0; i < rules.size(); ++i) {
      for (const auto& vector : x) std::memcpy(vector.get(), own.data(), kBytes);
      if (adds == 1) {
        communicator.all_reduce(x[0].get(), kColumns, kF32, rules[i]).report();
      } else {
        Exchange exchange = communicator.begin(rules[i]);
        for (const auto& vector : x) exchange.add(vector.get(), kColumns, kF32);
        exchange.finish().report();
      }
      for (const auto& vector : x) {
        expect(std::memcmp(vector.get(), want[i].data(), kBytes) == 0, to_text(rules[i]));
      }
    }
  });
  return cuda_on_cpu::copied_on_device() - before;
}

std::shared_ptr<void> elsewhere(Communicator&) {
  const auto bytes = std::make_shared<Bytes>(kBytes);
  return {bytes, bytes->data()};
}

TEST_CASE("vectors are reduced in place if all lie anywhere in memory of the communicator") {
  const Devices devices(kRanks);
  const auto of_peers = [](Communicator& c) { return c.allocate(kBytes); };
  const auto shifted = [](Communicator& c) {
    const auto shift = static_cast<std::size_t>(64 * c.rank());
    const std::shared_ptr<void> memory = c.allocate(kBytes + shift);
    return std::shared_ptr<void>(memory, static_cast<std::byte*>(memory.get()) + shift);
  };
  const auto one_elsewhere = [](Communicator& c) {
    return c.rank() == 1 ? elsewhere(c) : c.allocate(kBytes);
  };
  // For each of the four rules, each rank copies its vector in and the result out.
  constexpr std::size_t kCopies = 2 * kBytes * 4 * kRanks;
  const std::size_t in_place = reduce(of_peers);
  CHECK(reduce(shifted) == in_place);
  CHECK(reduce(elsewhere) == in_place + kCopies);
  CHECK(reduce(one_elsewhere) == in_place + kCopies);
  CHECK(reduce(elsewhere, 2) == reduce(of_peers, 2) + 2 * kCopies);
}

TEST_CASE("ranks may reduce one vector by all_reduce, or by an exchange with one add") {
  if (test::kTsan) {
    WARN("left out under TSan, which cannot start a thread for each lane of so many blocks");
    return;
  }
  const Devices devices(kRanks);
  constexpr std::int64_t kMany = 300'000;  // exceeds the memory that the ranks share by default
  test::run_nccl(kRanks, [&](NcclRank& rank) {
    Communicator communicator(rank.transport,
                              {.fused = Fused::kRequire, .fused_table = "3 sharded 0 kernel"});
    const std::shared_ptr<void> x = communicator.allocate(kMany * sizeof(float));
    auto* const values = static_cast<float*>(x.get());
    constexpr float kValues[] = {1, 2, 2.5};
    std::fill_n(values, kMany, kValues[communicator.rank()]);
    const Rule rule = Rule::parse("krum(f=0)");
    if (communicator.rank() == 0) {
      communicator.all_reduce(values, kMany, kF32, rule).report();
    } else {
      Exchange exchange = communicator.begin(rule);
      exchange.add(values, kMany, kF32);
      exchange.finish().report();
    }
    expect(std::all_of(values, values + kMany, [](float y) { return y == 2; }),
           "rank 1 has the vector that krum selects");
  });
}

TEST_CASE("a place is a byte of memory that has an owner") {
  cuda::PeerVectors vectors;
  const auto first = vectors.allocate(100, {});
  auto second = vectors.allocate(100, {});
  const auto at = [](const std::shared_ptr<void>& memory, std::size_t offset) {
    return static_cast<const std::byte*>(memory.get()) + offset;
  };
  CHECK(vectors.place_of(at(first, 0), 100) == 1);
  CHECK(vectors.place_of(at(first, 8), 92) == 9);
  const std::uint64_t place = vectors.place_of(at(second, 0), 8);
  const cuda::PeerVectors::Block block = vectors.block_at(place);
  CHECK(block.block->memory == second.get());
  CHECK(block.begin == place);
  CHECK(vectors.place_of(at(second, 8), 8) == place + 8);
  const std::size_t whole = block.block->bytes;
  CHECK(vectors.place_of(at(second, 0), whole) == block.begin);
  CHECK(vectors.place_of(at(second, 1), whole) == 0);
  CHECK(vectors.place_of(&vectors, 1) == 0);
}

}  // namespace
}  // namespace byzccl::fused_in_place_test
