// SPDX-License-Identifier: MIT
// The wire format between nodes: the header of each vector, and the control messages.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstdint>
#include <string>
#include <type_traits>

namespace byzccl::node {

/// The settings that all nodes of a group share. They are never taken from a message.
struct Shape {
  std::int64_t count = 0;  ///< elements of every vector
  DType dtype = DType::kFloat32;
  int kinds = 1;
  int kept = 1;
  int unsent = 1;  ///< local to this node
};

enum class What : std::uint8_t {
  kVector,  ///< `count` elements of `kind` and `step` follow
  kRoom,    ///< flow control: the receiver has released `number` vectors of `kind` so far
  kAsk,     ///< asks for a kAnswer with the same `number` once all earlier messages have arrived
  kAnswer,
};

/// The size and layout are fixed and little-endian. Fields that a message does not use are 0.
struct NodeFrame {
  std::uint32_t magic = 0x4f4e425au;  // "ZBNO" in memory
  std::uint8_t version = 1;
  What what = What::kVector;
  std::uint8_t kind = 0;
  DType dtype = DType::kFloat32;
  std::int64_t step = 0;
  std::int64_t count = 0;
  std::int64_t number = 0;
  std::uint8_t digest[16] = {};    ///< reserved for a digest of the vector; zeros
  std::uint8_t reserved[16] = {};  ///< zeros
};
static_assert(sizeof(NodeFrame) == 64 && std::has_unique_object_representations_v<NodeFrame>);

/// These build the frame for each type of message.
NodeFrame vector_frame(const Shape& shape, int kind, std::int64_t step);
NodeFrame room_frame(const Shape& shape, int kind, std::int64_t number);
NodeFrame ask_frame(const Shape& shape, What what, std::int64_t number);

/// Returns what is wrong with a frame, regardless of earlier frames, or "" if it is valid. It
/// checks all fields; none may be trusted before this check.
std::string find_fault(const NodeFrame& frame, const Shape& shape);

}  // namespace byzccl::node
