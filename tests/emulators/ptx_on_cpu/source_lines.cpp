// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/source_lines.hpp"

#include <algorithm>
#include <array>
#include <cstdio>
#include <fstream>
#include <iomanip>
#include <map>
#include <sstream>
#include <stdexcept>
#include <string_view>

#include "ptx_on_cpu/parse.hpp"
#include "support/checkout.hpp"

namespace ptx_on_cpu {
namespace {

using Lines = std::vector<std::string>;

/// Returns no lines for a file outside this project. The path may point into another checkout if
/// the PTX came from a compiler cache.
Lines lines_of(const std::string& path) {
  Lines lines;
  for (const char* folder : {"kernels/", "include/byzccl/"}) {
    const std::size_t at = path.rfind(folder);
    if (at == path.npos) continue;
    std::ifstream file(byzccl::test::checkout() / path.substr(at));
    const std::string name = std::filesystem::path(path).filename();
    for (std::string line; std::getline(file, line);) {
      line.erase(0, line.find_first_not_of(' '));
      if (!lines.empty()) lines.back() += " " + line;
      lines.push_back(name + ": " + line);
    }
  }
  return lines;
}

/// The source files by number, from directives such as `.file 2 "kernels/fused/arrival.cuh"`.
std::map<int, Lines> files_of(const std::string& ptx) {
  constexpr std::string_view kFile = ".file\t";
  std::map<int, Lines> files;
  for (std::size_t at = 0; (at = ptx.find(kFile, at)) != ptx.npos;) {
    at += kFile.size();
    int number = 0;
    std::string path;
    std::istringstream(ptx.substr(at, ptx.find('\n', at) - at)) >> number >> std::quoted(path);
    files[number] = lines_of(path);
  }
  return files;
}

std::vector<Origin> origins_of(const Kernel& kernel, std::string_view text,
                               const std::map<int, Lines>& files) {
  using Location = std::array<int, 3>;  // file, line, column
  constexpr std::string_view kLocation = ".loc\t";
  std::map<Location, Origin> known;
  Origin origin;
  std::vector<Origin> origins;
  std::size_t at = 0;
  std::size_t next = text.find(kLocation);
  for (const Instruction& instruction : kernel.code) {
    at = text.find(instruction.text, at) + instruction.text.size();
    for (; next < at; next = text.find(kLocation, next + 1)) {
      const std::string line(text.substr(next, text.find('\n', next) - next));
      Location own{};
      Location caller{};
      std::sscanf(line.c_str(), ".loc %d %d %d, function_name %*s inlined_at %d %d %d", &own[0],
                  &own[1], &own[2], &caller[0], &caller[1], &caller[2]);
      origin = known[caller];
      const Lines& lines = files.at(own[0]);
      if (!lines.empty() && own[1] > 0) {
        origin.insert(origin.begin(), lines.at(static_cast<std::size_t>(own[1] - 1)));
      }
      known[own] = origin;
    }
    origins.push_back(origin);
  }
  return origins;
}

}  // namespace

TracedKernel trace_kernel(const std::filesystem::path& ptx, const std::string& name) {
  std::ostringstream read;
  read << std::ifstream(ptx).rdbuf();
  const std::string all = read.str();
  for (const auto& [mangled, text] : find_kernels(all)) {
    if (mangled.find(name) == mangled.npos) continue;
    TracedKernel traced{parse_kernel(mangled, text), {}};
    traced.origins = origins_of(traced.kernel, text, files_of(all));
    return traced;
  }
  throw std::runtime_error("no kernel " + name + " in " + ptx.string());
}

}  // namespace ptx_on_cpu
