// SPDX-License-Identifier: MIT
// The wire format over c10d, whose receives match by tag and source alone: they accept a shorter
// message as complete, and abort the process on a longer one. Every message is therefore split and
// framed so that its end can be verified. A message of B bytes is sent as
//
//   floor(B / kPiece) full pieces
//   the closing piece: Frame | remaining bytes | last kTail bytes of each full piece | kSeal
//
// Larger pieces are slower, because the closing piece is copied on both sides. The full pieces of a
// shared message have one byte, and its closing piece has only the frame and the seal.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <random>
#include <string>
#include <type_traits>

namespace byzccl::torch::wire {

/// A message is sent as full pieces of this size, which are received in place, and one closing
/// piece. Every receive buffer has at least this size, so no piece up to it can overflow one.
inline constexpr std::size_t kPiece = std::size_t{1} << 20;
/// The maximum size of one message.
inline constexpr std::size_t kMaxBytes = std::size_t{1} << 30;

/// Identifies the shared memory of a rank (shared_memory.hpp).
struct SegmentId {
  std::int32_t process = 0;
  std::int32_t descriptor = 0;
  std::uint64_t token = 0;  ///< a random number that is part of the segment's name
};

/// What a frame says about its sender's shared memory. It is all zeros if the sender has none.
struct Sharing {
  SegmentId segment = {};
  std::uint64_t block = 0;   ///< where a shared message begins
  std::uint64_t number = 0;  ///< counts the sender's shared messages from 1, and is 0 for others

  bool is_shared() const { return number != 0; }
};

/// The header of the closing piece. It has a fixed size and layout, and is little-endian.
struct Frame {
  std::uint32_t magic = 0x5246425au;  // "ZBFR" in memory
  Channel channel = Channel::kPayload;
  std::uint8_t zero[3] = {};
  std::int32_t from = 0;
  std::int32_t to = 0;
  std::uint64_t number = 0;  ///< earlier pieces from `from` to `to` on this channel
  std::uint64_t bytes = 0;   ///< the size of the message, without framing
  Sharing sharing = {};
};
static_assert(sizeof(Frame) == 64 && std::has_unique_object_representations_v<Frame>);

/// The closing piece repeats this many final bytes of every full piece, to reveal truncation.
inline constexpr std::size_t kTail = 16;
/// The end marker of the closing piece. It contains no zero byte.
inline constexpr char kSeal[] = "ZBCLSEAL";
inline constexpr std::size_t kSealBytes = sizeof(kSeal) - 1;

/// The layout of a message of `bytes` bytes.
struct Layout {
  explicit Layout(std::size_t bytes) : pieces(bytes / kPiece), rest(bytes % kPiece) {}
  /// The layout of what the backend carries, which is nothing of a shared message.
  static Layout carried(const Frame& frame) {
    return Layout(frame.sharing.is_shared() ? 0 : frame.bytes);
  }
  std::size_t pieces;  ///< the number of full pieces, which come first
  std::size_t rest;    ///< the remaining bytes, which follow the frame in the closing piece

  std::size_t tail_at(std::size_t piece) const { return sizeof(Frame) + rest + piece * kTail; }
  std::size_t seal_at() const { return tail_at(pieces); }
  std::size_t closing_bytes() const { return seal_at() + kSealBytes; }
};
/// The size of a slot for a closing piece: the longest possible one, and at least kPiece.
inline constexpr std::size_t kSlotBytes =
    kPiece + sizeof(Frame) + kMaxBytes / kPiece * kTail + kSealBytes;

/// Writes the closing piece of the message at `data`.
void close(const Frame& frame, const std::byte* data, std::byte* closing);

/// Call this before a receive. It overwrites the frame, the seal and the ends of the full pieces at
/// `data`, so that stale bytes cannot pass for received ones. No peer can predict `random`.
void prepare(std::size_t bytes, std::byte* data, std::byte* closing, std::random_device& random);

/// Returns the part of a received frame that the receiver cannot know in advance.
Sharing sharing_in(const std::byte* closing);

/// Call this after a receive. It returns how the received data fails to match `frame`, or an empty
/// string. On success it also copies the remaining bytes from the closing piece to `data`, and
/// clears the seal, so that the slot can take a message whose size is not known yet.
std::string open(const Frame& frame, std::byte* data, std::byte* closing);

/// Each piece has its own tag in [0, kLastTag). tag() returns that of a channel's `number`-th
/// piece.
inline constexpr std::uint32_t kLastTag = (1u << 31) - 1;
inline constexpr int kSentinelTag = kChannels << 28;  ///< No piece has it or a higher one.
inline constexpr std::uint32_t kTagsOfChannel = (1u << 28) - 1;
inline int tag(Channel channel, std::uint64_t number) {
  return static_cast<int>((static_cast<std::uint32_t>(channel) << 28) +
                          static_cast<std::uint32_t>(number % kTagsOfChannel));
}

}  // namespace byzccl::torch::wire
