// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/self_reports.hpp"

#include <algorithm>
#include <thread>

#include "csrc/base/printable.hpp"
#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

constexpr std::size_t kSelfReportBytes = 4096;
constexpr std::size_t kSelfReportLetters = 300;
constexpr std::chrono::milliseconds kSelfReportPause{10};

bool fits_int(const Json& json) {
  if (json.is_number_unsigned()) return std::in_range<int>(json.get<std::uint64_t>());
  return json.is_number_integer() && std::in_range<int>(json.get<std::int64_t>());
}

}  // namespace

SelfReport SelfReport::parse(std::string_view text) {
  const Json json = parse_json(text.substr(0, kSelfReportBytes));
  if (!json.is_array() || json.size() != 3 || !json[0].is_string()) return {};
  if (!(json[1].is_null() || fits_int(json[1])) || !fits_int(json[2])) return {};
  return {printable(json[0].get<std::string>(), kSelfReportLetters),
          json[1].get<std::optional<int>>(), json[2].get<int>()};
}

void SelfReports::give(const Monitor& monitor, const std::string& topic, const SelfReport& own) {
  const std::string key = topic + "/" + std::to_string(rank_);
  if (!known_.try_emplace(key, own).second) return;
  const std::string text = json_text(Json::array({own.parameter, own.bucket, own.parameters}));
  monitor.reporter().block([&] {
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
    monitor.reporter().block([&] {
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
