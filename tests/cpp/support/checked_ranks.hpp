// SPDX-License-Identifier: MIT
// Runs ranks with integrity checks, some of which have a faulty link or are malicious.

#pragma once

#include <byzccl/byzccl.hpp>
#include <cstdint>
#include <functional>
#include <memory>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "support/ranks.hpp"

namespace byzccl::test::checked {

inline constexpr int kRanks = 4;
inline constexpr std::int64_t kColumns = kRanks * 1024 + 100;

/// The vector of a rank.
Bytes vector_of(int rank);

struct Fate {
  std::string message;  ///< the TransportError's message; empty: the rank finished
  std::vector<int> suspects;
  Bytes x;
  std::vector<Healed> healed;  ///< from the rank's report
};

struct Outcome {
  std::vector<Fate> fates;  ///< by rank
  std::set<std::string> warnings;
  bool is_on_device = false;
};

/// Wraps a rank's working transport `end`. `x` is the rank's vector.
using Wrap =
    std::function<std::shared_ptr<Transport>(int rank, std::shared_ptr<Transport> end, Bytes& x)>;

struct Group {
  int vectors = kRanks;
  int parts = 1;  ///< parts per vector, one per rank; each has kColumns columns
};

/// Runs an all_reduce of float32 [kColumns] in a simulation, in messages of at most 1000 bytes.
/// With audits, each rank audits one owner, which the seed decides.
Outcome reduce_over(const Wrap& wrap, Algorithm algorithm, const std::string& rule,
                    Integrity integrity = Integrity::kChecked, std::uint64_t seed = 1,
                    Group group = {});

/// Wraps only the transport of rank `liar` in a Liar, which alters what the rank holds or sends.
template <class Liar, class... Arguments>
Wrap only_rank(int liar, Arguments... arguments) {
  return [=](int rank, std::shared_ptr<Transport> end, Bytes& x) -> std::shared_ptr<Transport> {
    if (rank != liar) return end;
    return std::make_shared<Liar>(std::move(end), x, arguments...);
  };
}

}  // namespace byzccl::test::checked
