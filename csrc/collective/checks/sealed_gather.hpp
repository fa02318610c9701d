// SPDX-License-Identifier: MIT
// A checked all-gather of short rows, in which each rank also answers what it has received.

#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <vector>

#include "csrc/collective/checks/batch.hpp"
#include "csrc/collective/checks/packing.hpp"

namespace byzccl::collective {

/// An attempt takes two messages to each peer, and both end with their own checksum, the *seal*:
///
/// 1. The row. A rank whose Batch has arrived corrupted leaves out the seal, because the row may
///    depend on that data.
/// 2. The receipt. It may ask for the row or the batch again. Once a rank has all rows and its
///    batch, the receipt carries its answer.
///
/// Two ranks repeat this until each has the other's answer. That depends only on the messages
/// between the two, so no third rank can make one of them wait for a message that the other does
/// not send.
///
/// After a PeerError the object must live until the transport has been aborted.
class SealedGather {
 public:
  /// A corrupted batch uses up the first attempt.
  static constexpr int kAttempts = Checks::kTries + 1;

  SealedGather(Subgroup& group, Checks& checks, const MessageReader& reader)
      : group_(group), checks_(checks), reader_(reader) {}

  /// The batch whose receipts the next run() carries. The first call creates it.
  Batch& batch() { return batch_ ? *batch_ : batch_.emplace(group_, checks_, reader_); }
  bool has_batch() const { return batch_.has_value(); }

  /// All rows have one size, and so have all answers. The defaults only exchange the batch's
  /// receipts.
  struct Job {
    ContentTag tag = {Content::kHeld};  ///< Rows take the way of other payload with this tag.
    std::function<Packet()> own_row = [] { return Packet(); };
    /// Called in each attempt, before it waits for a peer.
    std::function<void()> meanwhile = [] {};
    /// Called if this rank has received a part of the batch again. own_row() then follows again.
    std::function<void()> after_repair = [] {};
    /// Called once with the rows of all ranks, before any answer_to().
    std::function<void(const std::vector<std::span<const std::byte>>&)> take_rows =
        [](const auto&) {};
    std::size_t answer_bytes = 0;
    std::function<Packet(int rank)> answer_to = [](int) { return Packet(); };
  };
  /// Returns [ranks] the answers to this rank, including its own.
  /// @throws ContradictionError  if a receipt is corrupted, or a message in every attempt; it
  /// blames
  ///     both ends of the link
  /// @throws PeerError
  std::vector<Packet> run(const Job& job);

 private:
  struct Receipt {
    std::uint64_t number = 0;  ///< identifies the attempt, and the receiver's communicator
    std::uint16_t lacks_row = 0;
    std::uint16_t lacks_batch = 0;
    std::uint32_t has_answer = 0;
  };

  std::span<std::byte> sealed_row(int rank) {
    return std::span(table_).subspan(rank * stride_, stride_);
  }
  std::span<std::byte> row(int rank) { return sealed_row(rank).first(row_bytes_); }
  bool has_seal_of(int sender, std::span<const std::byte> message) const;
  bool lacks_batch() const { return batch_ && !batch_->altered().empty(); }
  void begin(const Job& job);
  void exchange_rows(const Job& job);
  void exchange_receipts(const Job& job, int attempt);
  std::set<int> read_receipts(const Job& job, int attempt);
  void check_attempts(int attempt) const;

  Subgroup& group_;
  Checks& checks_;
  const MessageReader& reader_;
  std::optional<Batch> batch_;
  std::uint64_t delivery_ = 0;
  std::size_t row_bytes_ = 0;
  std::size_t stride_ = 0;  // a row with its seal
  std::set<int> open_;      // the peers with which an answer is still to be exchanged
  std::set<int> missing_;   // those whose rows this rank lacks
  std::set<int> owed_;      // those that lack this rank's row
  bool has_answer_ = false;
  std::vector<Packet> answers_;
  // These buffers are members because messages may still arrive in them after a failure.
  Packet table_;                  // [ranks, stride_]
  std::shared_ptr<void> staged_;  // the same on the device, if the rows travel between devices
  std::vector<Packet> receipts_out_;
  std::vector<Packet> receipts_in_;
};

}  // namespace byzccl::collective
