// SPDX-License-Identifier: MIT
// The narrow type in a header determines the size of the messages, so a lie about it must not make
// honest ranks blame each other.

#include <algorithm>
#include <byzccl/local_transport.hpp>
#include <chrono>
#include <cstdint>
#include <memory>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::test::narrow_header_test {

using collective::Header;
using collective::Narrow;

TEST_CASE("only a reduce-scatter into float32 has a narrow type") {
  Header good;
  good.operation = Operation::kReduceScatter;
  good.narrow = Narrow::kBFloat16;
  CHECK(collective::find_fault(good, 0).empty());
  std::vector<Header> bad(3, good);
  bad[0].operation = Operation::kAllReduce;
  bad[1].dtype = DType::kFloat16;
  bad[2].narrow = Narrow{3};
  for (const Header& header : bad) {
    CHECK(collective::find_fault(header, 0) == "a header with an unknown value");
  }
}

TEST_CASE("a rank that tells one rank that its vector is wide is a suspect of all") {
  constexpr int kRanks = 5;
  constexpr int kLiar = 4;
  constexpr std::int64_t kPart = 2048;
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const auto lie = [](Message& m) {
    if (m.channel != Channel::kHeaders || m.peer != 1) return;
    auto header = m.read<Header>();
    header.narrow = Narrow::kNone;
    m.write(header);
  };
  Transports ends = local_transports(kRanks);
  ends[kLiar] = scripted(ends[kLiar], {.before_send = lie});
  CommunicatorOptions options;
  options.algorithm = algorithm;
  options.timeout = std::chrono::seconds(10);
  std::vector<std::vector<int>> suspects(kRanks);
  run(ends, options, [&](Communicator& communicator) {
    const Bytes x = random_vector(communicator.rank(), kRanks * kPart, DType::kBFloat16);
    std::vector<float> out(kPart);
    try {
      communicator
          .reduce_scatter_to_float(x.data(), out.data(), kRanks * kPart, DType::kBFloat16,
                                   Rule::parse("krum(f=1)"))
          .wait();
    } catch (const TransportError& error) {
      suspects[communicator.rank()] = error.suspects();
    }
  });
  for (int rank = 0; rank < kLiar; ++rank) {
    CAPTURE(to_text(algorithm), rank, suspects[rank]);
    CHECK(std::ranges::count(suspects[rank], kLiar) == 1);
  }
}

}  // namespace byzccl::test::narrow_header_test
