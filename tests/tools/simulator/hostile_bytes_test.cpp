// SPDX-License-Identifier: MIT
// Sends headers with each bit flipped and of every length. No rank may trust them or hang, and no
// honest rank may be blamed alone.

#include <chrono>
#include <cstddef>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/tools/simulator/promises.hpp"

namespace byzccl::test::hostile_bytes_test {
namespace {

constexpr int kBad = 2;

Play play_with(const Fault& fault, std::uint32_t peers, Algorithm algorithm) {
  Scenario scenario;
  scenario.options.algorithm = algorithm;
  scenario.options.timeout = std::chrono::milliseconds(1000);
  scenario.calls = {{.rule = "mean", .adds = {5}}};
  scenario.villains = {{.rank = kBad, .fault = &fault, .aim = {.peers = peers}}};
  Play result = play(scenario);
  CAPTURE(to_text(scenario), to_text(result));
  for (const Breach& breach : breaches_of(scenario, result)) {
    CAPTURE(name(breach.promise), breach.how);
    CHECK(breach.known != nullptr);
  }
  return result;
}

/// A fault that applies `alter` to the header.
Fault header_fault(std::string_view name, std::function<void(Bytes& header)> alter) {
  return {name, Fault::Of::kHeaders,
          [alter = std::move(alter)](Culprit& culprit, FaultyTransport& rank, Letter letter) {
            alter(letter.bytes);
            culprit.post(rank, std::move(letter));
          }};
}

TEST_CASE("a header with any bit flipped is refused, or says nothing else") {
  // The fields below may differ between ranks, or are not read in this kind of call.
  using collective::Header;
  const auto in = [](std::size_t byte, std::size_t begin, std::size_t size) {
    return byte >= begin && byte < begin + size;
  };
  const int step = stride(7);
  for (int bit = 0; bit < static_cast<int>(8 * sizeof(Header)); bit += step) {
    const std::size_t byte = static_cast<std::size_t>(bit / 8);
    const Fault fault = header_fault(
        "flips a bit", [&](Bytes& header) { header[byte] ^= std::byte{1} << bit % 8; });
    for (const std::uint32_t peers : {~0u, 1u}) {
      const Algorithm algorithm = bit % 2 == 0 ? Algorithm::kSharded : Algorithm::kRing;
      CAPTURE(bit, byte, peers);
      const Play result = play_with(fault, peers, algorithm);
      const Ending& ending = result.endings[0].front();
      if (ending.kind != Ending::Kind::kDone) continue;
      CHECK(peers == ~0u);
      CHECK((in(byte, offsetof(Header, root), sizeof(Header::root)) ||
             in(byte, offsetof(Header, weight), sizeof(Header::weight)) ||
             in(byte, offsetof(Header, abstains), 1) || in(byte, offsetof(Header, weighs), 1) ||
             in(byte, offsetof(Header, kind), sizeof(Header::kind)) ||
             in(byte, offsetof(Header, rule), sizeof(Header::rule)) ||
             in(byte, offsetof(Header, reason), sizeof(Header::reason)) ||
             in(byte, offsetof(Header, last), 1)));
    }
  }
}

TEST_CASE("a header of any other length breaks the protocol") {
  const std::size_t step = stride(61);
  for (std::size_t size = 1; size <= 2 * sizeof(collective::Header); size += step) {
    if (size == sizeof(collective::Header)) continue;
    const Fault fault =
        header_fault("sends another length", [&](Bytes& header) { header.resize(size); });
    for (const std::uint32_t peers : {~0u, 1u}) {
      CAPTURE(size, peers);
      const Play result = play_with(fault, peers, Algorithm::kSharded);
      for (const int rank : {0, 1}) {
        const Ending& ending = result.endings[static_cast<std::size_t>(rank)].front();
        CHECK(ending.message.starts_with(concat("rank 2 broke the protocol: it sent a message of ",
                                                size, " bytes where 512 were expected")));
      }
    }
  }
}

}  // namespace
}  // namespace byzccl::test::hostile_bytes_test
