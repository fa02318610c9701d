// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/expected.hpp"

#include <algorithm>

#include "support/simulation.hpp"

namespace byzccl::test {

std::vector<Reduction> reductions_of(const Call& call,
                                     const std::vector<std::vector<Bytes>>& vectors,
                                     std::int64_t step, const CommunicatorOptions& options) {
  const int parts = options.parts;
  const bool sketched = options.algorithm == Algorithm::kSketched;
  const Rule rule = Rule::parse(call.rule);
  if (call.adds.size() == 1 && parts == 1 && options.ranks_per_voter == 1 && !sketched) {
    std::vector<Bytes> x;
    for (const std::vector<Bytes>& adds : vectors) x.push_back(adds.front());
    Expected expected = expected_of(x, call.adds.front(), call.dtype, rule, {.step = step});
    return {{{std::move(expected.out)}, std::move(expected.report)}};
  }
  const Simulation simulation(1);
  std::vector<std::vector<Bytes>> x = vectors;
  std::vector<Report> reports(x.size());
  // Between nodes, a sketched reduce-scatter adds in another order than a sketched all-reduce.
  const bool scatters = sketched && call.of == Call::Of::kReduceScatter;
  Bytes gathered(x.front().front().size());
  auto ends = local_transports(static_cast<int>(x.size()));
  run(static_cast<int>(x.size()), [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    Communicator communicator(std::move(ends[index]),
                              {.algorithm = sketched ? options.algorithm : Algorithm::kSharded,
                               .fused = Fused::kNever,
                               .parts = parts,
                               .first_step = step,
                               .ranks_per_voter = options.ranks_per_voter,
                               .sketch_seed = options.sketch_seed});
    if (scatters) {
      const std::size_t part = x[index].front().size() / x.size();
      reports[index] = communicator
                           .reduce_scatter(x[index].front().data(), gathered.data() + part * index,
                                           call.adds.front(), call.dtype, rule)
                           .report();
      return;
    }
    Exchange exchange = communicator.begin(rule);
    for (std::size_t add = 0; add < call.adds.size(); ++add) {
      exchange.add(x[index][add].data(), call.adds[add], call.dtype);
    }
    reports[index] = exchange.finish().report();
  });
  if (scatters) return {{{std::move(gathered)}, std::move(reports.front())}};
  std::vector<Reduction> reductions;
  for (std::size_t part = 0; part < static_cast<std::size_t>(parts); ++part) {
    reductions.push_back({std::move(x[part]), std::move(reports[part])});
  }
  return reductions;
}

std::vector<Bytes> expected_at(int rank, int n, const Call& call, const Reduction& result,
                               const std::vector<Bytes>& given) {
  if (call.of == Call::Of::kAllReduce) return result.out;
  if (call.of == Call::Of::kReduce) return rank == call.root ? result.out : given;
  std::vector<Bytes> expected = given;
  const auto part = static_cast<std::ptrdiff_t>(given.front().size()) / n;
  std::copy_n(result.out.front().begin() + part * rank, part,
              expected.front().begin() + part * rank);
  return expected;
}

}  // namespace byzccl::test
