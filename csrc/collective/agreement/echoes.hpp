// SPDX-License-Identifier: MIT
// After the headers, every rank reports to every other which headers it received. This detects a
// rank that sends different headers to different peers before its payload is used.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/subgroup.hpp"

namespace byzccl::collective {

/// Ranks contradict each other about what one of them sent. Of the two or more `suspects` at least
/// one is lying, or a link between them corrupts messages.
class ContradictionError : public PeerError {
 public:
  ContradictionError(std::vector<int> suspects, const std::string& what)
      : PeerError(kAny, false, what), suspects_(std::move(suspects)) {}
  const std::vector<int>& suspects() const noexcept { return suspects_; }

 private:
  std::vector<int> suspects_;
};

/// An echo has one byte per rank: 1 if that rank's header differs from the echoing rank's own in
/// more than rank, nonce and, for `sketched`, place. An echo that contains a 1 is followed by the
/// rank's account: all headers that it received. So an echo of zeros conveys as much as n headers.
///
/// There is one object for each group of ranks that exchange headers. After a PeerError it must
/// live until the transport has been aborted.
class Echoes {
 public:
  explicit Echoes(Subgroup& group);

  /// Posts the receives for the next echoes ahead of the headers, which saves each echo a round
  /// trip. Do not call it where messages must be awaited in order; post() then posts the receives.
  void expect();
  /// Returns whether any of `headers` [n] differs from this rank's own.
  bool compare(const std::vector<Header>& headers);
  /// Echoes the headers that were just compared, which must stay unchanged until settle().
  void post(const std::vector<Header>& headers);

  /// Waits for the echoes of all ranks, with one timeout for all of them. It does nothing if they
  /// are already settled. Messages posted in the meantime stay in flight.
  /// @throws ProtocolError  if a rank contradicts itself or forwards an invalid header, or if,
  ///     with integrity checks, more than f ranks got another header from it than this one
  /// @throws ContradictionError  if ranks contradict each other. This rank may be among them, as
  ///     its headers may have been corrupted on their way out
  /// @throws PeerError
  void settle();

 private:
  PostedRange post_accounts();
  void check() const;
  void check_account(int rank) const;
  bool has_account(int rank) const;
  Header claim(int by, int about) const;
  Header from_rank(Header header, int rank, const std::vector<Header>& headers) const;

  Subgroup& group_;
  const std::size_t n_;
  const std::vector<Header>* headers_ = nullptr;  // null once settled
  bool expects_ = false;
  PostedRange arriving_;
  PostedRange leaving_;
  Deadline deadline_;
  std::vector<std::uint8_t> own_;     // [n] this rank's echo
  std::vector<std::uint8_t> echoes_;  // [n, n] by the echoing rank; empty until it is needed
  std::vector<Header> accounts_;      // [n, n] likewise, for ranks that sent an account
};

}  // namespace byzccl::collective
