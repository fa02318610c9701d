// SPDX-License-Identifier: MIT
// Self-reports say where a rank's gradient was not finite, or deviated most. Only the rank itself
// has seen its whole gradient, so it reports this to the others through the store.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

namespace byzccl::health {

class Monitor;

struct SelfReport {
  std::string parameter = {};  ///< It is empty if the rank does not know it.
  std::optional<int> bucket = std::nullopt;
  int parameters = 0;

  /// The text is untrusted, so a malformed one gives an empty report.
  static SelfReport parse(std::string_view text);
  bool operator==(const SelfReport&) const = default;
};

/// The self-reports of all ranks. Only a rank's first report on a topic counts.
class SelfReports {
 public:
  /// The limit that each call of the store should have.
  static constexpr std::chrono::milliseconds kStoreLimit{1000};

  SelfReports(std::shared_ptr<Store> store, int rank) : store_(std::move(store)), rank_(rank) {}

  /// Publishes this rank's report. Further calls on the same topic do nothing.
  void give(const Monitor& monitor, const std::string& topic, const SelfReport& own);
  /// Returns a rank's report, or an empty one if none has arrived within `patience`.
  SelfReport of(const Monitor& monitor, const std::string& topic, int rank,
                std::chrono::milliseconds patience = {});

 private:
  std::shared_ptr<Store> store_;
  int rank_;
  std::map<std::string, SelfReport> known_;
};

}  // namespace byzccl::health
