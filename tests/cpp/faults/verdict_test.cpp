// SPDX-License-Identifier: MIT
// Tests the text form of verdicts on the store, and when a rank rejects a verdict.

#include "csrc/faults/verdict.hpp"
#include "csrc/base/printable.hpp"

#include <byzccl/error.hpp>
#include <locale>
#include <string>
#include <vector>

#include "csrc/faults/store_text.hpp"
#include "support/catch.hpp"

namespace byzccl::collective::verdict_test {
namespace {

using Kind = FaultReport::Kind;
using Ranks = std::vector<int>;

bool agrees(const Verdict& verdict, const Statements& words, int me) {
  return agrees(verdict, words, me, 6);
}

TEST_CASE("a verdict survives the store") {
  const auto verdict = parse_verdict(to_text(Verdict{{0, 5}, "x y"}), 6);
  REQUIRE(verdict.has_value());
  CHECK((verdict->suspects == Ranks{0, 5} && verdict->message == "x y"));
  REQUIRE(parse_verdict("\nnobody", 1).has_value());
  for (const char* text : {"", "1", "1 2", "7 \n", "-1 \n", "a \n", "1,2\n"}) {
    CAPTURE(text);
    CHECK_FALSE(parse_verdict(text, 7).has_value());
  }
  CHECK_FALSE(parse_verdict("1 \n" + std::string(5000, 'a'), 7).has_value());
}

TEST_CASE("texts that are parsed again do not depend on the global locale") {
  struct Grouped : std::numpunct<char> {
    std::string do_grouping() const override { return "\3"; }
    char do_decimal_point() const override { return ';'; }
  };
  const std::locale before = std::locale::global({std::locale::classic(), new Grouped});
  const auto verdict = parse_verdict(to_text(Verdict{{1024}, "x"}), 2048);
  const std::string path = concat("/proc/", 12345, "/", 0.5);
  std::locale::global(before);
  CHECK(verdict.value_or(Verdict()).suspects == Ranks{1024});
  CHECK(path == "/proc/12345/0.5");
}

TEST_CASE("suspects come once each, ascending") {
  const auto verdict = parse_verdict("3 1 3 1 1 \nx", 4);
  REQUIRE(verdict.has_value());
  CHECK(verdict->suspects == Ranks{1, 3});
}

TEST_CASE("a verdict prints, whatever bytes are in the store") {
  CHECK(printable("caf\u00e9 \u65e5\u672c \U0001f600") == "caf\u00e9 \u65e5\u672c \U0001f600");
  CHECK(printable("a\nb\tc\rd") == "a b c d");
  CHECK(printable(std::string("a\0b\x1b[2J\x7f", 8)) == "a?b?[2J?");
  CHECK(printable("\u0085\u009b\u2028\u202e\u2066\u200f\ufeff") == "?????? ");
  CHECK(printable("\xc3") == "?");
  CHECK(printable("\xc3(") == "?(");
  CHECK(printable("\xff\xfe\x80") == "???");
  CHECK(printable("\xc0\xaf\xe0\x80\xaf") == "?????");  // overlong
  CHECK(printable("\xed\xa0\x80") == "???");            // a surrogate
  CHECK(printable("\xed\xbf\xbf") == "???");            // the last surrogate
  CHECK(printable("\xf4\x90\x80\x80") == "????");       // above U+10FFFF
  const auto verdict = parse_verdict("1 \n\x1b[31mrank 1\xe9\n", 2);
  REQUIRE(verdict.has_value());
  CHECK(verdict->message == "?[31mrank 1? ");
  const auto fault_report = parse_fault_report("a1 \xff\x07", 2);
  REQUIRE(fault_report.has_value());
  CHECK(fault_report->detail == "??");
}

TEST_CASE("a text that is too long for the store is cut between characters, and not lost") {
  for (const int offset : {0, 1, 2, 3}) {
    std::string words(static_cast<std::size_t>(offset), 'x');
    for (int i = 0; i < 3000; ++i) words += "\u20ac";
    const std::string whole = printable(words);
    REQUIRE(whole == words);
    const auto fault_report =
        parse_fault_report(to_text(FaultReport{Kind::kGaveUp, {1}, words}), 2);
    REQUIRE(fault_report.has_value());
    CHECK((fault_report->detail.size() > 4000 && words.starts_with(fault_report->detail)));
    CHECK(fault_report->detail.find('?') == std::string::npos);
    const auto verdict = parse_verdict(to_text(Verdict{{1}, words}), 2);
    REQUIRE(verdict.has_value());
    CHECK((verdict->message.size() > 4000 && words.starts_with(verdict->message)));
    CHECK(verdict->message.find('?') == std::string::npos);
  }
}

TEST_CASE("a rank believes a verdict that a report supports") {
  const FaultReports fault_reports = {{0, {Kind::kGone, {3}}}, {1, {Kind::kTimedOut, {0, 3}}}};
  CHECK(agrees({{3}, ""}, {fault_reports, {}}, 0));
  CHECK(agrees({{3}, ""}, {fault_reports, {}}, 1));  // rank 0 has reported, so it is a victim too
  FaultReports lied = {{0, {Kind::kGone, {1}}}, {1, {Kind::kLied, {2}, "noise"}}};
  CHECK(agrees({{1, 2}, ""}, {lied, {}}, 0));
  lied[3] = {Kind::kLied, {2}, "noise"};
  CHECK(agrees({{2}, ""}, {lied, {}}, 0));
  CHECK(agrees({{1, 2}, ""}, {lied, {}}, 3));  // a verdict from before rank 3's report
  const FaultReports left = {{0, {Kind::kGone, {1}}}, {1, {Kind::kGaveUp, {1}, "out of memory"}}};
  CHECK(agrees({{1}, ""}, {left, {}}, 0));
  const FaultReports ring = {{4, {Kind::kGone, {3}, "", true}}, {5, {Kind::kGone, {4}}}};
  CHECK(agrees({{2, 3}, ""}, {ring, {}}, 5));
  const FaultReports link = {{0, {Kind::kGone, {1}}}, {1, {Kind::kGone, {0}}}};
  CHECK(agrees({{}, ""}, {link, {}}, 0));
  const FaultReports two = {{0, {Kind::kContradicted, {2, 5}, "a"}},
                            {1, {Kind::kContradicted, {2, 3, 4}, "b"}},
                            {3, {Kind::kContradicted, {2, 5}, "c"}}};
  // Rank 1 saw another contradiction, but both contain a malicious rank.
  CHECK(agrees({{2, 5}, "a"}, {two, {}}, 1));
  CHECK(agrees({{}, ""}, {two, {}}, 1));  // rank 1 is not waiting for the silent ranks
}

TEST_CASE("a rank does not believe a verdict that contradicts what it saw") {
  const FaultReports fault_reports = {{0, {Kind::kGone, {3}}}, {1, {Kind::kGone, {3}}}};
  CHECK_FALSE(agrees({{2}, ""}, {fault_reports, {}}, 0));     // 2 is not accused, and 3 is spared
  CHECK_FALSE(agrees({{2, 3}, ""}, {fault_reports, {}}, 0));  // no report accuses 2
  CHECK_FALSE(agrees({{}, ""}, {fault_reports, {}}, 0));
  const FaultReports lied = {
      {0, {Kind::kLied, {2}, "noise"}}, {1, {Kind::kGone, {0}}}, {2, {Kind::kGone, {1}}}};
  CHECK_FALSE(agrees({{1}, ""}, {lied, {}}, 0));
  CHECK_FALSE(agrees({{2}, ""}, {lied, {}}, 1));  // only rank 0 accuses 2
  const FaultReports left = {{0, {Kind::kLied, {2}, "noise"}},
                             {1, {Kind::kGaveUp, {1}, "no time"}}};
  CHECK_FALSE(agrees({{1}, ""}, {left, {}}, 0));  // true, but it spares the violator
  Statements silent{{{0, {Kind::kGone, {3}, "", true}}}, {}};
  CHECK(agrees({{2, 3}, ""}, silent, 0));
  silent.early = true;  // rank 2 may be alive, and not have had time to answer
  CHECK_FALSE(agrees({{2, 3}, ""}, silent, 0));
  const FaultReports framed = {{0, {Kind::kGone, {2}}}, {2, {Kind::kTimedOut, {1}}}};
  CHECK(agrees({{1}, ""}, {framed, {}}, 0));
  CHECK_FALSE(agrees({{1}, ""}, {framed, {{1, Presence::kWaits}}}, 0));
}

TEST_CASE("a verdict that names one lost rank stands, though this rank misses a second one") {
  const Statements words{{{0, {Kind::kTimedOut, {2, 3}}}}, {}};
  CHECK(agrees({{3}, ""}, words, 0));
  CHECK_FALSE(agrees({{}, ""}, words, 0));
}

TEST_CASE("a rank that has yet to speak is not believed to be lost because one other says so") {
  const FaultReports fault_reports = {{0, {Kind::kGone, {3}}}, {3, {Kind::kTimedOut, {1}}}};
  Statements words{fault_reports, {}, true};
  CHECK_FALSE(agrees({{1}, ""}, words, 0));
  words.early = false;  // rank 1 would have answered by now
  CHECK(agrees({{1}, ""}, words, 0));
  words.present[1] = Presence::kHere;  // rank 1 has answered
  CHECK_FALSE(agrees({{1}, ""}, words, 0));
  CHECK(agrees({{1, 3}, ""}, words, 0));
}

TEST_CASE("a late rank gets the time to answer, however many have waited for it") {
  Statements words{{{0, {Kind::kTimedOut, {1}}}, {2, {Kind::kTimedOut, {1}}}}, {}, true};
  CHECK_FALSE(agrees({{1}, ""}, words, 0));
  words.early = false;
  CHECK(agrees({{1}, ""}, words, 0));
  // A live rank writes its report before it closes any connection.
  CHECK(agrees({{1}, ""}, {{{0, {Kind::kGone, {1}}}}, {}, true}, 0));
  const FaultReports two = {
      {0, {Kind::kGone, {2}}}, {2, {Kind::kGone, {1}}}, {3, {Kind::kGone, {1}}}};
  CHECK(agrees({{1}, ""}, {two, {}, true}, 0));
}

TEST_CASE("a rank that answers is lost if two say so, unless it waits itself") {
  const FaultReports two = {{0, {Kind::kGone, {1}}}, {2, {Kind::kGone, {1}}}};
  CHECK(agrees({{1}, ""}, {two, {{1, Presence::kHere}}}, 0));
  CHECK_FALSE(agrees({{1}, ""}, {two, {{1, Presence::kWaits}}}, 0));
}

TEST_CASE("a rank that has waited in vain itself does not believe that it is late") {
  FaultReports reports = {
      {0, {Kind::kTimedOut, {1}}}, {1, {Kind::kGone, {0}}}, {2, {Kind::kTimedOut, {1}}}};
  CHECK(agrees({{1}, ""}, {reports, {}}, 1));
  reports[1].kind = Kind::kTimedOut;
  CHECK_FALSE(agrees({{1}, ""}, {reports, {}}, 1));
}

TEST_CASE("a verdict on a late rank stands for that one and others that come later still") {
  Statements words{{{0, {Kind::kTimedOut, {5, 3}, "", true}}},
                   {{1, Presence::kWaits}, {3, Presence::kHere}, {5, Presence::kHere}}};
  for (const int late : {5, 3}) {
    words.fault_reports[late] = {Kind::kGone, {0}, "", false, true};
    CHECK(agrees({{0, 5}, ""}, words, late));
  }
}

TEST_CASE("a rank that closed its connections after a verdict is not lost") {
  FaultReports fault_reports = {{0, {Kind::kGone, {3}}},
                                {1, {Kind::kGone, {3}}},
                                {2, {Kind::kGone, {3, 1}, "", false, true}},
                                {4, {Kind::kGone, {3, 1}, "", false, true}}};
  CHECK_FALSE(agrees({{1}, ""}, {fault_reports, {}}, 2));
  CHECK_FALSE(agrees({{1}, ""}, {fault_reports, {}}, 0));
}

TEST_CASE("a rank that is named itself believes it only where another rank has a reason") {
  FaultReports fault_reports = {{0, {Kind::kTimedOut, {1}}}, {1, {Kind::kGone, {0}}}};
  CHECK_FALSE(agrees({{1}, ""}, {fault_reports, {}}, 1));  // only rank 0 accuses it
  CHECK(agrees({{0, 1}, ""}, {fault_reports, {}}, 1));
  CHECK(collective::agrees({{1}, ""}, {fault_reports, {}}, 1, 2));  // no other rank can confirm
  fault_reports[2] = {Kind::kTimedOut, {1}};
  CHECK(agrees({{1}, ""}, {fault_reports, {}}, 1));
  fault_reports.erase(2);
  fault_reports[1] = {Kind::kTimedOut, {0}};
  CHECK_FALSE(agrees({{1}, ""}, {fault_reports, {}}, 1));
  fault_reports = {{0, {Kind::kGone, {2}}}, {1, {Kind::kGone, {0}}}};
  CHECK_FALSE(agrees({{1}, ""}, {fault_reports, {}}, 1));
  // A rank cannot know what happened to its messages in transit, but it knows what it did itself.
  fault_reports = {{0, {Kind::kLied, {1}, "noise"}}, {1, {Kind::kGone, {0}}}};
  CHECK_FALSE(agrees({{1}, ""}, {fault_reports, {}}, 1));
  CHECK(agrees({{0, 1}, ""}, {fault_reports, {}}, 1));
  fault_reports[2] = {Kind::kLied, {1}, "noise"};
  CHECK(agrees({{1}, ""}, {fault_reports, {}}, 1));
  fault_reports[1] = {Kind::kLied, {0}, "noise"};
  CHECK_FALSE(agrees({{1}, ""}, {fault_reports, {}}, 1));
  fault_reports[1] = {Kind::kGaveUp, {1}, "out of memory"};
  CHECK(agrees({{1}, ""}, {fault_reports, {}}, 1));
  fault_reports[0] = fault_reports[2] = {Kind::kGone, {1}};
  CHECK(agrees({{1}, ""}, {fault_reports, {}}, 1));
  fault_reports = {{0, {Kind::kContradicted, {1, 2}, "a and b"}}, {1, {Kind::kGone, {0}}}};
  CHECK(agrees({{0, 1, 2}, ""}, {fault_reports, {}}, 1));
  CHECK_FALSE(agrees({{1, 2}, ""}, {fault_reports, {}}, 1));
}

TEST_CASE("a contested verdict shows both, and names whom the rank would name, never itself") {
  const Verdict own =
      contested({{1}, "rank 1 broke the protocol"},
                {{0, 3}, "rank 3 closed the connection (step 2, all_reduce mean)"}, 0);
  CHECK(own.suspects == Ranks{3});
  CHECK(own.message ==
        "contested: the store says rank 1; this rank saw: rank 3 closed the connection (step 2, "
        "all_reduce mean); in the words of the store: rank 1 broke the protocol");
  CHECK(contested({{}, "x"}, own, 0).message.starts_with("contested: the store says nobody; "));
  CHECK(contested({{0, 2}, "x"}, own, 0)
            .message.starts_with("contested: the store says ranks 0, 2; "));
}

}  // namespace
}  // namespace byzccl::collective::verdict_test
