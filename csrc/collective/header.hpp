// SPDX-License-Identifier: MIT
// The message that goes before every add and every finish: what a rank is about to do.

#pragma once

#include <byzccl/options.hpp>
#include <byzccl/vote.hpp>
#include <cstdint>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

#include "csrc/collective/call.hpp"
#include "csrc/device/path.hpp"

namespace byzccl::collective {

enum class MessageKind : std::uint8_t { kAdd, kFinish };

inline constexpr std::uint32_t kMagic = 0x4c43425au;  // "ZBCL" in memory
inline constexpr std::uint32_t kVersion = 11;

/// Far from where adding one to a step would overflow.
inline constexpr std::int64_t kMaxStep = std::int64_t{1} << 53;

/// Fixed in size and layout, little-endian. Text is printable and ends with a zero.
struct Header {
  std::uint32_t magic = kMagic;
  std::uint32_t version = kVersion;
  std::int64_t step = 0;         ///< exchanges before this one
  std::int64_t index = 0;        ///< adds before this message
  std::int64_t count = 0;        ///< d of an add
  std::int64_t chunk_bytes = 0;  ///< most bytes of a message: both ends cut alike
  std::uint64_t previous = 0;    ///< digest of the add's previous output; 0: none
  std::uint64_t weight = 0;      ///< as Vote::weight, if it has one: the bits of a float64
  std::uint64_t weight_cap = 0;  ///< as Ballot::weight_cap, likewise
  std::uint64_t audit_rate = 0;  ///< as CommunicatorOptions::audit_rate, if ranks audit, likewise
  std::int32_t rank = 0;         ///< of the sender
  std::int32_t size = 0;         ///< ranks, as the sender knows it
  std::int32_t root = 0;
  MessageKind message = MessageKind::kAdd;
  Algorithm algorithm = Algorithm::kSharded;
  Operation operation = Operation::kAllReduce;
  DType dtype = DType::kFloat32;
  std::uint8_t refused = 0;  ///< 1: the sender cannot take part; `reason` says why
  /// Of an add: 1: the finish follows at once, without a header if all say so.
  std::uint8_t last = 0;
  Fused fused = Fused::kNever;
  std::uint8_t more_parts = 0;  ///< in which each vector lies, besides the first
  std::uint8_t abstains = 0;    ///< 1: the sender's vector does not participate
  std::uint8_t weighs = 0;      ///< 1: it has a weight
  Integrity integrity = Integrity::kNone;
  Path path = Path::kMessages;    ///< of an add: the fastest one, as the sender has measured it
  std::uint8_t ignored[32] = {};  ///< as Ballot::ignored: a bit for each rank, the lowest first
  char kind[32] = {};             ///< Device::kind
  char rule[192] = {};            ///< canonical text
  char reason[140] = {};          ///< cut where it is longer
  std::uint16_t more_ranks = 0;   ///< of each voter, besides the first
  std::uint8_t observes = 0;      ///< 1: the rule is not enforced
  std::uint8_t zero = 0;          ///< 1: the sender's vector is zero in all adds so far
  std::uint64_t nonce = 0;        ///< of the sender's communicator, for checks and sketches
  std::uint64_t place =
      0;  ///< of an add: as Device::place_for_peers(); if it is sketched, a hash of node_of()
};
static_assert(sizeof(Header) == 512 && std::has_unique_object_representations_v<Header>);

/// Whether the headers of such a call carry the nonce of their sender.
inline bool has_nonce(Algorithm algorithm, Integrity integrity) {
  return algorithm == Algorithm::kSketched || integrity != Integrity::kNone;
}

/// Copies as much of `text` as fits and can be sent; the rest of `to` becomes zero.
template <std::size_t size>
void write_text(char (&to)[size], std::string_view text) {
  for (std::size_t i = 0; i < size; ++i) {
    const char c = i + 1 < size && i < text.size() ? text[i] : '\0';
    to[i] = c == '\0' || (c >= ' ' && c <= '~') ? c : '?';
  }
}

/// Only the first message of an exchange has a ballot; later ones have zeros in its place.
void write_ballot(const Ballot& ballot, Header& header);
/// The ranks' votes on their vectors.
std::vector<Vote> own_votes_of(const std::vector<Header>& headers);
/// The same, but those that all ignore do not participate.
std::vector<Vote> votes_of(const std::vector<Header>& headers);
double weight_cap_of(const Header& header);
std::vector<int> ignored_by(const Header& header);

/// The fault in a header that came from `peer`; empty: none. A header of another version is judged
/// no further: only its version may be read.
std::string find_fault(const Header& header, int peer);

}  // namespace byzccl::collective
