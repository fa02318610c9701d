// SPDX-License-Identifier: MIT
// Removes each barrier, release, acquire and wait from the fused kernels' PTX in turn. Some call
// must detect the change, or redundant.txt must explain why none can.

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <iostream>
#include <map>
#include <string>
#include <vector>

#include "ptx_on_cpu/source_lines.hpp"
#include "ptx_on_cpu/weaken.hpp"
#include "ptx_on_cpu/weakened_call.hpp"
#include "support/catch.hpp"
#include "support/checkout.hpp"

namespace byzccl::test {
namespace {

using kernels::FusedShape;
using ptx_on_cpu::Origin;

/// A line of redundant.txt.
struct Reason {
  std::string line;
  std::string change;
  std::vector<std::string> places;  ///< prefixes of the origin's lines, innermost first
  int uses = 0;

  bool fits(const std::string& kind, const Origin& origin) const {
    auto place = places.begin();
    for (const std::string& source : origin) {
      if (place != places.end() && source.starts_with(*place)) ++place;
    }
    return kind == change && place == places.end();
  }
};

std::vector<Reason> read_reasons() {
  std::ifstream file(checkout() / "tests/emulators/ptx_on_cpu/redundant.txt");
  REQUIRE(file.is_open());
  std::vector<Reason> reasons;
  for (std::string line; std::getline(file, line);) {
    if (line.empty() || line.front() == '#') continue;
    std::vector<std::string> fields;  // all but the last, which is the explanation
    for (std::size_t at = 0, end = 0; (end = line.find(" | ", at)) != line.npos; at = end + 3) {
      fields.push_back(line.substr(at, end - at));
    }
    CAPTURE(line);
    REQUIRE(fields.size() >= 2);
    reasons.push_back({line, fields.front(), {fields.begin() + 1, fields.end()}});
  }
  return reasons;
}

struct SweptKernel {
  std::string name;
  std::string instance;  ///< the mangled name of the instance for float32 and up to 8 ranks
  std::vector<WeakenedCall> calls;
};

/// Creates a call for each rule and shape, with and without a lagging rank, and one call of the
/// first rule in which a rank sends NaN.
SweptKernel swept(const std::string& name, const std::string& arguments,
                  const std::vector<std::string>& rules) {
  SweptKernel kernel{name, name + arguments, {}};
  for (const bool lags : {false, true}) {
    for (const std::string& rule : rules) {
      for (const auto shape : {FusedShape::kSharded, FusedShape::kRing, FusedShape::kOneShot}) {
        kernel.calls.push_back({.kernel = name, .rule = rule, .shape = shape, .rank_lags = lags});
      }
    }
  }
  kernel.calls.push_back({name, rules.front(), FusedShape::kSharded, true});
  return kernel;
}

/// The library has no line information, so that comes from a second compilation of the same source.
std::filesystem::path ptx_with_lines(const std::string& kernel) {
  const auto program = std::filesystem::read_symlink("/proc/self/exe");
  std::ifstream list(program.parent_path() / "fused_lines.txt");
  for (std::string path; std::getline(list, path);) {
    if (std::filesystem::path(path).filename().string().starts_with(kernel + ".")) return path;
  }
  return {};
}

/// Returns the outcome of the first call that detects the change. If none does, returns kRight and
/// whether any call reached the change. Each call gets its own schedule in each round.
CallOutcome first_to_notice(const SweptKernel& kernel, const std::string& change, int rounds) {
  CallOutcome unnoticed;
  unsigned seed = 0;
  for (int round = 0; round < rounds; ++round) {
    for (WeakenedCall call : kernel.calls) {
      call.seed = seed++;
      const CallOutcome outcome = outcome_of(call, change);
      if (outcome.verdict != Verdict::kRight) {
        if (round > 0) REQUIRE(outcome_of(call, "").verdict == Verdict::kRight);
        return outcome;
      }
      if (outcome.is_reached()) unnoticed = outcome;
    }
  }
  return unnoticed;
}

void sweep(const SweptKernel& kernel, std::vector<Reason>& reasons) {
  {
    const CallOutcome unchanged = first_to_notice(kernel, "", 1);
    CAPTURE(kernel.name, unchanged.said);
    REQUIRE(unchanged.verdict == Verdict::kRight);
  }
  const auto traced = ptx_on_cpu::trace_kernel(ptx_with_lines(kernel.name), kernel.instance);
  for (const char* kind : ptx_on_cpu::kChanges) {
    std::map<Verdict, int> counts;
    int unreached = 0;
    int number = 0;
    for (const std::size_t place : ptx_on_cpu::places_of(traced.kernel, kind)) {
      const std::string change = concat(kind, " ", number++);
      const auto reason = std::ranges::find_if(
          reasons, [&](const Reason& one) { return one.fits(kind, traced.origins[place]); });
      const bool has_reason = reason != reasons.end();
      if (has_reason) ++reason->uses;
      // Some changes have an effect only if a certain block arrives last.
      const CallOutcome outcome = first_to_notice(kernel, change, has_reason ? 1 : 5);
      std::string where = concat("PTX_WEAKEN=\"", kernel.name, " ", change, "\"\n");
      for (const std::string& line : traced.origins[place]) where += "  " + line + "\n";
      INFO(where << (outcome.is_reached() ? outcome.said : "no call reaches it"));
      const bool noticed = outcome.verdict != Verdict::kRight;
      if (noticed || outcome.is_reached()) {
        // Otherwise the library's code differs from the code that has the line information.
        REQUIRE(outcome.said.starts_with(ptx_on_cpu::notice_of(traced.kernel, place)));
      }
      ++(outcome.is_reached() ? counts[outcome.verdict] : unreached);
      CHECK(noticed != has_reason);
    }
    std::cout << concat("| `", kernel.name, "` | ", kind, " | ", number, " | ",
                        counts[Verdict::kRace], " | ", counts[Verdict::kFault], " | ",
                        counts[Verdict::kWrong], " | ", counts[Verdict::kHang], " | ",
                        counts[Verdict::kRight], " | ", unreached, " |")
              << std::endl;
  }
}

TEST_CASE("every change to each fused kernel is noticed, or has a reason", "[slow-on-ptx]") {
  {
    INFO("first: cmake --build build --target fused_lines");
    REQUIRE(std::filesystem::exists(ptx_with_lines("fused_sum")));
  }
  std::vector<Reason> reasons = read_reasons();
  std::cout << "| kernel | change | places | race | other fault | wrong | hang | not noticed | "
               "not reached |\n";
  // With two neighbours, each thread reads the results of both other threads.
  sweep(swept("fused_sum", "IfLi8E", {"krum(f=0, neighbors=2)", "mean"}), reasons);
  sweep(swept("fused_columns", "IfNS0_8WideWordIfEELi8E", {"median"}), reasons);
  sweep(swept("fused_mixes", "IfLi8E", {"nnm(f=0)+median"}), reasons);
  for (const Reason& reason : reasons) {
    INFO(reason.line);
    CHECK(reason.uses > 0);
  }
}

}  // namespace
}  // namespace byzccl::test
