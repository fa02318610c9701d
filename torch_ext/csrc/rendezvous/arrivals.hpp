// SPDX-License-Identifier: MIT
// What a rank posts when it arrives at a rendezvous, and what follows from the posts of all ranks.

#pragma once

#include <cstddef>
#include <optional>
#include <string>
#include <vector>

namespace byzccl::torch {

struct Arrival {
  std::string device;   ///< "cpu" or "cuda": where its tensors are
  std::string machine;  ///< a readable description; may be empty
  /// The rank's `ranks_per_voter`: empty for 1, a number, or for "node" the result of node_of().
  std::string voter = {};
  int row_length = 1;  ///< as in MeetingOptions

  std::string text() const;
  /// Returns nullopt if the text names no device.
  static std::optional<Arrival> parse(const std::string& text);
};

/// Truncates another rank's description of itself and makes it printable, because it is untrusted.
std::string printable_name(std::string name);

/// All that a rank must know of the arrivals. Unless it is an error, it does not grow with the job.
struct ArrivalSummary {
  enum class Kind { kAgreed, kUnreadable, kMismatch, kInvalid };

  Kind kind = Kind::kAgreed;
  std::string message = {};  ///< for kMismatch and kInvalid
  int culprit = 0;           ///< for kUnreadable
  int store_host = -1;
  int ranks_per_voter = 1;
  int row_length = 1;             ///< Above 1, the ranks connect only along rows and columns.
  std::size_t machine_bytes = 0;  ///< the length of the longest Arrival::machine

  /// @param ranks_per_voter  the option of any of the ranks
  static ArrivalSummary of(const std::vector<std::string>& arrivals, int ranks_per_voter,
                           const std::vector<int>& job_ranks = {});
  std::string text() const;
  /// Returns nullopt unless the text is valid for `size` ranks.
  static std::optional<ArrivalSummary> parse(const std::string& text, int size);
};

}  // namespace byzccl::torch
