// SPDX-License-Identifier: MIT
#include "csrc/path/fused_environment.hpp"

#include <byzccl/error.hpp>
#include <cstdlib>
#include <fstream>
#include <string_view>

#include "csrc/path/fused_table.hpp"
#include "csrc/rank_lists.hpp"

namespace byzccl {
namespace {

std::string value() {
  const char* const text = std::getenv("BYZCCL_FUSED");
  return text == nullptr ? "" : text;
}

/// The file's text without a byte order mark, and with "\n" for every line end.
std::string table_in(const std::string& path) {
  constexpr std::size_t kMaxRead = std::size_t{1} << 20;  // FusedTable enforces the exact limit.
  constexpr std::string_view kByteOrderMark = "\xEF\xBB\xBF";
  const char* const home = std::getenv("HOME");
  std::ifstream file(home != nullptr && path.starts_with("~/") ? home + path.substr(1) : path);
  std::string bytes(kMaxRead, '\0');
  file.read(bytes.data(), static_cast<std::streamsize>(bytes.size()));  // A directory sets bad().
  bytes.resize(static_cast<std::size_t>(file.gcount()));
  if (bytes.starts_with(kByteOrderMark)) bytes.erase(0, kByteOrderMark.size());
  const auto require = [&](bool holds, std::string_view otherwise) {
    BYZCCL_CHECK(holds,
                 "the environment variable BYZCCL_FUSED must be 0, 1 or the file of a table, ",
                 "got \"", path, "\", which ", otherwise);
  };
  require(file.is_open() && !file.bad(), "cannot be read");
  require(file.eof(), "is too large for one");
  require(bytes.find_first_not_of(" \t\r\n") != std::string::npos, "is empty");
  require(bytes.find('\0') == std::string::npos, "is not UTF-8 text");
  std::string text;
  for (std::size_t i = 0; i < bytes.size(); ++i) {
    if (bytes.compare(i, 2, "\r\n") != 0) text += bytes[i] == '\r' ? '\n' : bytes[i];
  }
  return text;
}

}  // namespace

FusedEnvironment read_fused_environment() {
  const std::string setting = value();
  if (setting.empty() || setting == "1") return {};
  if (setting == "0") return {.automatic = Fused::kNever, .table = ""};
  FusedEnvironment found{Fused::kAuto, table_in(setting)};
  FusedTable::parse(found.table, setting);
  return found;
}

std::string describe_automatic_fused() {
  const FusedEnvironment found = read_fused_environment();
  if (found.automatic == Fused::kNever) return "not used: BYZCCL_FUSED is 0";
  if (found.table.empty()) return "one kernel on each GPU where it can be";
  const std::string ranks = listed(FusedTable::parse(found.table, value()).ranks());
  return concat("as ", value(), " says for ", ranks.empty() ? "no number of" : ranks,
                " ranks, else one kernel on each GPU where it can be");
}

}  // namespace byzccl
