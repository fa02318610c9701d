// SPDX-License-Identifier: MIT
#include "support/checked_ranks.hpp"

#include "support/checked_call.hpp"
#include "support/simulation.hpp"

namespace byzccl::test::checked {

Outcome reduce_over(const Scripts& scripts, Algorithm algorithm, const std::string& rule,
                    Integrity integrity, std::uint64_t seed, Group group) {
  const Simulation simulation(seed);
  CheckedCall call(algorithm, rule, integrity, group);
  auto ends = local_transports(call.ranks());
  run(call.ranks(), [&](int rank) {
    call.reduce(rank, [&](Bytes& x) { return scripted(ends[rank], scripts(rank, x)); });
  });
  return std::move(call).outcome();
}

}  // namespace byzccl::test::checked
