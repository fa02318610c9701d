// SPDX-License-Identifier: MIT
// The options of a communicator.

#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <string_view>

namespace byzccl {

enum class Algorithm : std::uint8_t {
  kSharded,  ///< sends 2 (n-1)/n d; each rank combines the columns that it owns
  kRing,     ///< sends (n-1) d; every rank sees every vector, so no aggregator can lie
  /// Selects on count sketches of the vectors, and then runs an ordinary sum, so it sends what a
  /// plain all-reduce sends on every link. It trusts each rank to send a true sketch, and takes
  /// only rules whose result is one weighted sum. Its bits are not those of the other two.
  kSketched,
};

/// Converts to and from "sharded", "ring" and "sketched". @throws InvalidArgument
std::string_view to_text(Algorithm algorithm);
Algorithm parse_algorithm(std::string_view text);

/// Whether an all_reduce between CUDA devices of one machine is one kernel on each, rather than
/// messages. No result depends on it.
enum class Fused : std::uint8_t {
  kNever,
  /// Where it can be and is the fastest, if there is a `fused_table` or the environment variable
  /// BYZCCL_FUSED is 1 or the file of one. Otherwise never: no GPU has run these kernels yet.
  kAuto,
  kRequire,  ///< a call that cannot be one kernel throws InvalidArgument with the reason
};

/// Converts to and from "never", "auto" and "require". @throws InvalidArgument
std::string_view to_text(Fused fused);
Fused parse_fused(std::string_view text);

/// For people: what kAuto means in this process without a `fused_table`.
/// @throws InvalidArgument if BYZCCL_FUSED, or the table that it names, is wrong
std::string describe_automatic_fused();

/// How closely ranks check each other's messages.
enum class Integrity : std::uint8_t {
  kNone,
  /// Every message has a digest, and is asked for again if it does not fit. At the end of an
  /// exchange ranks compare by digest what each of them got.
  kChecked,
  /// And now and then a rank repeats the work of another one that combines columns for all. In a
  /// ring every rank combines by itself, so there this is kChecked.
  kAudited,
};

/// Converts to and from "none", "checked" and "audited". @throws InvalidArgument
std::string_view to_text(Integrity integrity);
Integrity parse_integrity(std::string_view text);

/// As `ranks_per_voter`: the ranks of each node form one voter. byzccl::torch::make_communicator()
/// resolves it; a Communicator over a bare Transport knows no nodes and needs the number.
inline constexpr int kRanksOfNode = -1;

/// @throws InvalidArgument unless so many ranks can form voters of `ranks_per_voter` each
void check_ranks_per_voter(int ranks_per_voter, int ranks);

struct CommunicatorOptions {
  Algorithm algorithm = Algorithm::kSharded;
  Fused fused = Fused::kAuto;  ///< the same on all ranks
  /// From which size on one kernel or messages are faster, in the text that
  /// `byzccl_all_reduce_perf --tune` writes; not the name of its file. Empty: the table of
  /// BYZCCL_FUSED, if it names one. No result depends on it.
  std::string fused_table = {};
  /// The same on all ranks. No result depends on it. On devices all but `kNone` make the host wait
  /// for the result, and no call is one kernel.
  Integrity integrity = Integrity::kNone;
  /// At the level `kAudited`: the share of exchanges in which each rank audits another one. From 0
  /// to 1, the same on all ranks.
  double audit_rate = 0.05;
  /// How long a rank may keep the others waiting before they give up and name it.
  std::chrono::milliseconds timeout{300'000};
  /// In how many parts each vector lies, on as many neighbouring ranks: rank k has part k % parts
  /// of vector k / parts, and n is the number of ranks / parts. Ranks exchange the part that they
  /// have. The rule measures whole vectors, and decides once for all parts. The same on all ranks,
  /// 1 to 256. With several parts there is only all_reduce, whose length is the same for each part.
  int parts = 1;
  /// Exchanges that these ranks have made before, over another communicator: the first one here has
  /// this number. The same on all ranks, not negative.
  std::int64_t first_step = 0;
  /// Largest message in bytes, at most 2^30. 0 is 4 MiB, and 32 MiB where vectors lie on devices.
  /// No result depends on it.
  std::size_t chunk_bytes = 0;
  /// Called when a peer has kept this rank waiting for a tenth of the timeout (at least a second,
  /// or half of a timeout below two seconds), once for each call and peer, with a text such as
  /// "rank 2 is 30 s late (step 12, all_reduce krum(f=1)); rank 0 gives it 300 s"; and when a link
  /// has altered a message. It runs on a thread of the communicator, which waits for it to return;
  /// exceptions are swallowed. May be null.
  std::function<void(const std::string&)> warn = {};
  /// So many consecutive ranks average their vectors and vote as one, so that one vector of each
  /// voter crosses the network. The rule's n and f then count voters, and a rank talks only to the
  /// ranks of its voter and to one rank of each other voter. It is the same on all ranks, 1 to 256,
  /// and divides their number. Above 1 there is only all_reduce, without `parts` and `integrity`.
  int ranks_per_voter = 1;
  /// Makes the sketches of `Algorithm::kSketched` repeatable. Without it the ranks draw a seed, so
  /// that no input can be fitted to the sketches. They differ in every step and add either way.
  std::optional<std::uint64_t> sketch_seed = std::nullopt;
};

}  // namespace byzccl
