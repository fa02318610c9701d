// SPDX-License-Identifier: MIT
// Training steps with Ballot::checks_result, for the tests on the host and on emulated devices.

#pragma once

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>

#include "support/ranks.hpp"

namespace byzccl::test {

/// One way in which a model reduces its gradient.
struct CheckedJob {
  /// @param path  such as "sketched", "ring", "sketched, voters" or "sketched, planned, scatters"
  explicit CheckedJob(const std::string& path, int voters = 3) {
    const auto has = [&](const char* word) { return path.find(word) != std::string::npos; };
    options.algorithm = parse_algorithm(path.substr(0, path.find(',')));
    options.fused = has("fused") ? Fused::kRequire : Fused::kNever;
    options.planned = has("planned");
    options.parts = has("parts") ? 2 : 1;
    options.ranks_per_voter = has("voters") ? 2 : 1;
    options.sketch_seed = 0;
    options.tests_results = false;  // The ballot decides.
    ranks = voters * options.parts * options.ranks_per_voter;
    scatters = has("scatters");
    has_history = has("history");
    is_sketched = has("sketched");
    rule = is_sketched ? rule_against(Threat::kFaults, voters) : Rule::parse("mda(f=1)");
    if (is_sketched && has_history) rule = rule_against(Threat::kAttackers, voters);
  }

  /// A rank passes the same ballot in all steps.
  Ballot make_ballot() const {
    return {.lowers_f = is_sketched,
            .budget = std::make_shared<StepBudget>(),
            .widens = is_sketched,
            .history = has_history ? std::make_shared<HistoryFilter>(1) : nullptr,
            .checks_result = true};
  }

  Bytes gradient(int rank, int step) const { return random_vector(rank, d, dtype, step); }

  /// The part of x that receives this rank's result.
  std::span<std::byte> result_in(Bytes& x, int rank) const {
    const std::size_t bytes = x.size() / ranks;
    return scatters ? std::span(x).subspan(bytes * rank, bytes) : std::span(x);
  }

  /// Reduces x in place. An all-reduce has two buckets.
  Pending start(Communicator& communicator, Bytes& x, const Ballot& ballot,
                const std::byte* previous = nullptr) const {
    ballot.budget->begin_step();
    if (scatters) {
      std::byte* const out = result_in(x, communicator.rank()).data();
      return communicator.reduce_scatter(x.data(), out, d, dtype, rule, ballot);
    }
    const std::int64_t first = d / 3 + 1;
    const std::size_t offset = first * size_of(dtype);
    Exchange exchange = communicator.begin(rule, ballot);
    exchange.add(x.data(), first, dtype, previous);
    exchange.add(x.data() + offset, d - first, dtype, previous ? previous + offset : nullptr);
    return exchange.finish();
  }

  CommunicatorOptions options;
  Rule rule;
  int ranks;
  bool scatters;
  bool has_history;
  bool is_sketched;
  std::int64_t d = 3600;
  DType dtype = DType::kFloat32;
};

inline bool is_all_zero(std::span<const std::byte> bytes) {
  return std::ranges::count(bytes, std::byte{0}) == std::ssize(bytes);
}

}  // namespace byzccl::test
