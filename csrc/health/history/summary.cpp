// SPDX-License-Identifier: MIT
#include "csrc/health/history/summary.hpp"

#include <algorithm>
#include <byzccl/version.hpp>
#include <fstream>
#include <memory>
#include <random>
#include <ranges>
#include <string>
#include <type_traits>
#include <utility>

#include "csrc/health/file.hpp"

namespace byzccl::health {
namespace {
namespace summaries {

namespace fs = std::filesystem;
using SharedDevices = std::shared_ptr<const Run::Devices>;

template <class T>
concept Plain =
    std::is_arithmetic_v<T> || std::is_same_v<T, std::string> || std::is_same_v<T, Json>;
template <class T>
concept Optional = std::is_same_v<T, std::optional<typename T::value_type>>;

// A pack of bindings is from C++26. With a list of the members, a new one could be forgotten.
#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wc++26-extensions"
void for_each_member(auto&& value, const auto& visit) {
  auto& [... members] = value;
  (visit(members), ...);
}
#pragma GCC diagnostic pop

/// Converts between nested arrays and any value of a History.
class Packing {
 public:
  template <class T>
  Json pack(const T& value) {
    Json all = Json::array();
    const auto add = [&](const auto& each) { all.push_back(pack(each)); };
    if constexpr (Plain<T>) {
      return value;
    } else if constexpr (std::is_same_v<T, SharedDevices>) {
      if (std::exchange(devices_, value) != value) add(*value);
    } else if constexpr (Optional<T>) {
      if (value) add(*value);
    } else if constexpr (std::ranges::range<T>) {
      std::ranges::for_each(value, add);
    } else {
      for_each_member(value, add);
    }
    return all;
  }

  template <class T>
  void unpack(const Json& json, T& value) {
    if constexpr (Plain<T>) {
      value = json.get<T>();
    } else if constexpr (std::is_same_v<T, SharedDevices>) {
      if (!json.empty()) devices_ = std::make_shared<Run::Devices>(unpacked<Run::Devices>(json[0]));
      value = devices_;
    } else if constexpr (Optional<T>) {
      if (!json.empty()) value = unpacked<typename T::value_type>(json[0]);
    } else if constexpr (requires { typename T::mapped_type; }) {
      using Element = std::pair<typename T::key_type, typename T::mapped_type>;
      for (const Json& each : json) value.insert(value.end(), unpacked<Element>(each));
    } else if constexpr (std::ranges::range<T>) {
      for (const Json& each : json)
        value.insert(value.end(), unpacked<typename T::value_type>(each));
    } else {
      std::size_t index = 0;
      for_each_member(value, [&](auto& each) { unpack(json.at(index++), each); });
    }
  }

 private:
  template <class T>
  T unpacked(const Json& json) {
    T value{};
    unpack(json, value);
    return value;
  }

  SharedDevices devices_;  // those of the previous run
};

fs::path file_of(const fs::path& log) {
  return log.parent_path() / concat(".", log.filename().string(), ".summary");
}

/// Describes all that a reader has taken in.
Json stamp_of(const std::vector<LogParts>& logs, const std::vector<Summary::Position>& positions) {
  Json stamp = Json::array({BYZCCL_VERSION, sizeof(Run), sizeof(History), logs.size()});
  for (const auto& [log, position] : std::views::zip(logs, positions)) {
    for (const fs::path& part : log.older) stamp.push_back(content_of(part, ""));
    stamp.push_back(log.path.filename().string());
    stamp.push_back(Packing().pack(log.markers));
    if (position.offset >= 0) stamp.push_back(sampled_checksum(log.path, position.offset));
  }
  return stamp;
}

std::string checksum_line(std::string_view bytes) {
  return concat(std::hash<std::string_view>()(bytes), "\n");
}

}  // namespace summaries
}  // namespace

std::optional<Summary> read_summary(const std::vector<LogParts>& logs) {
  const std::filesystem::path& log = logs.front().path;
  if (!std::filesystem::is_regular_file(log)) return std::nullopt;
  try {
    const std::string text = File(summaries::file_of(log), File::Mode::kRead).read_from(0);
    const std::string_view bytes = std::string_view(text).substr(text.find('\n') + 1);
    if (!text.starts_with(summaries::checksum_line(bytes))) return std::nullopt;
    const Json stored = Json::from_cbor(bytes);
    Summary summary;
    summaries::Packing packing;
    packing.unpack(stored.at(1), summary.positions);
    if (stored.at(0) != summaries::stamp_of(logs, summary.positions)) return std::nullopt;
    auto members = summary.history.members();
    packing.unpack(stored.at(2), members);
    return summary;
  } catch (const std::filesystem::filesystem_error&) {
    return std::nullopt;
  } catch (const Json::exception&) {  // Another release has written it.
    return std::nullopt;
  }
}

void write_summary(const std::vector<LogParts>& logs, const Summary& summary) {
  const std::filesystem::path file = summaries::file_of(logs.front().path);
  const std::filesystem::path unfinished = concat(file.string(), std::random_device()(), ".tmp");
  summaries::Packing packing;
  std::string bytes;
  std::error_code error;
  try {
    Json::to_cbor(
        Json::array({summaries::stamp_of(logs, summary.positions), packing.pack(summary.positions),
                     packing.pack(summary.history.members())}),
        bytes);
  } catch (const std::filesystem::filesystem_error&) {  // The log was just rotated.
    return;
  }
  std::ofstream(unfinished, std::ios::binary) << summaries::checksum_line(bytes) << bytes;
  std::filesystem::rename(unfinished, file, error);
  if (error) std::filesystem::remove(unfinished, error);
}

}  // namespace byzccl::health
