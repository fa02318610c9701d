// SPDX-License-Identifier: MIT
// After the headers every rank tells every other which headers it got. So a rank that says one
// thing to some and another to others is found before its payload is used.

#pragma once

#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "csrc/collective/header.hpp"
#include "csrc/collective/subgroup.hpp"

namespace byzccl::collective {

/// Ranks contradict each other about what one of them sent. At least one of `suspects`, which are
/// two or more, lies, or a link between them alters messages.
class ContradictionError : public PeerError {
 public:
  ContradictionError(std::vector<int> suspects, const std::string& what)
      : PeerError(kAny, false, what), suspects_(std::move(suspects)) {}
  const std::vector<int>& suspects() const noexcept { return suspects_; }

 private:
  std::vector<int> suspects_;
};

/// An echo is one byte for each rank: 1 if the header that came from it differs from the echoing
/// rank's own in more than rank and nonce. After an echo with a 1 in it come all headers that the
/// rank got, its account. So an echo of zeros says as much as n headers do.
///
/// One for each group of ranks that exchange headers. After a PeerError it must stay until the
/// transport has been aborted.
class Echoes {
 public:
  explicit Echoes(Subgroup& messenger);

  /// Posts the receives of the next echoes, before the headers: that saves each echo a round trip.
  /// Where messages are waited for in their order it is not called, and post() does it.
  void expect();
  /// Returns whether some of `headers` [n] differs from the own one.
  bool compare(const std::vector<Header>& headers);
  /// Echoes the headers that were just compared, which must stay as they are until settle().
  void post(const std::vector<Header>& headers);

  /// Waits for the echoes of all ranks, for all together as long as for one message; nothing if
  /// that was done. Messages posted in the meantime travel on.
  /// @throws ProtocolError  a rank contradicts itself, or passes on what no honest rank does
  /// @throws ContradictionError  ranks contradict each other. This one may be among them: its
  /// headers may have changed on their way out
  /// @throws PeerError
  void settle();

 private:
  std::vector<Incoming> incoming();
  Parcels post_accounts();
  void check() const;
  void check_account(int rank) const;
  bool has_account(int rank) const;
  Header claim(int by, int about) const;
  Header from_rank(Header header, int rank, const std::vector<Header>& headers) const;

  Subgroup& messenger_;
  const std::vector<Header>* headers_ = nullptr;  // null: settled
  bool differ_ = false;
  bool expects_ = false;
  Parcels arriving_;
  Parcels leaving_;
  Deadline deadline_;
  std::vector<std::uint8_t> own_;     // [n]
  std::vector<std::uint8_t> echoes_;  // [n, n] by who sent them
  std::vector<Header> accounts_;      // [n, n] likewise, of those ranks that have one
};

}  // namespace byzccl::collective
