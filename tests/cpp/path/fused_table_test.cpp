// SPDX-License-Identifier: MIT
// Tests path tables: the path for each size, and parse errors with their line numbers.

#include "csrc/path/fused_table.hpp"

#include <byzccl/error.hpp>
#include <string>

#include "support/catch.hpp"
#include "support/errors.hpp"

namespace byzccl::fused_table_test {
namespace {

constexpr Algorithm kSharded = Algorithm::kSharded;
constexpr Algorithm kRing = Algorithm::kRing;

TEST_CASE("fused table: each size takes the path of the last line that begins at or below it") {
  const FusedTable table = FusedTable::parse(
      "# 8 GPUs\n\n"
      "8 sharded 0 one-shot  # the smallest\n"
      "\t8   sharded 1000 kernel\r\n"
      "8 ring 0 messages\n"
      "2 sharded 0 messages\n"
      "8 sharded 5000 messages",
      "t");
  for (const auto& [bytes, path] :
       {std::pair{0, FusedPath::kOneShot}, std::pair{999, FusedPath::kOneShot},
        std::pair{1000, FusedPath::kKernel}, std::pair{4999, FusedPath::kKernel},
        std::pair{5000, FusedPath::kMessages}}) {
    CAPTURE(bytes);
    CHECK(table.at(8, kSharded, bytes) == path);
    CHECK(table.at(8, kRing, bytes) == FusedPath::kMessages);
  }
  CHECK(table.at(2, kSharded, 1000) == FusedPath::kMessages);
  // Configurations that are not in the table get the defaults.
  CHECK(table.at(4, kSharded, 1000) == FusedPath::kOneShot);
  CHECK(table.at(2, kRing, 1000) == FusedPath::kKernel);
  CHECK(table.ranks() == std::vector<int>{2, 8});
}

TEST_CASE(
    "fused table: new lines replace those of the same ranks and algorithm, also in its text") {
  FusedTable table = FusedTable::parse(
      "2 sharded 0 kernel\n2 sharded 9 messages\n2 ring 0 kernel\n4 sharded 0 kernel", "t");
  table.replace({{2, kSharded, 0, FusedPath::kOneShot}, {2, kSharded, 7, FusedPath::kKernel}});
  const std::string text =
      "# ranks algorithm bytes path\n"
      "2 sharded 0 one-shot\n"
      "2 sharded 7 kernel\n"
      "2 ring 0 kernel\n"
      "4 sharded 0 kernel\n";
  CHECK(table.text() == text);
  CHECK(FusedTable::parse(text, "t").text() == text);
}

std::string mistake(const std::string& text) {
  return test::message_of<InvalidArgument>([&] { FusedTable::parse(text, "t"); });
}

TEST_CASE("fused table: a syntax error is reported with its line") {
  CHECK(mistake("\n# none\n8 sharded 0") ==
        "t, line 3: a line has ranks, algorithm, bytes and path, got 3 words");
  CHECK(mistake("8 sharded 0 kernel\n257 sharded 0 kernel") ==
        "t, line 2: ranks must be a number from 1 to 256, got \"257\"");
  CHECK(mistake("0 sharded 0 kernel") ==
        "t, line 1: ranks must be a number from 1 to 256, got \"0\"");
  CHECK(mistake("8 star 0 kernel") ==
        "t, line 1: unknown algorithm \"star\"; there are sharded, ring and sketched");
  CHECK(mistake("8 sketched 0 kernel") == "t, line 1: the algorithm sketched has no fused path");
  CHECK(mistake("8 sharded 1k kernel") ==
        "t, line 1: bytes must be a number from 0 to 1152921504606846976, got \"1k\"");
  CHECK(mistake("8 sharded 0 " + std::string(100, '\x01')) ==
        "t, line 1: a path is messages, one-shot or kernel, got \"" + std::string(40, '?') +
            "..\"");
  CHECK(mistake("8 sharded 0 ~") == "t, line 1: a path is messages, one-shot or kernel, got \"~\"");
  CHECK(mistake("256 sharded 0 kernel\n256 sharded 1152921504606846976 messages") == "");
  CHECK(mistake("8 ring 0 one-shot") == "t, line 1: a ring has no path one-shot");
  CHECK(mistake("8 sharded 1 kernel") ==
        "t, line 1: the first line for 8 ranks and sharded begins at 0 bytes, got 1");
  for (const char* bytes : {"5", "9"}) {
    CHECK(
        mistake(concat("8 sharded 0 kernel\n8 sharded 9 kernel\n8 sharded ", bytes, " messages")) ==
        concat("t, line 3: bytes must ascend, got ", bytes, " after 9"));
  }
  CHECK(mistake(std::string(65537, ' ')) == "t has at most 65536 bytes, got 65537");
  CHECK(mistake(std::string(65536, ' ')) == "");
}

}  // namespace
}  // namespace byzccl::fused_table_test
