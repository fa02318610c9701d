// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/self_reports.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <thread>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

constexpr std::size_t kSelfReportBytes = 4096;
constexpr int kSelfReportLetters = 300;
constexpr std::chrono::milliseconds kSelfReportPause{10};

/// Unicode's controls, format characters, separators other than the space, and private letters.
constexpr auto kUnprintable = std::to_array<std::pair<char32_t, char32_t>>(
    {{0x0, 0x1F},        {0x7F, 0xA0},       {0xAD, 0xAD},       {0x600, 0x605},
     {0x61C, 0x61C},     {0x6DD, 0x6DD},     {0x70F, 0x70F},     {0x890, 0x891},
     {0x8E2, 0x8E2},     {0x1680, 0x1680},   {0x180E, 0x180E},   {0x2000, 0x200F},
     {0x2028, 0x202F},   {0x205F, 0x206F},   {0x3000, 0x3000},   {0xE000, 0xF8FF},
     {0xFEFF, 0xFEFF},   {0xFFF0, 0xFFFB},   {0xFFFE, 0xFFFF},   {0x110BD, 0x110BD},
     {0x110CD, 0x110CD}, {0x13430, 0x1343F}, {0x1BCA0, 0x1BCA3}, {0x1D173, 0x1D17A},
     {0xE0000, 0xE00FF}, {0xF0000, 0x10FFFF}});

/// Shortens valid UTF-8, and replaces the letters that could forge or hide the text of a log.
std::string printable_parameter(std::string_view text) {
  std::string shown;
  for (int count = 0; count < kSelfReportLetters && !text.empty(); ++count) {
    const auto first = static_cast<unsigned char>(text.front());
    const int ones = std::countl_one(first);
    const std::string_view bytes = text.substr(0, std::max(1, ones));
    char32_t letter = first & (0x7FU >> ones);
    for (const char byte : bytes.substr(1)) letter = letter << 6 | (byte & 0x3F);
    const bool is_hidden = std::ranges::any_of(kUnprintable, [letter](const auto& range) {
      return range.first <= letter && letter <= range.second;
    });
    shown += is_hidden ? "?" : bytes;
    text.remove_prefix(bytes.size());
  }
  return shown;
}

bool fits_int(const Json& json) {
  if (json.is_number_unsigned()) return std::in_range<int>(json.get<std::uint64_t>());
  return json.is_number_integer() && std::in_range<int>(json.get<std::int64_t>());
}

}  // namespace

SelfReport SelfReport::parse(std::string_view text) {
  const Json json = parse_json(text.substr(0, kSelfReportBytes));
  if (!json.is_array() || json.size() != 3 || !json[0].is_string()) return {};
  if (!(json[1].is_null() || fits_int(json[1])) || !fits_int(json[2])) return {};
  return {printable_parameter(json[0].get<std::string>()), json[1].get<std::optional<int>>(),
          json[2].get<int>()};
}

void SelfReports::give(const Monitor& monitor, const std::string& topic, const SelfReport& own) {
  const std::string key = topic + "/" + std::to_string(rank_);
  if (!known_.try_emplace(key, own).second) return;
  const std::string text = json_text(Json::array({own.parameter, own.bucket, own.parameters}));
  monitor.block([&] {
    try {
      store_->put(key, text);
    } catch (const Error&) {  // If the store is gone, the others do without the report.
    }
  });
}

SelfReport SelfReports::of(const Monitor& monitor, const std::string& topic, int rank,
                           std::chrono::milliseconds patience) {
  const std::string key = topic + "/" + std::to_string(rank);
  const auto deadline = std::chrono::steady_clock::now() + patience;
  bool may_arrive = true;
  while (may_arrive && !known_.contains(key)) {
    std::optional<std::string> text;
    monitor.block([&] {
      try {
        text = store_->get(key);
        may_arrive = std::chrono::steady_clock::now() < deadline;
      } catch (const Error&) {
        may_arrive = false;
      }
      if (!text && may_arrive) std::this_thread::sleep_for(kSelfReportPause);
    });
    if (text) known_.try_emplace(key, SelfReport::parse(*text));
  }
  const auto found = known_.find(key);
  return found == known_.end() ? SelfReport() : found->second;
}

}  // namespace byzccl::health
