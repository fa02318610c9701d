// SPDX-License-Identifier: MIT
// What the run log records about a checkpoint, so that a reader recognizes it by its content.

#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// The fields of an entry "saved".
struct Identity {
  struct Content {
    std::string file;  ///< below the checkpoint; empty if that is itself a file
    std::int64_t size = 0;
    std::uint32_t checksum = 0;  ///< as from sampled_checksum()

    bool operator==(const Content&) const = default;
  };

  std::string path;
  double began = 0;  ///< The model was read between this Unix time and the next.
  double time = 0;
  std::vector<Content> contents;
};
BYZCCL_JSON_FIELDS(Identity::Content, file, size, checksum)
BYZCCL_JSON_FIELDS(Identity, path, began, time, contents)

/// Returns the CRC-32 of 32 pieces of the first `size` bytes, from their start to their end.
/// @throws std::filesystem::filesystem_error
std::uint32_t sampled_checksum(const std::filesystem::path& file, std::int64_t size);

/// Returns a size of -1 if there is no such file. @throws std::filesystem::filesystem_error
Identity::Content content_of(const std::filesystem::path& checkpoint, const std::string& file);

/// Describes the largest of `files`, because a program may edit the small ones later.
/// @throws std::filesystem::filesystem_error
std::vector<Identity::Content> main_contents(const std::filesystem::path& checkpoint,
                                             std::vector<std::filesystem::path> files);

/// Returns the name up to its first dot, which a checkpoint keeps when an adapter renames it.
std::string base_name(const std::filesystem::path& checkpoint);

}  // namespace byzccl::health
