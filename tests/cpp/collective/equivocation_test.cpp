// SPDX-License-Identifier: MIT
// Malicious ranks send different headers to different peers, or misreport the headers that they
// received. In every case no honest rank is blamed alone, some malicious rank is blamed, honest
// results are equal, and every call ends within three timeouts.

#include <algorithm>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <functional>
#include <string>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/simulation.hpp"

namespace byzccl::test::equivocation_test {
namespace {

/// The length of the float32 vector in follow(): one tile, which rank 0 owns.
constexpr std::int64_t kScriptColumns = 8;

/// The messages that a malicious rank sends to each peer. The rank waits only for headers.
struct Script {
  std::function<void(int to, collective::Header& header)> header = [](int, collective::Header&) {};
  /// Changes the headers that the rank claims to have received, including its own.
  std::function<void(int to, std::vector<collective::Header>& account)> account = [](int, auto&) {};
  /// Changes the echo, which has one byte per rank. An empty echo is not sent.
  std::function<void(int to, Bytes& echo)> echo = [](int, Bytes&) {};
  bool sends_account = true;  ///< applies if the echo contains a 1
};

using collective::Header;

/// Takes part in one reduction over `end`, in place of a communicator.
void follow(const Script& script, Transport& end) {
  const Deadline deadline = Clock::now() + std::chrono::seconds(30);
  const int n = end.size();
  std::vector<Header> got(static_cast<std::size_t>(n));
  for (int peer = 0; peer < n; ++peer) {
    if (peer == end.rank()) continue;
    end.recv(peer, &got[static_cast<std::size_t>(peer)], sizeof(Header), Channel::kHeaders)
        ->wait(deadline);
    if (peer != 0) continue;
    for (int to = 0; to < n; ++to) {  // send now: another malicious rank may be waiting
      if (to == end.rank()) continue;
      Header mine = got[0];
      mine.rank = end.rank();
      script.header(to, mine);
      end.send(to, &mine, sizeof mine, Channel::kHeaders);
    }
  }
  for (int to = 0; to < n; ++to) {
    if (to == end.rank()) continue;
    std::vector<Header> account = got;
    Header& mine = account[static_cast<std::size_t>(end.rank())];
    mine = got[0];
    mine.rank = end.rank();
    script.header(to, mine);
    script.account(to, account);
    Bytes echo(got.size());
    for (std::size_t r = 0; r < echo.size(); ++r) {
      Header same = mine;
      same.rank = static_cast<int>(r);
      echo[r] = std::byte{std::memcmp(&same, &account[r], sizeof same) != 0};
    }
    script.echo(to, echo);
    end.send(to, echo.data(), echo.size(), Channel::kEchoes);
    const bool differs = std::find(echo.begin(), echo.end(), std::byte{1}) != echo.end();
    if (differs && script.sends_account) {
      end.send(to, account.data(), sizeof(Header) * account.size(), Channel::kAccounts);
    }
  }
  const Bytes x = constant_vector(end.rank(), kScriptColumns, DType::kFloat32);
  end.send(0, x.data(), x.size());
}

constexpr int kRanks = 5;
constexpr std::chrono::milliseconds kTimeout{20'000};
const std::string kOther = "median";

struct Fate {
  enum class Kind { kDone, kMismatch, kLost } kind = Kind::kDone;
  std::string message;
  std::vector<int> suspects;
  Bytes x;
  Clock::duration took{0};
};

struct Trial {
  std::vector<Script> liars;  ///< the scripts of the last ranks
  Algorithm algorithm = Algorithm::kSharded;
};

/// Returns the outcomes of the honest ranks, in rank order.
std::vector<Fate> try_out(const Trial& trial) {
  const int honest = kRanks - static_cast<int>(trial.liars.size());
  const Simulation simulation(1);
  auto ends = local_transports(kRanks);
  std::vector<Fate> fates(static_cast<std::size_t>(honest));
  run(kRanks, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    if (rank >= honest) {
      return follow(trial.liars[static_cast<std::size_t>(rank - honest)], *ends[index]);
    }
    Fate& fate = fates[index];
    const auto start = Clock::now();
    {
      Communicator communicator(ends[index], {.algorithm = trial.algorithm, .timeout = kTimeout});
      fate.x = constant_vector(rank, kScriptColumns, DType::kFloat32);
      try {
        communicator.all_reduce(fate.x.data(), kScriptColumns, DType::kFloat32, Rule::parse("mean"))
            .wait();
      } catch (const MismatchError& error) {
        fate = {Fate::Kind::kMismatch, error.what(), {}, fate.x};
      } catch (const TransportError& error) {
        fate = {Fate::Kind::kLost, error.what(), error.suspects(), fate.x};
      }
    }
    fate.took = Clock::now() - start;
  });
  return fates;
}

void check_property(const std::vector<Fate>& fates) {
  const int honest = static_cast<int>(fates.size());
  for (const Fate& fate : fates) {
    CAPTURE(fate.message, fate.suspects);
    CHECK(fate.took < 3 * kTimeout);
    const auto mismatches = std::count_if(fates.begin(), fates.end(), [](const Fate& other) {
      return other.kind == Fate::Kind::kMismatch;
    });
    CHECK((mismatches == 0 || mismatches == honest));
    if (fate.kind == Fate::Kind::kMismatch) CHECK(fate.message == fates[0].message);
    if (fate.kind == Fate::Kind::kLost) {
      CHECK(std::any_of(fate.suspects.begin(), fate.suspects.end(),
                        [&](int suspect) { return suspect >= honest; }));
    }
    for (const Fate& other : fates) {
      if (fate.kind == other.kind && fate.kind == Fate::Kind::kDone) CHECK(fate.x == other.x);
      if (fate.kind == other.kind && fate.kind == Fate::Kind::kLost) {
        CHECK(fate.message == other.message);
      }
    }
  }
}

void say_other(Header& header) { collective::write_text(header.rule, kOther); }

TEST_CASE("a rank that tells some another header than others is among the named") {
  const auto algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  struct Lie {
    const char* words;
    std::function<void(Header&)> tell;
  };
  const std::vector<Lie> lies = {
      {"rule ", say_other},
      {"refusal ",
       [](Header& h) {
         h.refused = 1;
         collective::write_text(h.reason, "no");
       }},
      {"finish ", [](Header& h) { h.last ^= 1; }},
      {"vote ", [](Header& h) { h.abstains = 1; }},
      {"vote ", [](Header& h) { h.weighs = 1; }},
      {"step ", [](Header& h) { h.step = 7; }},
      {"count ", [](Header& h) { h.count = 9; }},
      {"protocol version ", [](Header& h) { h.version = collective::kVersion + 1; }},
      {"device kind ", [](Header& h) { collective::write_text(h.kind, "abacus"); }},
      {"previous output ", [](Header& h) { h.previous = 5; }},
      {"root ", [](Header& h) { h.root = 3; }},
      {"summary ", [](Header& h) { h.has_summary = 1; }},
      {"reason ", [](Header& h) { collective::write_text(h.reason, "why"); }},
      {"headers that differ where nothing is read", [](Header& h) { h.rule[100] = 'x'; }},
  };
  for (const Lie& lie : lies) {
    for (const int told : {1, 2}) {
      const Script script{.header = [&](int to, Header& h) {
        if (to < told) lie.tell(h);
      }};
      const auto fates = try_out({{script}, algorithm});
      CAPTURE(to_text(algorithm), lie.words, told, fates[0].message, fates[1].message);
      check_property(fates);
      for (const Fate& fate : fates) {
        CHECK(fate.kind == Fate::Kind::kLost);
        CHECK(fate.message.find("rank 4 told others something else") == 0);
        CHECK(fate.message.find(lie.words) != std::string::npos);
        CHECK(fate.suspects.size() >= 2);
      }
      if (told == 1) CHECK(fates[0].suspects == std::vector<int>{0, 4});
    }
  }
}

TEST_CASE("two accounts are both shown") {
  const Script script{.header = [](int to, Header& h) {
    if (to == 0) say_other(h);
  }};
  const auto fates = try_out({{script}});
  CHECK((fates[1].message ==
             "rank 4 told others something else, or ranks 0, 4 do not all say what it told them: "
             "rule median to rank 0; mean to ranks 1, 2, 3 (step 0, all_reduce mean)" ||
         fates[1].message ==
             "rank 4 told others something else, or ranks 0, 4 do not all say what it told them: "
             "rule mean to ranks 1, 2, 3; median to rank 0 (step 0, all_reduce mean)"));
}

TEST_CASE("the same lie to all is a mismatch that all raise, whatever it claims") {
  struct Lie {
    std::function<void(Header&)> tell;
    std::string words;
  };
  const Lie lies[] = {
      {say_other, "ranks disagree on rule: mean from ranks 0, 1, 2, 3; median from rank 4"},
      {[](Header& h) {
         h.count = INT64_MAX;
         h.root = -7;
         h.size = INT32_MIN;
       },
       "ranks disagree on count: 8 from ranks 0, 1, 2, 3; 9223372036854775807 from rank 4\n"
       "ranks disagree on world size: 5 from ranks 0, 1, 2, 3; -2147483648 from rank 4"},
      {[](Header& h) {
         std::memset(static_cast<void*>(&h), 0xff, sizeof h);
         h.magic = collective::kMagic;
         h.version = collective::kVersion + 1;
       },
       concat("ranks disagree on protocol version: ", collective::kVersion,
              " from ranks 0, 1, 2, 3; ", collective::kVersion + 1, " from rank 4")}};
  for (const Lie& lie : lies) {
    const Script script{.header = [&](int, Header& h) { lie.tell(h); }};
    for (const Fate& fate : try_out({{script}})) {
      CHECK(fate.kind == Fate::Kind::kMismatch);
      CHECK(fate.message == lie.words);
    }
  }
}

TEST_CASE("an honest rank that is accused is not named alone") {
  for (const int victims : {1, 2, 4}) {
    const Script script{.account = [&](int to, std::vector<Header>& account) {
      if (to < victims) say_other(account[1]);
    }};
    const auto fates = try_out({{script}});
    CAPTURE(victims, fates[0].message, fates[1].message);
    check_property(fates);
    CHECK(fates[0].kind == Fate::Kind::kLost);
  }
}

TEST_CASE("of contradictions between as few ranks all name the first") {
  const Script script{.account = [](int, std::vector<Header>& account) {
    for (const std::size_t about : {1u, 2u}) say_other(account[about]);
  }};
  for (const Fate& fate : try_out({{script}})) CHECK(fate.suspects == std::vector<int>{1, 4});
}

TEST_CASE("echoes and accounts that are missing, wrong or noise name who sent them") {
  const std::vector<Script> scripts = {
      {.echo = [](int, Bytes& echo) { echo.clear(); }},
      {.echo = [](int to, Bytes& echo) { echo.resize(to == 0 ? 0 : kRanks); }},
      {.echo = [](int, Bytes& echo) { echo.resize(kRanks + 1); }},
      {.echo = [](int, Bytes& echo) { echo[2] = std::byte{7}; }},
      {.echo = [](int, Bytes& echo) { echo[2] = std::byte{1}; }, .sends_account = false},
      {.account = [](int, std::vector<Header>& account) { say_other(account[4]); }},
      {.account = [](int, std::vector<Header>& account) { account[1].magic ^= 1; }},
      {.account = [](int, std::vector<Header>& account) { account[2].rule[0] = '\n'; }},
      {.account = [](int, std::vector<Header>& account) { account[2].rank = 3; }},
  };
  for (std::size_t i = 0; i < scripts.size(); ++i) {
    const auto fates = try_out({{scripts[i]}});
    CAPTURE(i, fates[0].message, fates[1].message);
    check_property(fates);
    CHECK(fates[0].kind == Fate::Kind::kLost);
    CHECK(fates[0].suspects == std::vector<int>{4});
  }
}

TEST_CASE("a rank whose header is altered on its way out does not get an honest rank blamed") {
  // The rank's own code is unaware of the change, and echoes the header that it meant to send.
  for (const int told : {1, 4}) {
    const Script script{
        .header =
            [&](int to, Header& h) {
              if (to < told) say_other(h);
            },
        .echo = [](int, Bytes& echo) { std::fill(echo.begin(), echo.end(), std::byte{0}); }};
    const auto fates = try_out({{script}});
    CAPTURE(told, fates[0].message, fates[1].message);
    check_property(fates);
    CHECK(fates[0].kind == Fate::Kind::kLost);
    CHECK(fates[0].suspects.size() >= 2);
  }
}

TEST_CASE("two liars together") {
  const Script accuses{.account = [](int, std::vector<Header>& account) { say_other(account[1]); }};
  const Script equivocates{.header = [](int to, Header& h) {
    if (to == 0) say_other(h);
  }};
  const Script covers{.account = [](int to, std::vector<Header>& account) {
    if (to == 0) say_other(account[3]);
  }};
  const Script accuses_to_one{.account = [](int to, std::vector<Header>& account) {
    if (to == 0) say_other(account[2]);
  }};
  for (const Script& other : {accuses, covers, accuses_to_one, equivocates}) {
    for (const Script& first : {accuses, equivocates}) {
      const auto fates = try_out({{first, other}});
      CAPTURE(fates[0].message, fates[1].message);
      check_property(fates);
      CHECK(fates[0].kind == Fate::Kind::kLost);
    }
  }
}

}  // namespace
}  // namespace byzccl::test::equivocation_test
