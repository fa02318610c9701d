// SPDX-License-Identifier: MIT
// A GPU must reproduce the bits of D and of the outputs that the device emulator recorded in
// golden_bits.txt. BYZCCL_WRITE_GOLDEN=1 rewrites the file, which changes the contract.
// BYZCCL_GOLDEN_BITS gives its path if the sources have moved since the build.

#include <cstdint>
#include <cstdlib>
#include <fstream>
#include <map>
#include <sstream>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/checkout.hpp"
#include "support/stack.hpp"
#include "tests/cuda/support/two_sides.hpp"

namespace byzccl::golden_bits_test {
namespace {

std::string golden_file() {
  const char* elsewhere = std::getenv("BYZCCL_GOLDEN_BITS");
  if (elsewhere != nullptr) return elsewhere;
  return (test::checkout() / "tests" / "cuda" / "golden_bits.txt").string();
}

/// FNV-1a, 64 bits.
std::uint64_t hash(const void* data, std::size_t bytes) {
  std::uint64_t h = 0xcbf29ce484222325u;
  for (std::size_t i = 0; i < bytes; ++i)
    h = (h ^ static_cast<const std::uint8_t*>(data)[i]) * 0x100000001b3u;
  return h;
}

/// The hashes of D, if the rule has one, and of the output, for random vectors on the device.
std::vector<std::uint64_t> hashes_of(const std::string& rule, int n, std::int64_t d, DType dtype) {
  const test::Case c{plan(Rule::parse(rule), n), test::random_stack(n, d, dtype, 11), d, dtype};
  test::DeviceSide device(c);
  const std::int64_t tile = n <= 9 ? 9 * 1024 : 1024;  // It has several strips, or one.
  const std::vector<double> D = distances(device.side, c.plan, tile);
  if (c.plan.rows > 0) device.select(c.plan, D);
  test::Row out(d, dtype);
  device.combine(c.plan, out);
  if (D.empty()) return {hash(out.data(), out.bytes())};
  return {hash(D.data(), D.size() * sizeof(double)), hash(out.data(), out.bytes())};
}

/// Maps the name of each case to its hashes.
std::map<std::string, std::vector<std::uint64_t>> current() {
  std::map<std::string, std::vector<std::uint64_t>> found;
  for (const DType dtype : test::kEveryDType) {
    for (const int n : {2, 7, 9, 16, 17, 40}) {
      const std::int64_t d = n <= 9 ? 9 * 1024 + 77 : 2 * 1024 + 77;
      std::vector<std::string> rules = {"mda(f=0)"};
      if (n >= 7)
        rules = {"multi_krum(f=1)", "geometric_median(f=2)", "meamed(f=2)", "median(f=1)"};
      if (n == 16) rules.push_back("multi_bulyan(f=2)");
      for (const std::string& rule : rules) {
        const std::string name = rule + "/" + std::string(to_text(dtype)) + "/" + std::to_string(n);
        found[name] = hashes_of(rule, n, d, dtype);
      }
    }
  }
  // The pairs of a strip are shared by several blocks.
  found["krum(f=1)/float32/256"] = hashes_of("krum(f=1)", 256, 300, DType::kFloat32);
  return found;
}

TEST_CASE("D and outputs have the golden bits") {
  const auto found = current();
  if (std::getenv("BYZCCL_WRITE_GOLDEN") != nullptr) {
    std::ofstream file(golden_file());
    for (const auto& [name, hashes] : found) {
      file << name;
      for (const std::uint64_t h : hashes) file << ' ' << std::hex << h << std::dec;
      file << '\n';
    }
  }
  std::ifstream file(golden_file());
  std::size_t lines = 0;
  for (std::string line; std::getline(file, line); ++lines) {
    std::istringstream words(line);
    std::string name;
    words >> name;
    std::vector<std::uint64_t> want;
    for (std::uint64_t h; words >> std::hex >> h;) want.push_back(h);
    CAPTURE(name);
    REQUIRE(found.count(name) == 1);
    CHECK(found.at(name) == want);
  }
  CHECK(lines == found.size());
}

}  // namespace
}  // namespace byzccl::golden_bits_test
