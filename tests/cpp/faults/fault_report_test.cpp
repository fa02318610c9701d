// SPDX-License-Identifier: MIT
// Tests which ranks are blamed for given fault reports, and the parsing of store entries.

#include "csrc/faults/fault_report.hpp"

#include <random>
#include <string>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::collective::fault_report_test {
namespace {

using Kind = FaultReport::Kind;
using Ranks = std::vector<int>;

TEST_CASE("a chain of ranks that wait for each other ends at the one that is silent") {
  // In a ring of six, rank 3 is silent, 4 waits for 3, 5 waits for 4, and so on up to rank 2.
  FaultReports fault_reports;
  for (int rank = 4; rank != 3; rank = (rank + 1) % 6) {
    fault_reports[rank] = {Kind::kTimedOut, {(rank + 5) % 6}, ""};
    const int last = rank;
    if (last == 2) break;
  }
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{3});
  CHECK(explain_suspects({3}, {fault_reports, {}}, std::chrono::seconds(300)) ==
        "rank 3 did not answer within 300 s");
}

TEST_CASE("a rank that wrote is only a victim") {
  const FaultReports fault_reports = {{0, {Kind::kGone, {1}, ""}}, {1, {Kind::kGone, {2}, ""}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{2});
}

TEST_CASE("all that are silent are named") {
  const FaultReports fault_reports = {{0, {Kind::kTimedOut, {1}, ""}}, {2, {Kind::kGone, {3}, ""}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{1, 3});
  CHECK(explain_suspects({1, 3}, {fault_reports, {}}, std::chrono::milliseconds(250)) ==
        "rank 1 did not answer within 250 ms; rank 3 closed the connection");
}

TEST_CASE("a rank that lied or gave up is named before one that is silent") {
  FaultReports fault_reports = {{0, {Kind::kTimedOut, {4}, ""}},
                                {1, {Kind::kLied, {2}, "noise"}},
                                {3, {Kind::kLied, {2}, "nothing"}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{2});
  CHECK(explain_suspects({2}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "rank 2 broke the protocol: noise");
  fault_reports = {{0, {Kind::kTimedOut, {4}, ""}}, {3, {Kind::kGaveUp, {3}, "done"}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{3});
  CHECK(explain_suspects({3}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "rank 3 gave up: done");
}

TEST_CASE("of two ranks that lied each is explained") {
  const FaultReports fault_reports = {{0, {Kind::kLied, {4}, "noise"}},
                                      {1, {Kind::kLied, {4}, "noise"}},
                                      {2, {Kind::kLied, {5}, "nothing"}},
                                      {3, {Kind::kLied, {5}, "nothing"}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{4, 5});
  CHECK(explain_suspects({4, 5}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "rank 4 broke the protocol: noise; rank 5 broke the protocol: nothing");
}

TEST_CASE("a rank that alone accuses another is named with it") {
  FaultReports fault_reports = {{0, {Kind::kGone, {3}, ""}}, {3, {Kind::kLied, {2}, "noise"}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{2, 3});
  CHECK(explain_suspects({2, 3}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "rank 2 broke the protocol: noise; or rank 3, which alone says so, is wrong");
  fault_reports[3] = {Kind::kContradicted, {1, 2}, "1 and 2"};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{1, 2, 3});
  CHECK(explain_suspects({1, 2, 3}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "1 and 2; or rank 3, which alone says so, is wrong");
  fault_reports[3] = {Kind::kContradicted, {2, 3}, "2 and 3"};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{2, 3});
  CHECK(explain_suspects({2, 3}, {fault_reports, {}}, std::chrono::seconds(1)) == "2 and 3");
}

TEST_CASE("a rank that wakes up late is named although it writes") {
  const FaultReports fault_reports = {{0, {Kind::kTimedOut, {1}, ""}},
                                      {1, {Kind::kGone, {0}, ""}},
                                      {2, {Kind::kTimedOut, {1}, ""}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{1});
}

TEST_CASE("a lost link between two that live names nobody, and says so") {
  const FaultReports fault_reports = {{0, {Kind::kGone, {1}, ""}}, {1, {Kind::kGone, {0}, ""}}};
  CHECK(suspects_of({fault_reports, {}}, 6).empty());
  CHECK(explain_suspects({}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "a connection between live ranks broke: rank 0 lost rank 1; rank 1 lost rank 0");
}

TEST_CASE("an explanation keeps the network's reason, and claims no timeout that has not passed") {
  const std::chrono::seconds timeout(600);
  Statements words{
      {{0, *parse_fault_report("g* no route", 9)}, {1, *parse_fault_report("t*? ", 9)}}, {}};
  CHECK(suspects_of(words, 3) == Ranks{2});
  CHECK(explain_suspects({2}, words, timeout) == "rank 2 did not answer; on rank 0, no route");
  for (int rank = 2; rank < 9; ++rank) words.fault_reports[rank] = words.fault_reports[0];
  const std::string many = explain_suspects({}, words, timeout);
  CHECK(many.starts_with(kBrokenConnection));
  CHECK(many.ends_with("on rank 4, no route; in all, 8 ranks have such errors"));
}

TEST_CASE("a rank that a broken connection has interrupted calls no live rank late") {
  const auto report = [](const char* text) { return *parse_fault_report(text, 5); };
  const bool is_of_nccl = GENERATE(false, true);
  Statements words{{{1, report(is_of_nccl ? "g* no route" : "g2 ")},
                    {2, report(is_of_nccl ? "g* no route" : "g1 ")},
                    {3, report("t2,4*? ")}},
                   {{0, Presence::kWaits}, {4, Presence::kHere}}};
  CHECK(suspects_of(words, 5).empty());
  CHECK(explain_suspects({}, words, std::chrono::seconds(1)).starts_with(kBrokenConnection));
  words.present.erase(0);
  words.fault_reports[0] = report("t2,4*? ");
  CHECK(suspects_of(words, 5).empty());

  SECTION("a silent rank is still blamed") { words.present.erase(4); }
  SECTION("a late rank is still blamed after a timeout") {
    words.fault_reports[0].was_interrupted = false;
  }
  CHECK(suspects_of(words, 5) == Ranks{4});
}

TEST_CASE("a rank that waits for one waits for every rank that is silent") {
  FaultReports fault_reports = {{0, {Kind::kTimedOut, {}, "", true}},
                                {2, {Kind::kTimedOut, {}, "", true}}};
  CHECK(suspects_of({fault_reports, {}}, 4) == Ranks{1, 3});
  CHECK(explain_suspects({1, 3}, {fault_reports, {}}, std::chrono::seconds(2)) ==
        "rank 1 did not answer within 2 s; rank 3 did not answer within 2 s");
  CHECK(suspects_of({fault_reports, {}}, 3) == Ranks{1});
  fault_reports[1] = {Kind::kTimedOut, {}, "", true};
  CHECK(suspects_of({fault_reports, {}}, 3).empty());
  CHECK(explain_suspects({}, {fault_reports, {}}, std::chrono::seconds(2)) ==
        "rank 0 lost some rank; rank 1 lost some rank; rank 2 lost some rank");
  fault_reports[1] = {Kind::kGone, {0}, ""};
  CHECK(suspects_of({fault_reports, {}}, 3).empty());
  fault_reports[1] = {Kind::kGaveUp, {1}, "out of memory"};
  CHECK(suspects_of({fault_reports, {}}, 4) == Ranks{1});
}

TEST_CASE("of ranks that contradict each other the fewest are named, after who is proven to lie") {
  FaultReports fault_reports = {{0, {Kind::kContradicted, {1, 2, 3}, "0 of it"}},
                                {4, {Kind::kTimedOut, {5}, ""}},
                                {5, {Kind::kContradicted, {1, 2, 3}, "5 of it"}}};
  CHECK(suspects_of({fault_reports, {}}, 7) == Ranks{1, 2, 3});
  fault_reports[1] = {Kind::kContradicted, {0, 2}, "1 of it"};
  fault_reports[6] = {Kind::kContradicted, {0, 2}, "6 of it"};
  CHECK(suspects_of({fault_reports, {}}, 7) == Ranks{0, 2});
  CHECK(explain_suspects({0, 2}, {fault_reports, {}}, std::chrono::seconds(1)) == "1 of it");
  fault_reports[2] = {Kind::kContradicted, {2, 3}, "2 of it"};  // as small, but has one accuser
  CHECK(suspects_of({fault_reports, {}}, 7) == Ranks{0, 2});
  fault_reports[3] = {Kind::kLied, {2}, "noise"};
  fault_reports[4] = {Kind::kLied, {2}, "noise"};
  CHECK(suspects_of({fault_reports, {}}, 7) == Ranks{2});
  CHECK(explain_suspects({2}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "rank 2 broke the protocol: noise");
}

TEST_CASE("of accusations with as many suspects the one that more ranks make counts") {
  const FaultReports fault_reports = {{2, {Kind::kContradicted, {2, 3}, "alone"}},
                                      {4, {Kind::kContradicted, {0, 1}, "together"}},
                                      {5, {Kind::kContradicted, {0, 1}, "together"}}};
  CHECK(suspects_of({fault_reports, {}}, 7) == Ranks{0, 1});
  // If two accusations have equally many accusers, that of the lowest rank counts.
  const FaultReports alike = {{1, {Kind::kContradicted, {1, 3}, "one"}},
                              {2, {Kind::kContradicted, {2, 4}, "another"}}};
  CHECK(suspects_of({alike, {}}, 7) == Ranks{1, 3});
}

TEST_CASE("a rank that gives up does so for itself, whichever others it names") {
  const FaultReports fault_reports = {{2, {Kind::kGaveUp, {1}, "out of memory"}}};
  CHECK(suspects_of({fault_reports, {}}, 4) == Ranks{2});
  CHECK(explain_suspects({2}, {fault_reports, {}}, std::chrono::seconds(1)) ==
        "rank 2 gave up: out of memory");
}

TEST_CASE("silent is who has written neither a fault_report nor an answer") {
  const FaultReports fault_reports = {{1, {Kind::kGone, {0}}}};
  CHECK(Statements{fault_reports, {}}.silent(4) == 3);
  CHECK(Statements{fault_reports, {{3, Presence::kHere}}}.silent(4) == 2);
  CHECK(Statements{fault_reports, {{0, Presence::kHere}}}.silent(2) == 0);
}

TEST_CASE("all whose messages are missing are named, however many") {
  FaultReports fault_reports = {{0, {Kind::kGone, {3, 2}}}, {1, {Kind::kGone, {3}}}};
  CHECK(suspects_of({fault_reports, {}}, 6) == Ranks{2, 3});
  fault_reports = {{0, {Kind::kTimedOut, {5, 3, 4, 1}}}, {1, {Kind::kTimedOut, {3, 4, 5}}}};
  CHECK(suspects_of({fault_reports, {}}, 8) == Ranks{3, 4, 5});
  CHECK(explain_suspects({3, 4}, {fault_reports, {}}, std::chrono::seconds(2)) ==
        "rank 3 did not answer within 2 s; rank 4 did not answer within 2 s");
}

TEST_CASE("where all must be there, a silent rank that nobody waits for is named, too") {
  // In a ring, only rank 3 would have waited for rank 2.
  const FaultReports fault_reports = {{4, {Kind::kGone, {3}, "", true}}};
  std::map<int, Presence> present = {
      {0, Presence::kWaits}, {1, Presence::kHere}, {5, Presence::kWaits}};
  CHECK(suspects_of({fault_reports, present}, 6) == Ranks{2, 3});
  CHECK(explain_suspects({2, 3}, {fault_reports, present}, std::chrono::seconds(1)) ==
        "rank 2 fell silent; rank 3 closed the connection");
  const FaultReports late = {{4, {Kind::kTimedOut, {3}, "", true}}};
  CHECK(explain_suspects({2}, {late, present}, std::chrono::seconds(1)) ==
        "rank 2 did not answer within 1 s");
}

TEST_CASE(
    "a rank that says it waits is a victim; one that is only there still keeps others waiting") {
  const FaultReports fault_reports = {{0, {Kind::kTimedOut, {2, 1}}}, {3, {Kind::kTimedOut, {1}}}};
  CHECK(suspects_of({fault_reports, {{1, Presence::kWaits}}}, 4) == Ranks{2});
  CHECK(suspects_of({fault_reports, {{1, Presence::kHere}}}, 4) == Ranks{1, 2});
}

TEST_CASE("fault_reports and answers survive the store") {
  for (const Ranks& peers : {Ranks{0, 3, 12}, Ranks{3, 12}}) {
    const auto all =
        parse_fault_report(to_text(FaultReport{Kind::kContradicted, peers, "a, b"}), 13);
    REQUIRE(all.has_value());
    CHECK((all->kind == Kind::kContradicted && all->peers == peers && all->detail == "a, b"));
  }
  for (const Kind kind : {Kind::kTimedOut, Kind::kGone, Kind::kLied, Kind::kGaveUp}) {
    const Ranks peers = kind == Kind::kLied ? Ranks{12} : Ranks{12, 0};
    const auto read = parse_fault_report(to_text(FaultReport{kind, peers, "a b"}), 13);
    REQUIRE(read.has_value());
    CHECK((read->kind == kind && read->peers == peers && read->detail == "a b"));
    CHECK_FALSE(read->everybody);
  }
  const auto any = parse_fault_report(to_text(FaultReport{Kind::kGone, {}, "c", true}), 2);
  REQUIRE(any.has_value());
  CHECK((any->peers.empty() && any->everybody && any->detail == "c"));
  const auto both = parse_fault_report(to_text(FaultReport{Kind::kTimedOut, {1}, "", true}), 2);
  REQUIRE(both.has_value());
  CHECK((both->peers == Ranks{1} && both->everybody));
  for (const Answer& answer : {Answer{}, Answer{Presence::kWaits}, Answer{Presence::kWaits, 12},
                               Answer{Presence::kWaits, 0, 0}, Answer{Presence::kHere, -1, 12}}) {
    CHECK(parse_answer(to_text(answer), 13) == answer);
  }
  for (const char* text : {"", "wait", "waits ", "waits 13", "waits -1", "waits 1 ", "here 1",
                           "here, longest for ", "here, longest for 13"}) {
    CAPTURE(text);
    CHECK_FALSE(parse_answer(text, 13).has_value());
  }
  for (const bool has_waited : {false, true}) {
    const FaultReport report{Kind::kGone, {3}, "d", false, false, has_waited};
    CHECK(parse_fault_report(to_text(report), 13).value().has_waited == has_waited);
  }
  for (const bool everybody : {false, true}) {
    const FaultReport after{Kind::kGone, {3}, "d", everybody, true};
    const auto read = parse_fault_report(to_text(after), 13);
    REQUIRE(read.has_value());
    CHECK((read->after_verdict && read->everybody == everybody && read->peers == Ranks{3}));
  }
}

TEST_CASE("other text is not read as a fault report") {
  for (const char* text :
       {"",      "t",    "t ",     "x1 ",   "t-1 ",  "t1",    "t7 ",    "t99999999999 ",
        "1 ",    "t*",   "t*1 ",   "c ",    "c1 ",   "c*",    "c1,1 ",  "c2,1 ",
        "c1,7 ", "c1,2", "c1,,2 ", "t1,1 ", "t1,7 ", "t1;2 ", "c1,2* ", "l1,2 ",
        "l1* ",  "l* "}) {
    CAPTURE(text);
    CHECK_FALSE(parse_fault_report(text, 7).has_value());
  }
  CHECK_FALSE(parse_fault_report("t1 " + std::string(5000, 'a'), 7).has_value());
}

TEST_CASE("with one character changed a fault_report is refused, or says what it then says") {
  std::mt19937 random(3);
  const std::string characters = "tglacx 0123\n-*,";
  const std::string good = to_text(FaultReport{Kind::kContradicted, {0, 2, 3}, "a, b"});
  int refused = 0;
  int read = 0;
  for (int i = 0; i < 2000; ++i) {
    std::string text = good;
    text[random() % text.size()] = characters[random() % characters.size()];
    const auto fault_report = parse_fault_report(text, 4);
    ++(fault_report ? read : refused);
    if (!fault_report) continue;
    CAPTURE(text);
    for (const int peer : fault_report->peers) CHECK((peer >= 0 && peer < 4));
    const auto again = parse_fault_report(to_text(*fault_report), 4);
    REQUIRE(again.has_value());
    CHECK((again->kind == fault_report->kind && again->peers == fault_report->peers));
    CHECK((again->detail == fault_report->detail && again->everybody == fault_report->everybody));
  }
  CHECK((refused > 200 && read > 200));
}

}  // namespace
}  // namespace byzccl::collective::fault_report_test
