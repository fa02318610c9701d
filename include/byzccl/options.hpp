// SPDX-License-Identifier: MIT
// The options of a communicator.

#pragma once

#include <byzccl/warning.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace byzccl {

enum class Algorithm : std::uint8_t {
  kSharded,  ///< sends 2 (n-1)/n d elements; each rank reduces the shard that it owns
  kRing,     ///< sends (n-1) d elements; each rank sees every vector, so no owner is trusted
  /// Selects on count sketches of the vectors, and then runs an ordinary sum, so it sends what a
  /// plain all-reduce sends on every link. It trusts each rank to send a true sketch, and supports
  /// only rules whose result is one weighted sum. Its results are not bitwise identical to those of
  /// the other two algorithms.
  kSketched,
};

/// Converts to and from "sharded", "ring" and "sketched". @throws InvalidArgument
std::string_view to_text(Algorithm algorithm);
Algorithm parse_algorithm(std::string_view text);

/// Whether an all_reduce or reduce_scatter between CUDA devices of one machine runs as one fused
/// kernel on each device instead of sending messages. No result depends on it.
enum class Fused : std::uint8_t {
  kNever,
  /// Fuses where that is possible, if a self-test passes on all ranks. A `fused_table`, or the one
  /// that the environment variable BYZCCL_FUSED names, limits it to the sizes where it is fastest.
  /// Without a `fused_table`, BYZCCL_FUSED=0 turns it off.
  kAuto,
  kRequire,  ///< a call that cannot be fused throws InvalidArgument with the reason
};

/// Converts to and from "never", "auto" and "require". @throws InvalidArgument
std::string_view to_text(Fused fused);
Fused parse_fused(std::string_view text);

/// Returns a human-readable description of what kAuto means in this process without a
/// `fused_table`.
/// @throws InvalidArgument if BYZCCL_FUSED, or the table that it names, is invalid
std::string describe_automatic_fused();

/// How closely ranks check each other's messages.
enum class Integrity : std::uint8_t {
  kNone,
  /// Every message carries a checksum and is requested again if that does not match. At the end of
  /// an exchange, ranks compare checksums of what each of them received.
  kChecked,
  /// Like kChecked, and a rank also occasionally recomputes another owner's shard. In `ring` every
  /// rank computes the whole result, so this level equals kChecked there.
  kAudited,
};

/// Converts to and from "none", "checked" and "audited". @throws InvalidArgument
std::string_view to_text(Integrity integrity);
Integrity parse_integrity(std::string_view text);

/// A value of `ranks_per_voter` that makes the ranks of each node one voter.
/// byzccl::torch::make_communicator() resolves it. A Communicator over a bare Transport does not
/// know the nodes and needs an explicit number.
inline constexpr int kRanksOfNode = -1;

/// @throws InvalidArgument unless `ranks` can be divided into voters of `ranks_per_voter` each
void check_ranks_per_voter(int ranks_per_voter, int ranks);

