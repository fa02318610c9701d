// SPDX-License-Identifier: MIT
// Makes a communicator's launches keep the order of the calling thread.

#pragma once

namespace byzccl {

/// While an instance exists, each call of its thread to a Communicator or an Exchange returns only
/// once the worker has enqueued the call's work on the device, or the call has failed. The caller
/// thus waits for the other ranks' hosts, but not for the device. NCCL needs this if the thread
/// also launches collectives of another communicator, because all ranks must launch in one order.
class InCallOrder {
 public:
  explicit InCallOrder(bool on = true);
  ~InCallOrder();
  InCallOrder(const InCallOrder&) = delete;
  InCallOrder& operator=(const InCallOrder&) = delete;

  /// Whether it applies to the calling thread.
  static bool is_on();

 private:
  const bool before_;
};

}  // namespace byzccl
