// SPDX-License-Identifier: MIT
// Tests integrity="audited": for a weighted sum, a witness checks every shard in every call.

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <limits>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "csrc/integrity/projector.hpp"
#include "support/catch.hpp"
#include "support/every_rule.hpp"
#include "support/fitting_digests.hpp"
#include "support/simulation.hpp"

namespace byzccl::witnesses_test {
namespace {

using test::Bytes;
using test::Message;
using test::Script;

constexpr int kOwner = 2;
constexpr std::size_t kProjectionsAt = 32;  // They follow the commitment.

bool has_projections(const Message& m, std::size_t buckets) {
  return m.channel == Channel::kDigests &&
         m.size() == kProjectionsAt + (buckets + 1) * sizeof(integrity::Projection);
}

/// Runs fn on n ranks that audit only where a witness doubts. Rank kOwner follows `script`.
/// @param audits  counts the messages that carry columns for audits
void run_witnessed(int n, int& audits, const Script& script,
                   const std::function<void(Communicator&)>& fn) {
  const test::Simulation simulation(1);
  const auto count = [&](Message& m) { audits += m.holds(Content::kRelayed) ? 1 : 0; };
  test::Transports ends = test::scripted_group(n, [&](int) { return Script{count}; });
  if (n > kOwner) ends[kOwner] = test::scripted(ends[kOwner], script);
  test::run(ends, {.integrity = Integrity::kAudited, .audit_rate = 0}, fn);
}

/// Checks that five ranks blame kOwner for its shard, in the call in which it follows `script`.
/// @param has_nan  rank 0 sends NaN, which must not matter if its vector gets no weight
void check_owner_named(const Script& script, const std::string& rule, bool has_nan) {
  int audits = 0;
  run_witnessed(5, audits, script, [&](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), 9000, DType::kFloat32);
    if (has_nan && communicator.rank() == 0) x = Bytes(x.size(), std::byte{0xff});
    const std::string message = test::message_of<TransportError>([&] {
      communicator.all_reduce(x.data(), 9000, DType::kFloat32, Rule::parse(rule)).wait();
    });
    CAPTURE(message);
    CHECK(
        message.starts_with("rank 2 broke the protocol: shard 2 of its result is not what the rule "
                            "makes of the vectors"));
  });
}

/// The owner scales its shard before the first send, so all ranks get the same wrong one.
void scale_result(Message& m, float factor) {
  if (!m.holds(Content::kCombined) || !m.goes_to_next_rank()) return;
  auto* const y = reinterpret_cast<float*>(m.source.data());
  for (std::size_t i = 0; i < m.size() / sizeof *y; ++i) y[i] *= factor;
}

/// The owner also tells its witness that its own columns explain the change.
Script scale_and_explain(float factor) {
  return {.before_send = [=](Message& m) {
    scale_result(m, factor);
    if (!m.goes_to_next_rank() || !has_projections(m, 1)) return;
    const integrity::Projection excuse{0, 1e60 * factor};
    std::memcpy(&m.alter()[kProjectionsAt], &excuse, sizeof excuse);
  }};
}

}  // namespace

TEST_CASE("no witness doubts what an honest owner has combined") {
  const int n = GENERATE(2, 3, 5);
  const DType dtype = GENERATE(DType::kFloat16, DType::kBFloat16, DType::kFloat32, DType::kFloat64);
  CAPTURE(n, to_text(dtype));
  int audits = 0;
  run_witnessed(n, audits, {}, [&](Communicator& communicator) {
    for (const Rule& rule : test::every_rule(n)) {
      if (rule.before.bucketing) continue;
      for (const std::int64_t d : {0, 3, 5000}) {
        Bytes x = test::random_vector(communicator.rank(), d, dtype);
        communicator.all_reduce(x.data(), d, dtype, rule).wait();
        test::expect(audits == 0, concat(to_text(rule), " d = ", d));
      }
    }
  });
}

TEST_CASE("there may be nothing to doubt") {
  int audits = 0;
  run_witnessed(3, audits, {}, [&](Communicator& communicator) {
    communicator.begin(Rule::parse("mean")).finish().wait();
    float x[3] = {std::numeric_limits<float>::quiet_NaN(), 1, 2};
    communicator.all_reduce(x, 3, DType::kFloat32, Rule::parse("mean")).wait();
    // A non-finite vector that gets no weight must not cause an audit.
    if (communicator.rank() != 1) x[0] = 5;
    communicator.all_reduce(x, 3, DType::kFloat32, Rule::parse("mda(f=1)")).wait();
  });
  CHECK(audits == 0);
}

TEST_CASE("an owner that alters a weighted sum is named in the same call") {
  const std::string rule = GENERATE("multi_krum(f=1)", "guarded_mean(f=1)", "mda(f=1)");
  for (const float factor : {-1.0f, 1.001f, std::numeric_limits<float>::infinity()}) {
    CAPTURE(rule, factor);
    const auto scale = [=](Message& m) { scale_result(m, factor); };
    check_owner_named({.before_send = scale}, rule, true);
  }
}

TEST_CASE("an owner can blame a change on its own columns only while the result stays small") {
  for (const float factor : {100.0f, std::numeric_limits<float>::infinity()}) {
    CAPTURE(factor);
    check_owner_named(scale_and_explain(factor), "guarded_mean(f=1)", true);
  }
  int audits = 0;
  run_witnessed(5, audits, scale_and_explain(2), [&](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), 9000, DType::kFloat32);
    communicator.all_reduce(x.data(), 9000, DType::kFloat32, Rule::parse("mean")).wait();
  });
  CHECK(audits == 0);
}