struct CommunicatorOptions {
  Algorithm algorithm = Algorithm::kSharded;
  Fused fused = Fused::kAuto;  ///< the same on all ranks
  /// The table of the sizes at which the fused kernel or messages are faster. This is the text that
  /// `byzccl_all_reduce_perf --tune` writes, not a path. Empty means the table that BYZCCL_FUSED
  /// names, if any. No result depends on it.
  std::string fused_table = {};
  /// The level of checks, the same on all ranks. No result depends on it. On devices, every level
  /// except `kNone` makes the host wait for the result and disables fusion.
  Integrity integrity = Integrity::kNone;
  /// With `kAudited`: the fraction of exchanges in which each rank audits another one, from 0 to 1.
  /// It must be the same on all ranks.
  double audit_rate = 0.05;
  /// How long a rank may keep the others waiting before they fail and blame it.
  std::chrono::milliseconds timeout{300'000};
  /// The number of consecutive ranks over which each vector is split, 1 to 256, the same on all
  /// ranks. Rank k holds part k % parts of vector k / parts, and n is the number of ranks / parts.
  /// Each rank exchanges its own part, but the rule measures whole vectors and decides once for all
  /// parts. With several parts only all_reduce is supported, and all parts must have the same
  /// length.
  int parts = 1;
  /// The step number of the first exchange: how many exchanges these ranks have already made over
  /// another communicator. It must be non-negative and the same on all ranks.
  std::int64_t first_step = 0;
  /// The maximum message size in bytes, at most 2^30. 0 means 4 MiB, or 32 MiB for vectors in
  /// device memory. No result depends on it.
  std::size_t chunk_bytes = 0;
  /// Called when a peer has kept this rank waiting for a tenth of the timeout (at least a second,
  /// or half of a timeout below two seconds), once for each call and peer, with a text such as
  /// "rank 2 is 30 s late (step 12, all_reduce krum(f=1)); rank 0 gives it 300 s". It is also
  /// called when a link has corrupted a message, and when planned calls on a device fail. It runs
  /// on a thread of the communicator, which waits for it to return; exceptions are swallowed. May
  /// be null.
  std::function<void(const std::string&)> warn = {};
  /// The number of consecutive ranks that average their vectors and vote as one, so that only one
  /// vector per voter crosses the network. The rule's n and f then count voters, and a rank
  /// communicates only with the ranks of its voter and one rank of each other voter. The value is 1
  /// to 256, must be the same on all ranks, and must divide their number. Above 1, only all_reduce
  /// is supported, and `parts` must be 1.
  int ranks_per_voter = 1;
  /// Makes the sketches of `Algorithm::kSketched` repeatable. Without it the ranks draw a random
  /// seed, so that no input can be crafted against the sketches. Either way, the sketches differ
  /// for every step and bucket.
  std::optional<std::uint64_t> sketch_seed = std::nullopt;
  /// If true, the hosts agree on each distinct call only once (docs/guide/gpus.md). On a CUDA
  /// device, a repeated call is then launched on the calling thread without a host message, and a
  /// CUDA graph can capture it. In return, the communicator ends if ranks differ in such a call,
  /// and a rank can stay out of a reduction only with weights, or under `kSketched` with
  /// Ballot::lowers_f. On the CPU this option does not make calls any faster. With `kSharded`,
  /// guarded_mean and clipped_mean decide for each bucket. It must be the same on all ranks, and
  /// cannot be combined with `integrity`.
  bool planned = false;
  /// A hint that the large calls will be reduce_scatter(), as under FSDP. nccl_transport() then
  /// saves the device memory that only all-reduces need. All calls work either way.
  bool expects_reduce_scatter = false;
  /// Limits the channels of the NCCL communicators that nccl_transport() creates, from 1 to 64.
  /// Fewer channels take less device memory, and may be slower (docs/reference/tuning.md). With 0,
  /// the environment variable BYZCCL_MAX_CHANNELS or else the algorithm chooses. If the ranks
  /// differ, the lowest limit applies.
  int max_channels = 0;
  /// For a group that is only a part of the job: the job's number for each of its ranks, the same
  /// on all of them. The text of every error and warning then has these numbers, whereas arguments,
  /// reports and TransportError::suspects() keep those of the group.
  std::vector<int> job_ranks = {};
  /// It replaces `warn`, and gets each warning as a value, with its code and the job's ranks.
  std::function<void(const Warning&)> on_warning = {};
  /// If true, a call without Ballot::checks_result has that test too, and a harmful result fails it
  /// with WrongResultError. `integrity` replaces the test. It must be the same on all ranks.
  bool tests_results = true;
  /// If true, repeated calls on a CUDA device have plans as with `planned`, except for those whose
  /// bits a plan could change or that it could refuse (docs/guide/gpus.md). It has no effect with
  /// `planned` or `integrity`, and must be the same on all ranks.
  bool prefers_plans = false;
};

}  // namespace byzccl
