// SPDX-License-Identifier: MIT
#include "support/checked_call.hpp"

namespace byzccl::test::checked {

Bytes vector_of(int rank) { return random_vector(rank, kColumns, DType::kFloat32); }

Scripts over_link(int from, int to, Channel channel, std::function<bool(int message)> alters) {
  const auto alter = [=, alters = std::move(alters), messages = 0](Message& m) mutable {
    if (m.peer == to && m.channel == channel && alters(messages++)) m.flip(m.size() / 2, 4);
  };
  return only_rank(from, {.before_send = alter});
}

Script wrong_result(int parts) {
  return {.before_send = [parts](Message& m) {
    // It alters the shard once, before that goes to the first peer.
    const bool is_first = m.peer == (m.from + parts) % m.ranks;
    if (m.holds(Content::kCombined) && is_first) m.source[2] ^= std::byte{1};
  }};
}

std::vector<Bytes> expected(const std::string& rule, int parts) {
  std::vector<Bytes> x(kRanks);
  for (int rank = 0; rank < kRanks * parts; ++rank) {
    const Bytes part = vector_of(rank);
    x[rank / parts].insert(x[rank / parts].end(), part.begin(), part.end());
  }
  const Bytes out = expected_of(x, kColumns * parts, DType::kFloat32, Rule::parse(rule)).out;
  std::vector<Bytes> by_part;
  for (auto first = out.begin(); first != out.end(); first += 4 * kColumns) {
    by_part.emplace_back(first, first + 4 * kColumns);
  }
  return by_part;
}

CheckedCall::CheckedCall(Algorithm algorithm, const std::string& rule, Integrity integrity,
                         Group group)
    : options_{.algorithm = algorithm,
               .integrity = integrity,
               .audit_rate = 1,
               .parts = group.parts,
               .chunk_bytes = 1000,
               .warn =
                   [this](const std::string& text) {
                     const std::lock_guard lock(mutex_);
                     outcome_.warnings.insert(text);
                   }},
      rule_(Rule::parse(rule)),
      outcome_{std::vector<Fate>(static_cast<std::size_t>(group.vectors * group.parts)), {}} {}

void CheckedCall::reduce(int rank,
                         const std::function<std::shared_ptr<Transport>(Bytes& x)>& transport,
                         std::chrono::milliseconds timeout) {
  Fate& fate = outcome_.fates[static_cast<std::size_t>(rank)];
  fate.x = vector_of(rank);
  CommunicatorOptions options = options_;
  options.timeout = timeout;
  Communicator communicator(transport(fate.x), options);
  try {
    Pending pending = communicator.all_reduce(fate.x.data(), kColumns, DType::kFloat32, rule_);
    fate.healed = pending.report().healed;
  } catch (const TransportError& error) {
    fate.message = error.what();
    fate.suspects = error.suspects();
  }
}

}  // namespace byzccl::test::checked
