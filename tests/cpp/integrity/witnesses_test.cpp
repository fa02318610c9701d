// SPDX-License-Identifier: MIT
// Tests integrity="audited": for a weighted sum, a witness checks every shard in every call.

#include <cstddef>
#include <limits>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "csrc/integrity/projector.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/every_rule.hpp"
#include "support/fitting_lies.hpp"
#include "support/passing_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::witnesses_test {
namespace {

using test::Bytes;

/// Multiplies the rank's shard of the result by a factor before it is sent, so all ranks get the
/// same wrong shard. Also counts the messages that carry columns for audits.
class Owner final : public test::PassingTransport {
 public:
  Owner(std::shared_ptr<Transport> inner, int& audits, float factor)
      : PassingTransport(std::move(inner)), audits_(audits), factor_(factor) {}

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    if (tag.content == Content::kRelayed) ++audits_;
    if (tag.content == Content::kCombined && peer == (rank() + 1) % size() && factor_ != 1) {
      auto* const y = static_cast<float*>(const_cast<void*>(data));
      for (std::size_t i = 0; i < bytes / sizeof *y; ++i) y[i] *= factor_;
    }
    return PassingTransport::send(peer, data, bytes, Channel::kPayload);
  }

 private:
  int& audits_;
  const float factor_;
};

/// Sends the right result to its witness, with a matching checksum, and a wrong one to all others.
/// It keeps the wrong one itself, so the witness receives that when the ranks compare their
/// results.
class LateLiar final : public test::FittingTransport {
 public:
  using FittingTransport::FittingTransport;

  std::unique_ptr<Work> send_tagged(int peer, const void* data, std::size_t bytes,
                                    const ContentTag& tag) override {
    auto* const y = static_cast<std::byte*>(const_cast<void*>(data));
    const Bytes sent(y, y + bytes);
    if (tag.content == Content::kCombined && !std::exchange(has_lied_, true)) {
      for (std::size_t i = 3; i < bytes; i += sizeof(float)) y[i] ^= std::byte{0x80};  // signs
    }
    return send_for(peer, tag.content, Bytes(y, y + bytes), sent);
  }

 private:
  bool has_lied_ = false;
};

/// Reports false projections of three buckets to the witnesses.
class FalseNumbers final : public test::PassingTransport {
 public:
  explicit FalseNumbers(std::shared_ptr<Transport> inner) : PassingTransport(std::move(inner)) {}

  std::unique_ptr<Work> send(int peer, const void* data, std::size_t bytes,
                             Channel channel) override {
    const auto* const begin = static_cast<const std::byte*>(data);
    Bytes message(begin, begin + bytes);
    const bool lies = channel == Channel::kDigests && bytes == 3 * sizeof(integrity::Projection);
    if (lies) message[7] ^= std::byte{0x40};  // the exponent
    return PassingTransport::send(peer, message.data(), bytes, channel);
  }
};

}  // namespace

TEST_CASE("no witness doubts what an honest owner has combined") {
  const int n = GENERATE(2, 3, 5);
  const DType dtype = GENERATE(DType::kFloat16, DType::kBFloat16, DType::kFloat32, DType::kFloat64);
  CAPTURE(n, to_text(dtype));
  const test::Simulation simulation(1);
  auto ends = local_transports(n);
  int audits = 0;
  test::run(n, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    Communicator communicator(std::make_shared<Owner>(ends[index], audits, 1.0f),
                              {.integrity = Integrity::kAudited, .audit_rate = 0});
    for (const Rule& rule : test::every_rule(n)) {
      if (rule.before.bucketing) continue;
      for (const std::int64_t d : {0, 3, 5000}) {
        Bytes x = test::random_vector(rank, d, dtype);
        communicator.all_reduce(x.data(), d, dtype, rule).wait();
        test::expect(audits == 0, concat(to_text(rule), " d = ", d));
      }
    }
  });
}

TEST_CASE("there may be nothing to doubt") {
  const test::Simulation simulation(1);
  auto ends = local_transports(3);
  int audits = 0;
  test::run(3, [&](int rank) {
    Communicator communicator(
        std::make_shared<Owner>(ends[static_cast<std::size_t>(rank)], audits, 1.0f),
        {.integrity = Integrity::kAudited, .audit_rate = 0});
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
  constexpr int kRanks = 5;
  constexpr int kOwner = 2;
  const std::string rule = GENERATE("multi_krum(f=1)", "guarded_mean(f=1)", "mda(f=1)");
  for (const float factor : {-1.0f, 1.001f, std::numeric_limits<float>::infinity()}) {
    CAPTURE(rule, factor);
    const test::Simulation simulation(1);
    auto ends = local_transports(kRanks);
    int audits = 0;
    std::vector<std::string> messages(kRanks);
    test::run(kRanks, [&](int rank) {
      const auto index = static_cast<std::size_t>(rank);
      Communicator communicator(
          std::make_shared<Owner>(ends[index], audits, rank == kOwner ? factor : 1.0f),
          {.integrity = Integrity::kAudited, .audit_rate = 0});
      // Rank 0 sends NaN, which must not matter because its vector gets no weight.
      Bytes x = rank == 0 ? Bytes(9000 * sizeof(float), std::byte{0xff})
                          : test::random_vector(rank, 9000, DType::kFloat32);
      messages[index] = test::message_of<TransportError>([&] {
        communicator.all_reduce(x.data(), 9000, DType::kFloat32, Rule::parse(rule)).wait();
      });
    });
    for (const std::string& message : messages) {
      CHECK(
          message.starts_with("rank 2 broke the protocol: shard 2 of its result is not what the "
                              "rule makes of the vectors"));
    }
  }
}

TEST_CASE("a result that the witness gets only when the ranks compare is audited") {
  constexpr int kRanks = 5;
  const test::Simulation simulation(1);
  auto ends = local_transports(kRanks);
  std::vector<std::string> messages(kRanks);
  test::run(kRanks, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    std::shared_ptr<Transport> end = ends[index];
    if (rank == 2) end = std::make_shared<LateLiar>(end);
    Communicator communicator(end, {.integrity = Integrity::kAudited, .audit_rate = 0});
    Bytes x = test::random_vector(rank, 9000, DType::kFloat32);
    messages[index] = test::message_of<TransportError>([&] {
      communicator.all_reduce(x.data(), 9000, DType::kFloat32, Rule::parse("mean")).wait();
    });
  });
  for (const std::string& message : messages) {
    CHECK(message.starts_with("rank 2 broke the protocol: shard 2 of its result is not"));
  }
}

TEST_CASE("who tells a witness a false number causes an audit, and harms nobody") {
  constexpr int kRanks = 4;
  const test::Simulation simulation(1);
  auto ends = local_transports(kRanks);
  int audits = 0;
  test::run(kRanks, [&](int rank) {
    std::shared_ptr<Transport> end = ends[static_cast<std::size_t>(rank)];
    if (rank == 1) end = std::make_shared<FalseNumbers>(end);
    Communicator communicator(std::make_shared<Owner>(end, audits, 1.0f),
                              {.integrity = Integrity::kAudited, .audit_rate = 0});
    std::vector<Bytes> adds(3, test::constant_vector(rank, 4096, DType::kFloat32));
    Exchange exchange = communicator.begin(Rule::parse("mean"));
    for (Bytes& x : adds) exchange.add(x.data(), 4096, DType::kFloat32);
    exchange.finish().wait();
    test::expect(adds[0] == adds[2], "another result");
  });
  CHECK(audits > 0);
}

}  // namespace byzccl::witnesses_test
