// SPDX-License-Identifier: MIT
// Tests invalid headers: their contents are not trusted, and their sender is blamed.

#include <algorithm>
#include <bit>
#include <cstdint>
#include <cstring>
#include <functional>
#include <map>
#include <random>
#include <string>
#include <vector>

#include "csrc/collective/agreement/differences.hpp"
#include "csrc/collective/agreement/header.hpp"
#include "support/catch.hpp"
#include "support/trial.hpp"

namespace byzccl::lying_header_test {
namespace {

using test::Bytes;
using test::Fate;
using test::FaultPlan;
using test::kCulprit;
using test::kRanks;
using test::only_culprit;
using test::try_out;

TEST_CASE("a header of random bytes names its sender") {
  std::mt19937 random(7);
  for (int round = 0; round < 20; ++round) {
    Bytes noise(sizeof(collective::Header));
    for (std::byte& byte : noise) byte = static_cast<std::byte>(random() & 0xffu);
    // In every other round, the noise begins after a valid magic number and version.
    const std::ptrdiff_t kept = round % 2 == 0 ? 0 : 8;
    const int victim = round % 3 == 0 ? 1 : -1;  // to one rank only, or to all
    const auto scribble = [=](test::Message& m) {
      if (m.channel != Channel::kHeaders || (victim >= 0 && m.peer != victim)) return;
      std::copy(noise.begin() + kept, noise.end(), m.alter().begin() + kept);
    };
    const FaultPlan plan{.script = {.before_send = scribble}};
    for (const Fate& fate : try_out({.plan_of = only_culprit(plan)})) {
      CAPTURE(round, fate.message);
      CHECK(fate.message.starts_with("rank 3 broke the protocol: a header "));
      // A rank that is the only one to see a violation could have invented it, so it is blamed too.
      CHECK(fate.suspects == (victim < 0 ? std::vector{kCulprit} : std::vector{victim, kCulprit}));
    }
  }
}

TEST_CASE("nothing is read of headers of another version, even if all that are compared have it") {
  std::map<int, collective::Header> claims;
  for (const int rank : {1, 2}) {
    collective::Header& header = claims[rank];
    std::memset(static_cast<void*>(&header), 'a' + rank, sizeof header);  // unterminated strings
    header.version = 99;
  }
  CHECK(describe_claims(claims) == "headers that differ where nothing is read");
}

TEST_CASE("every field of a header is checked") {
  using collective::Header;
  struct Lie {
    const char* words;
    std::function<void(Header&)> tell;
  };
  const std::vector<Lie> lies = {
      {"without the magic number", [](Header& h) { h.magic ^= 1; }},
      {"that claims to be from rank 2", [](Header& h) { h.rank = 2; }},
      {"with an unknown value", [](Header& h) { h.message = collective::MessageKind{2}; }},
      {"with an unknown value", [](Header& h) { h.algorithm = Algorithm{3}; }},
      {"with an unknown value", [](Header& h) { h.operation = Operation{3}; }},
      {"with an unknown value", [](Header& h) { h.dtype = DType{4}; }},
      {"with an unknown value", [](Header& h) { h.refused = 2; }},
      {"with an unknown value", [](Header& h) { h.last = 2; }},
      {"with an unknown value", [](Header& h) { h.fused = Fused{3}; }},
      {"with an unknown value", [](Header& h) { h.integrity = Integrity{3}; }},
      {"with an unknown value", [](Header& h) { h.abstains = 2; }},
      {"with an unknown value", [](Header& h) { h.weighs = 2; }},
      {"with an unknown value", [](Header& h) { h.observes = 2; }},
      {"with an unknown value", [](Header& h) { h.zero = 2; }},
      {"with an unknown value", [](Header& h) { h.path = FusedPath{3}; }},
      {"with a step or an index out of range", [](Header& h) { h.step = -1; }},
      {"with a step or an index out of range", [](Header& h) { h.step = INT64_MAX; }},
      {"with a step or an index out of range", [](Header& h) { h.index = -1; }},
      {"with a weight out of range",
       [](Header& h) { h.weight = std::bit_cast<std::uint64_t>(-1.0); }},
      {"with a weight out of range", [](Header& h) { h.weight_cap = UINT64_MAX; }},  // a NaN
      {"with a weight out of range",
       [](Header& h) { h.audit_rate = std::bit_cast<std::uint64_t>(-0.5); }},
      {"with text that is not text", [](Header& h) { std::memset(h.rule, 'a', sizeof h.rule); }},
      {"with text that is not text", [](Header& h) { h.kind[0] = '\n'; }},
      {"with text that is not text",
       [](Header& h) {
         h.reason[3] = '\x80';
         h.reason[0] = h.reason[1] = h.reason[2] = 'a';
       }},
  };
  Header good;
  good.rank = 3;
  good.fused = Fused::kRequire;
  CHECK(collective::find_fault(good, 3).empty());
  collective::write_text(good.reason, "every character that prints, from ' ' to '~'");
  CHECK(collective::find_fault(good, 3).empty());
  for (const Lie& lie : lies) {
    Header header = good;
    lie.tell(header);
    CHECK(collective::find_fault(header, 3) == std::string("a header ") + lie.words);
  }
}

TEST_CASE("the last step there is, from one rank, makes no liar of an honest one") {
  // The malicious rank returns each header that it receives, with its own rank and one false field.
  const std::vector<std::function<void(collective::Header&)>> lies = {
      [](collective::Header& h) { h.step = collective::kMaxStep; },
      [](collective::Header& h) { h.count = 77; }};
  auto ends = local_transports(3);
  std::vector<std::vector<std::string>> messages(3);
  test::run(3, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    if (rank != 2) {
      Communicator communicator(ends[index]);
      for (std::size_t i = 0; i < lies.size(); ++i) {
        Bytes x = test::random_vector(rank, 9, DType::kFloat32);
        messages[index].push_back(test::message_of<MismatchError>([&] {
          communicator.all_reduce(x.data(), 9, DType::kFloat32, Rule::parse("mda(f=1)")).wait();
        }));
      }
      return;
    }
    for (const auto& tell : lies) {
      const Deadline deadline = Clock::now() + std::chrono::seconds(30);
      collective::Header headers[2];
      for (int peer : {0, 1}) {
        ends[index]
            ->recv(peer, &headers[peer], sizeof headers[peer], Channel::kHeaders)
            ->wait(deadline);
      }
      collective::Header account[3] = {headers[0], headers[1], headers[0]};
      account[2].rank = 2;
      tell(account[2]);
      const std::uint8_t echo[3] = {1, 1, 0};
      for (int peer : {0, 1}) {
        Transport& end = *ends[index];
        end.send(peer, &account[2], sizeof account[2], Channel::kHeaders)->wait(deadline);
        end.send(peer, echo, sizeof echo, Channel::kEchoes)->wait(deadline);
        end.send(peer, account, sizeof account, Channel::kAccounts)->wait(deadline);
      }
    }
  });
  for (int rank : {0, 1}) {
    CHECK(messages[static_cast<std::size_t>(rank)] ==
          std::vector<std::string>{
              "ranks disagree on step: 0 from ranks 0, 1; 9007199254740992 from rank 2",
              "ranks disagree on count: 9 from ranks 0, 1; 77 from rank 2"});
  }
}

}  // namespace
}  // namespace byzccl::lying_header_test
