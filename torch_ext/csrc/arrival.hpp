// SPDX-License-Identifier: MIT
// How a rank introduces itself in a meeting.

#pragma once

#include <optional>
#include <string>

namespace byzccl::torch {

struct Arrival {
  std::string device;   ///< "cpu" or "cuda": where its tensors are
  std::string machine;  ///< in words, for people; may be empty
  /// Its option `ranks_per_voter`: empty for 1, a number, or for "node" the word of node_of().
  std::string voter = {};
};

std::string to_text(const Arrival& arrival);
/// Nothing if the text names no device. Anybody may have written it: what it says of the machine is
/// cut and made printable.
std::optional<Arrival> read_arrival(const std::string& text);

}  // namespace byzccl::torch
