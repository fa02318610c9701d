// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/channels.hpp"

#include <pwd.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <charconv>
#include <cstdlib>
#include <fstream>
#include <string>
#include <vector>

#include "csrc/base/environment.hpp"

namespace byzccl::nccl {
namespace {

/// The limit where channels cost the most: those of ncclSend have buffers for every peer. Plain
/// sums keep NCCL's choice, because their order of additions, and so their bits, depend on it.
constexpr std::uint8_t kCostlyChannels = 16;
/// The limit beside fused kernels, which leave only small sums to NCCL. A call that cannot be fused
/// still sends on 16 channels, because NCCL rounds those up (NCCL 2.28.9, src/graph/paths.cc).
constexpr std::uint8_t kChannelsIfFused = 12;

std::string variable(const char* name) {
  const char* const text = std::getenv(name);
  return text == nullptr ? "" : text;
}

/// In order of precedence. NCCL 2.28.9 takes the home folder from the user database, and 2.30.7
/// from HOME (src/misc/param.cc).
std::vector<std::string> configuration_files() {
  std::vector<std::string> files{variable("NCCL_CONF_FILE")};
  if (files.front().empty()) {
    files.front() = variable("HOME") + "/.nccl.conf";
    passwd entry{};
    passwd* user = nullptr;
    std::array<char, 16384> texts{};
    if (getpwuid_r(getuid(), &entry, texts.data(), texts.size(), &user) == 0 && user != nullptr) {
      files.push_back(std::string(user->pw_dir) + "/.nccl.conf");
    }
  }
  files.emplace_back("/etc/nccl.conf");
  return files;
}

/// NCCL copies its files into the environment when it is first used. Often only the rank that has
/// made the unique id has come so far, but all ranks need the same answer.
std::string nccl_setting(const std::string& name) {
  if (const char* const text = std::getenv(name.c_str())) return text;
  const std::string prefix = name + "=";
  for (const std::string& path : configuration_files()) {
    std::ifstream file(path);
    for (std::string line; std::getline(file, line);) {
      if (line.starts_with(prefix)) return line.substr(prefix.size());
    }
  }
  return "";
}

/// Returns 0 if the user has set no limit.
std::uint8_t given_limit(int max_channels) {
  BYZCCL_CHECK(max_channels >= 0 && max_channels <= kAllChannels,
               "max_channels must be from 1 to 64, got ", max_channels);
  const std::string text = environment_variable("BYZCCL_MAX_CHANNELS");
  if (max_channels == 0 && !text.empty()) {
    const char* const end = text.data() + text.size();
    const bool is_number = std::from_chars(text.data(), end, max_channels).ptr == end;
    BYZCCL_CHECK(is_number && max_channels >= 1 && max_channels <= kAllChannels,
                 "the environment variable BYZCCL_MAX_CHANNELS must be from 1 to 64, got \"", text,
                 "\"");
  }
  return static_cast<std::uint8_t>(max_channels);
}

}  // namespace

void ChannelLimits::lower_to(const ChannelLimits& other) {
  of_all = std::clamp<std::uint8_t>(other.of_all, 1, of_all);
  across_vectors = std::clamp<std::uint8_t>(other.across_vectors, 1, across_vectors);
  within_vector = std::clamp<std::uint8_t>(other.within_vector, 1, within_vector);
  if_fused = std::clamp<std::uint8_t>(other.if_fused, 1, if_fused);
}

/// Only checked messages are sent where NCCL has a collective, and a ring sends only repairs that
/// way.
bool exchanges_payload(int rank, int peer, const Path& path) {
  const int stride = path.ranks_per_vector();
  if (rank / stride == peer / stride) return path.is_checked();
  if (path.algorithm == Algorithm::kSketched && !path.is_checked()) return false;
  return path.algorithm != Algorithm::kRing && std::abs(rank - peer) % stride == 0;
}

bool has_large_sums(const Path& path, const CommunicatorOptions& options) {
  return path.algorithm == Algorithm::kSketched && !options.expects_reduce_scatter;
}

ChannelLimits channel_limits(const Path& path, const CommunicatorOptions& options) {
  const int members = path.ranks_per_vector();
  const bool connects_pairs = exchanges_payload(0, 1, path) || exchanges_payload(0, members, path);
  std::uint8_t most = given_limit(options.max_channels);
  const std::uint8_t if_fused = most == 0 ? kChannelsIfFused : most;
  if (most == 0) most = connects_pairs ? kCostlyChannels : kAllChannels;
  ChannelLimits limits{most, most, most, if_fused};
  if (!connects_pairs && members > 1 && path.voters > 1) {  // The two splits carry all vectors.
    limits.of_all = std::min(most, channels_of_small_parent());
  }
  if (path.parts > 1) limits.within_vector = 1;  // Parts exchange only sums of distances.
  return limits;
}

/// A split that shares its parent's resources cannot have more channels than the parent, and this
/// variable overrides a communicator's configuration (NCCL 2.28.9, src/graph/connect.cc).
std::uint8_t channels_of_small_parent() {
  const std::string shares = nccl_setting("NCCL_COMM_SPLIT_SHARE_RESOURCES");
  return std::strtoll(shares.c_str(), nullptr, 0) == 1 ? kAllChannels : 1;
}

}  // namespace byzccl::nccl
