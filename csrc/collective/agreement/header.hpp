// SPDX-License-Identifier: MIT
// The message that precedes an add() or a finish(), and describes what a rank is about to do.

#pragma once

#include <byzccl/options.hpp>
#include <byzccl/vote.hpp>
#include <cstdint>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

#include "csrc/base/job_ranks.hpp"
#include "csrc/collective/call.hpp"
#include "csrc/device/fused_path.hpp"

namespace byzccl::collective {

enum class MessageKind : std::uint8_t { kAdd, kFinish };

inline constexpr std::uint32_t kMagic = 0x4c43425au;  // "ZBCL" in memory
inline constexpr std::uint32_t kVersion = 20;

/// Far below the value at which incrementing a step would overflow.
inline constexpr std::int64_t kMaxStep = std::int64_t{1} << 53;

/// The type of a vector whose result is float32, if it is not float32 itself (Bucket::widens).
enum class Narrow : std::uint8_t { kNone, kFloat16, kBFloat16 };

inline Narrow narrow_of(const Bucket& bucket) {
  if (!bucket.widens) return Narrow::kNone;
  return bucket.dtype == DType::kFloat16 ? Narrow::kFloat16 : Narrow::kBFloat16;
}

inline DType dtype_of(Narrow narrow) {
  if (narrow == Narrow::kNone) return DType::kFloat32;
  return narrow == Narrow::kFloat16 ? DType::kFloat16 : DType::kBFloat16;
}

/// How a call may use a plan. Ranks may differ only between the last two.
enum class Planning : std::uint8_t {
  kNever,
  kAlways,     ///< CommunicatorOptions::planned
  kPreferred,  ///< CommunicatorOptions::prefers_plans
  kDeclined,   ///< the same, but the sender's call must not have a plan
};

/// What the ranks do about their results.
enum class Testing : std::uint8_t { kNone, kDiscards, kFails };

/// The size and layout are fixed and little-endian. Text is printable and null-terminated.
struct Header {
  std::uint32_t magic = kMagic;
  std::uint32_t version = kVersion;
  std::int64_t step = 0;         ///< number of earlier exchanges
  std::int64_t index = 0;        ///< number of buckets before this message
  std::int64_t count = 0;        ///< elements in the bucket
  std::int64_t chunk_bytes = 0;  ///< maximum message size; both ends must split alike
  std::uint64_t previous = 0;    ///< digest of the bucket's previous output; 0 if none
  std::uint64_t weight = 0;      ///< Vote::weight, if any, as the bits of a float64
  std::uint64_t weight_cap = 0;  ///< Ballot::weight_cap, encoded likewise
  std::uint64_t audit_rate = 0;  ///< CommunicatorOptions::audit_rate likewise, if ranks audit
  std::int32_t rank = 0;         ///< the sender's rank
  std::int32_t size = 0;         ///< the world size according to the sender
  std::int32_t root = 0;
  MessageKind message = MessageKind::kAdd;
  Algorithm algorithm = Algorithm::kSharded;
  Operation operation = Operation::kAllReduce;
  DType dtype = DType::kFloat32;  ///< that of the result
  std::uint8_t refused = 0;       ///< 1: the sender cannot take part; `reason` says why
  /// 1: finish() follows this bucket immediately. If all ranks set it, finish() needs no header.
  std::uint8_t last = 0;
  Fused fused = Fused::kNever;
  std::uint8_t more_parts = 0;  ///< CommunicatorOptions::parts - 1
  std::uint8_t abstains = 0;    ///< 1: the sender's vector does not participate
  std::uint8_t weighs = 0;      ///< 1: the sender's vector has a weight
  Integrity integrity = Integrity::kNone;
  FusedPath path = FusedPath::kMessages;  ///< the bucket's fastest path by the sender's table
  std::uint8_t ignored[32] = {};          ///< Ballot::ignored as one bit per rank, lowest first
  char kind[32] = {};                     ///< Device::kind
  char rule[192] = {};                    ///< canonical text
  std::uint64_t layout = 0;               ///< a hash of Ballot::layout; 0 if there is none
  std::uint64_t ceiling = 0;              ///< Ballot::ceiling, if any, as the bits of a float64
  char reason[116] = {};                  ///< truncated to fit
  Narrow narrow = Narrow::kNone;          ///< Vectors travel in it if all ranks have the same.
  Testing testing = Testing::kNone;       ///< Ballot::checks_result, or else `tests_results`
  std::uint8_t discards_non_finite = 0;   ///< Ballot::discards_non_finite
  std::uint8_t widens = 0;                ///< Ballot::widens
  std::uint8_t has_history = 0;           ///< 1: Ballot::history is set
  std::uint8_t has_summary = 0;           ///< 1: the bucket's summary travels beside this header
  std::uint8_t lowers_f = 0;              ///< Ballot::lowers_f
  Planning planning = Planning::kNever;
  std::uint16_t more_ranks = 0;  ///< CommunicatorOptions::ranks_per_voter - 1
  std::uint8_t observes = 0;     ///< 1: the rule is not enforced
  std::uint8_t zero = 0;         ///< 1: the sender's vector is zero in all buckets so far
  std::uint64_t nonce = 0;  ///< the nonce of the sender's communicator, for checks and sketches
  std::uint64_t place =
      0;  ///< the bucket's Device::place_for_peers(); for `sketched`, a hash of node_of()
};
static_assert(sizeof(Header) == 512 && std::has_unique_object_representations_v<Header>);

/// Whether the headers of such a call carry the nonce of their sender.
inline bool has_nonce(Algorithm algorithm, Integrity integrity) {
  return algorithm == Algorithm::kSketched || integrity != Integrity::kNone;
}

/// Whether all ranks of such a call need the same kind of device, because only those give bitwise
/// identical distances. Outside `sharded` every rank computes all of them, and an auditor repeats
/// another rank's sums.
inline bool needs_one_kind(const Header& header) {
  return header.algorithm != Algorithm::kSharded || header.integrity == Integrity::kAudited;
}

/// Copies as much of `text` as fits, with '?' for unprintable characters, and zero-fills the rest.
template <std::size_t size>
void write_text(char (&to)[size], std::string_view text) {
  for (std::size_t i = 0; i < size; ++i) {
    const char c = i + 1 < size && i < text.size() ? text[i] : '\0';
    to[i] = c == '\0' || (c >= ' ' && c <= '~') ? c : '?';
  }
}

/// Only the first header of an exchange carries a ballot; later ones have zeros in its place.
void write_ballot(const Ballot& ballot, Header& header);
/// The Header::layout that all of `headers` have, or 0 if they differ.
std::uint64_t common_layout(const std::vector<Header>& headers);
/// The vote that each rank cast for its own vector.
std::vector<Vote> own_votes_of(const std::vector<Header>& headers);
/// The vote of each vector. Ignored vectors do not participate.
/// @throws InvalidArgument  the ranks that hold the parts of a vector have cast different votes
std::vector<Vote> votes_of(const std::vector<Header>& headers);
double weight_cap_of(const Header& header);
std::vector<int> ignored_by(const Header& header);

/// Returns what is wrong with a header from `peer`, or "" if it is valid. A header of another
/// version is not validated further, and only its version may be read.
std::string find_fault(const Header& header, int peer, const JobRanks& job_ranks = {});

}  // namespace byzccl::collective
