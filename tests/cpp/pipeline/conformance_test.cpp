// SPDX-License-Identifier: MIT
// Runs the shared conformance vectors: results on which independent implementations of the rules
// agree.

#include <algorithm>
#include <byzccl/aggregate.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <cctype>
#include <cmath>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <nlohmann/json.hpp>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/checkout.hpp"
#include "support/vectors_run.hpp"

namespace conformance_test {
namespace {

using byzccl::DType;
using byzccl::test::Matrix;
using nlohmann::json;

std::filesystem::path folder() { return byzccl::test::checkout() / "tests" / "conformance"; }

json read(const std::filesystem::path& path) {
  std::ifstream file(path);
  return json::parse(file);
}

std::vector<std::filesystem::path> files() {
  std::vector<std::filesystem::path> paths;
  for (const auto& entry : std::filesystem::directory_iterator(folder())) {
    if (entry.path().extension() == ".json") paths.push_back(entry.path());
  }
  std::sort(paths.begin(), paths.end());
  return paths;
}

double number(const json& value) {
  if (value.is_number()) return value.get<double>();
  const std::string text = value.get<std::string>();
  if (text == "nan") return std::nan("");
  return text == "inf" ? byzccl::test::kInfinity : -byzccl::test::kInfinity;
}

std::vector<double> numbers(const json& values) {
  std::vector<double> row;
  for (const json& value : values) row.push_back(number(value));
  return row;
}

// The vote of each row; empty if the case has no votes.
std::vector<byzccl::Vote> votes_of(const json& expected) {
  if (!expected.contains("weights") && !expected.contains("participating")) return {};
  std::vector<byzccl::Vote> votes(expected["x"].size());
  for (std::size_t i = 0; i < votes.size(); ++i) {
    if (expected.contains("weights")) votes[i].weight = expected["weights"][i].get<double>();
    if (expected.contains("participating")) {
      votes[i].participates = expected["participating"][i].get<bool>();
    }
  }
  return votes;
}

// The scale for comparing outputs: the larger of the output and an honest row. If most rows are
// zero, it is the rounding error of the other rows.
double scale_of(const Matrix& x, const std::vector<double>& out) {
  const auto largest = [](const std::vector<double>& row) {
    double size = 0;
    for (const double value : row) {
      if (std::isfinite(value)) size = std::max(size, std::fabs(value));
    }
    return size;
  };
  std::vector<double> sizes;
  for (const auto& row : x) sizes.push_back(largest(row));
  std::sort(sizes.begin(), sizes.end());
  return std::max({largest(out), sizes[(sizes.size() - 1) / 2], 1e-6 * sizes.back()});
}

// Whether the dtype breaks a tie between distances differently from float64. Rows that were scaled
// to the same norm are equally far from a zero row, so rounding decides which of them is nearer.
bool hangs_on_rounding(const byzccl::Report& report, const byzccl::Report& exact) {
  const std::vector<double>& got = report.distances;
  const std::vector<double>& want = exact.distances;
  const std::size_t n = exact.reach.size();
  for (std::size_t at = 0; at < want.size(); ++at) {
    for (std::size_t other = at / n * n; other < at; ++other) {
      const bool is_tie = std::fabs(want[at] - want[other]) <= 1e-6 * want[at];
      if (is_tie && (got[at] < got[other]) != (want[at] < want[other])) return true;
    }
  }
  return false;
}

/// Returns true if the selection depends on rounding, in which case the output is not compared.
bool check_case(const json& expected, const byzccl::Rule& rule, const Matrix& x, DType dtype) {
  const std::vector<byzccl::Vote> votes = votes_of(expected);
  const byzccl::Caller caller{.own = expected["own"].get<int>(),
                              .step = expected["step"].get<std::int64_t>(),
                              .votes = votes,
                              .weight_cap = expected.value("weight_cap", byzccl::kWeightCap)};
  const std::int64_t d = static_cast<std::int64_t>(x[0].size());
  const byzccl::test::Result result = byzccl::test::run(rule, x, dtype, caller);
  const byzccl::Report& report = result.report;
  std::vector<std::byte> again(result.bytes.size());
  aggregate(byzccl::test::Packed(x, dtype).rows(), d, dtype, rule, again.data(), caller);
  CHECK(result.bytes == again);

  CHECK(report.failed == expected["failed"].get<bool>());
  if (!expected["broken"].is_null()) {
    CHECK(report.broken == expected["broken"].get<std::vector<int>>());
  }
  if (dtype == DType::kFloat32 && rule.before.scaling &&
      hangs_on_rounding(report, byzccl::test::run(rule, x, DType::kFloat64, caller).report)) {
    return true;
  }
  if (!expected["selected"].is_null()) {
    CHECK(result.selected() == expected["selected"].get<std::vector<int>>());
  }
  const std::vector<double> want = numbers(expected["out"]);
  const std::vector<double>& got = result.out;
  const double tolerance = (dtype == DType::kFloat64 ? 1e-9 : 2e-5) * scale_of(x, want);
  REQUIRE(want.size() == got.size());
  for (std::size_t c = 0; c < want.size(); ++c) {
    CAPTURE(c, want[c], got[c]);
    if (std::isfinite(want[c])) {
      CHECK(std::fabs(got[c] - want[c]) <= tolerance);
    } else {
      CHECK((std::isnan(want[c]) ? std::isnan(got[c]) : got[c] == want[c]));
    }
  }
  return false;
}

// Checks that the error message contains the expected numbers after "got", such as n and f.
void check_refusal(const json& expected, const std::string& text, const Matrix& x) {
  const byzccl::test::Packed packed(x, DType::kFloat32);
  const std::vector<byzccl::Vote> votes = votes_of(expected);
  std::string message;
  try {
    byzccl::explain(packed.rows(), static_cast<std::int64_t>(x[0].size()), DType::kFloat32,
                    byzccl::Rule::parse(text), nullptr, {.votes = votes});
  } catch (const byzccl::InvalidArgument& error) {
    message = error.what();
  }
  REQUIRE(!message.empty());
  const std::string words = expected["error"].get<std::string>();
  const std::string tail = words.substr(words.find("got"));
  for (std::size_t at = 0; at < tail.size(); ++at) {
    if (!std::isdigit(static_cast<unsigned char>(tail[at]))) continue;
    const std::size_t end = std::min(tail.find_first_not_of("0123456789", at), tail.size());
    CAPTURE(message);
    CHECK(message.find("= " + tail.substr(at, end - at)) != std::string::npos);
    at = end;
  }
}

}  // namespace

TEST_CASE("Conformance vectors") {
  int run = 0;
  std::vector<std::string> not_compared;
  for (const auto& path : files()) {
    if (path.filename() == "text.json") continue;
    const json cases = read(path);
    for (std::size_t k = 0; k < cases.size(); ++k) {
      const json& expected = cases[k];
      const std::string text = expected["rule"].get<std::string>();
      ++run;
      Matrix x;
      for (const json& row : expected["x"]) x.push_back(numbers(row));
      CAPTURE(path.filename().string(), k, text);
      if (expected.contains("error")) {
        check_refusal(expected, text, x);
        continue;
      }
      const byzccl::Rule rule = byzccl::Rule::parse(text);
      CHECK(byzccl::Rule::parse(to_text(rule)) == rule);
      for (const DType dtype : {DType::kFloat32, DType::kFloat64}) {
        if (expected.value("dtype", to_text(dtype)) == to_text(dtype)) {
          if (check_case(expected, rule, x, dtype)) not_compared.push_back(text);
        }
      }
    }
  }
  CHECK(run == 1119);
  // In these cases distances are equal up to rounding, which differs between instruction sets.
  CAPTURE(not_compared);
  std::printf("conformance: %d cases; of %zu the float32 output hangs on rounding\n", run,
              not_compared.size());
  CHECK(not_compared.size() <= 30);
}

}  // namespace conformance_test
