// SPDX-License-Identifier: MIT
// The header exchange: before any payload is sent, every rank learns what the others are about to
// do.
//
// A header travels apart from the payload, because Gloo cannot cancel a receive: vectors of
// different lengths would otherwise destroy the communicator. Once the headers match, each rank
// knows the size of every message locally. After a mismatch, all ranks skip the rest of the
// exchange and continue after the largest step that was sent.
//
// A rank with invalid arguments still sends a header, with the reason, so that nobody waits for it.
// A rank that does not participate still owns a shard and sends its vector, which is ignored. An
// invalid magic, sender, enumeration, step or text is a protocol violation, and not a mismatch.

#pragma once

#include <cstdint>
#include <exception>
#include <optional>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/echoes.hpp"
#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/agreement/header_relay.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/device/planned.hpp"

namespace byzccl::collective {

struct Agreement {
  std::int64_t next_step = 0;  ///< step of the next exchange, the same on every rank
  std::exception_ptr error;    ///< null if all ranks are about to make the same call
  bool last = false;           ///< every rank finishes immediately after this bucket
};

/// There is one object for each group of ranks that exchange headers. After a PeerError it must
/// live until the transport has been aborted.
class HeaderExchange {
 public:
  /// @param row_length  If the transport connects the ranks only along the rows and columns of a
  ///     mesh with such rows, agree() relays the headers, without echoes or summaries.
  HeaderExchange(Subgroup& group, Device& device, int row_length = 1);

  /// Sends `own` to every peer. Other messages may come and go until agree() is called.
  /// @param summarized  if it is not null, its float32 summary is sent too
  void post(const Header& own, const rules::SketchedView* summarized = nullptr);

  /// Receives the peers' headers and echoes them. Ranks that agree on an unchecked `sketched` call
  /// send no echoes.
  ///
  /// If the headers differ, `error` is a MismatchError, identical on every rank, that lists who
  /// sent what. If they are equal and all ranks refuse, `error` is the caller's own `refusal`. In
  /// both cases no payload may follow. Otherwise payload may be posted, but echoes().settle() must
  /// be called before any of it is used.
  /// @throws PeerError  if a peer timed out, disconnected or sent an invalid header; when there is
  ///     an `error`, also what settle() throws
  Agreement agree(std::exception_ptr refusal);

  /// The header of each rank in the latest agreement.
  const std::vector<Header>& headers() const { return headers_; }
  /// Replaces headers() with those of an earlier agreement.
  void recall(const std::vector<Header>& headers) { headers_ = headers; }
  /// The summaries of the latest agreement. The table is null unless every rank has sent one.
  CheckTable take_summaries() { return std::exchange(summaries_, {}); }
  Echoes& echoes() { return echoes_; }

 private:
  void check_arrivals() const;
  void post_summary(const rules::SketchedView* summarized);

  Subgroup& group_;
  Device& device_;
  Echoes echoes_;
  std::optional<HeaderRelay> relay_;
  std::vector<Header> headers_;
  std::vector<Header> arriving_;  // The current bucket may still need `headers_`.
  PostedRange posted_headers_;
  CheckTable summaries_;
  PostedRange posted_summaries_;
};

}  // namespace byzccl::collective