TEST_CASE("an outlier that the rule leaves out does not let an owner hide a large result") {
  int audits = 0;
  run_witnessed(5, audits, scale_and_explain(100), [&](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), 9000, DType::kFloat32);
    if (communicator.rank() == 0) x = test::constant_vector(1e6, 9000, DType::kFloat32);
    const Rule rule = Rule::parse("arc+nnm+geometric_median(f=1)");
    const std::string message = test::message_of<TransportError>(
        [&] { communicator.all_reduce(x.data(), 9000, DType::kFloat32, rule).wait(); });
    CHECK(message.starts_with("rank 2 broke the protocol: shard 2 of its result"));
  });
}

TEST_CASE("an owner whose copy of its own columns changes in memory is named in the same call") {
  constexpr std::int64_t kShard = 2048;
  const auto last_row = std::make_shared<float*>();  // The copy follows the next rank's columns.
  const auto find = [=](int peer, void* data, Channel channel) {
    if (peer != kOwner + 1 || channel != Channel::kPayload || *last_row != nullptr) return;
    *last_row = static_cast<float*>(data);
  };
  const auto damage = [=](Message& m) {
    if (m.holds(Content::kSums) && m.goes_to_next_rank()) (*last_row)[kShard] = 3;
  };
  int audits = 0;
  const Script script{.before_send = damage, .before_recv = find};
  run_witnessed(4, audits, script, [&](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), 4 * kShard, DType::kFloat32);
    const Rule rule = Rule::parse("guarded_mean(f=1)");
    const std::string message = test::message_of<TransportError>(
        [&] { communicator.all_reduce(x.data(), 4 * kShard, DType::kFloat32, rule).wait(); });
    CHECK(message.starts_with("rank 2 broke the protocol: its sums over shard 2"));
  });
}

TEST_CASE("an owner without weight cannot blame a change on its own columns") {
  int audits = 0;
  run_witnessed(5, audits, scale_and_explain(2), [&](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), 9000, DType::kFloat32);
    if (communicator.rank() == kOwner) x = test::constant_vector(1000, 9000, DType::kFloat32);
    const std::string message = test::message_of<TransportError>([&] {
      communicator.all_reduce(x.data(), 9000, DType::kFloat32, Rule::parse("mda(f=1)")).wait();
    });
    CHECK(message.starts_with("rank 2 broke the protocol: shard 2 of its result"));
  });
}

TEST_CASE("an owner without weight cannot hide a change behind the public random vector") {
  const auto hide = [](Message& m) {
    if (!m.holds(Content::kCombined) || !m.goes_to_next_rank()) return;
    const auto along = [](std::array<float, 2> x) {
      return static_cast<float>(integrity::Projector(0)(0, x.data(), 2, DType::kFloat32).along);
    };
    auto* const y = reinterpret_cast<float*>(m.source.data());
    y[0] += along({0, 1});
    y[1] -= along({1, 0});
  };
  const bool has_weight = GENERATE(true, false);
  int audits = 0;
  run_witnessed(5, audits, {hide}, [&](Communicator& communicator) {
    Bytes x = test::random_vector(communicator.rank(), 9000, DType::kFloat32);
    if (communicator.rank() == (has_weight ? 0 : kOwner))
      x = test::constant_vector(1000, 9000, DType::kFloat32);
    const std::string message = test::message_of<TransportError>([&] {
      communicator.all_reduce(x.data(), 9000, DType::kFloat32, Rule::parse("mda(f=1)")).wait();
    });
    CHECK(message.starts_with("rank 2 broke the protocol: shard 2") == !has_weight);
  });
}

TEST_CASE("a shard in which only its owner has data causes no audit") {
  constexpr std::int64_t kShard = 2048;
  int audits = 0;
  run_witnessed(4, audits, {}, [&](Communicator& communicator) {
    std::vector<float> x(4 * kShard);
    std::vector<double> y(4 * kShard);
    std::fill_n(x.begin() + communicator.rank() * kShard, kShard, 1);
    std::fill_n(y.begin() + communicator.rank() * kShard, kShard, 1);
    Exchange exchange = communicator.begin(Rule::parse("mean"));
    exchange.add(x.data(), 4 * kShard, DType::kFloat32);
    exchange.add(y.data(), 4 * kShard, DType::kFloat64);
    exchange.finish().wait();
  });
  CHECK(audits == 0);
}

TEST_CASE("a result that the witness gets only when the ranks compare is audited") {
  // The owner sends the right result to its witness, and a wrong one to all others. It keeps the
  // wrong one itself, so the witness receives that when the ranks compare their results.
  const auto lie_late = [has_lied = false](Message& m) mutable {
    if (!m.holds(Content::kCombined) || std::exchange(has_lied, true)) return;
    m.alter();  // This copy is still right.
    for (std::size_t i = 3; i < m.size(); i += sizeof(float)) m.source[i] ^= std::byte{0x80};
  };
  check_owner_named(test::fitting_lies(lie_late), "mean", false);
}

TEST_CASE("a rank that tells a witness a false number causes an audit, and harms nobody") {
  const auto lie = [](Message& m) {
    if (has_projections(m, 3)) m.flip(kProjectionsAt + 7, 0x40);  // the exponent
  };
  int audits = 0;
  run_witnessed(4, audits, {.before_send = lie}, [&](Communicator& communicator) {
    std::vector<Bytes> adds(3, test::constant_vector(communicator.rank(), 4096, DType::kFloat32));
    Exchange exchange = communicator.begin(Rule::parse("mean"));
    for (Bytes& x : adds) exchange.add(x.data(), 4096, DType::kFloat32);
    exchange.finish().wait();
    test::expect(adds[0] == adds[2], "another result");
  });
  CHECK(audits > 0);
}

}  // namespace byzccl::witnesses_test
