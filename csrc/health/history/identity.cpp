// SPDX-License-Identifier: MIT
#include "csrc/health/history/identity.hpp"

#include <zlib.h>

#include <algorithm>
#include <functional>
#include <utility>

#include "csrc/health/file.hpp"

namespace byzccl::health {

std::uint32_t sampled_checksum(const std::filesystem::path& file, std::int64_t size) {
  constexpr std::int64_t kPieces = 32;
  const std::int64_t length = std::min<std::int64_t>(size, 4096);
  const File opened(file, File::Mode::kRead);
  uLong checksum = 0;
  for (std::int64_t piece = 0; piece < kPieces; ++piece) {
    const std::string bytes = opened.read_from((size - length) * piece / (kPieces - 1), length);
    checksum = crc32_z(checksum, reinterpret_cast<const Bytef*>(bytes.data()), bytes.size());
  }
  return static_cast<std::uint32_t>(checksum);
}

Identity::Content content_of(const std::filesystem::path& checkpoint, const std::string& file) {
  const std::filesystem::path path = file.empty() ? checkpoint : checkpoint / file;
  try {
    const auto size = static_cast<std::int64_t>(std::filesystem::file_size(path));
    return {file, size, sampled_checksum(path, size)};
  } catch (const std::filesystem::filesystem_error&) {
    if (std::filesystem::is_regular_file(path)) throw;
    return {file, -1};
  }
}

std::vector<Identity::Content> main_contents(const std::filesystem::path& checkpoint,
                                             std::vector<std::filesystem::path> files) {
  constexpr std::size_t kMostFiles = 16;
  constexpr std::uintmax_t kMostRatio = 16;
  std::vector<std::pair<std::uintmax_t, std::filesystem::path>> sized;
  sized.reserve(files.size());
  for (std::filesystem::path& each : files) {
    const std::uintmax_t size = std::filesystem::file_size(each);
    sized.emplace_back(size, std::move(each));
  }
  std::ranges::sort(sized, std::greater());
  std::vector<Identity::Content> contents;
  for (const auto& [size, file] : sized) {
    if (contents.size() == kMostFiles || size * kMostRatio < sized.front().first) break;
    const std::string name = file == checkpoint ? "" : file.lexically_relative(checkpoint).string();
    contents.push_back(content_of(checkpoint, name));
  }
  return contents;
}

std::string base_name(const std::filesystem::path& checkpoint) {
  const std::string name = checkpoint.filename().string();
  return name.substr(0, name.find('.'));
}

}  // namespace byzccl::health
