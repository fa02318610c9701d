// SPDX-License-Identifier: MIT
// A rank that stops in the middle of a reduction over NCCL.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <chrono>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>
#include <utility>

#include "support/passing_transport.hpp"
#include "support/sanitizers.hpp"

namespace byzccl::test {

// The timeout of the other ranks, and the rule that they use.
inline constexpr std::chrono::milliseconds kStopTimeout{kTsan ? 5000 : kAsan ? 1800 : 600};
inline const std::string kStopRule = kTsan ? "median" : "geometric_median";
// The time within which everything must finish, even on a busy machine.
inline constexpr std::chrono::milliseconds kStopPatience{30'000};

/// A transport that stops before a payload batch and stays silent until released, or fails there.
class StoppingTransport final : public PassingTransport {
 public:
  StoppingTransport(std::shared_ptr<Transport> inner, int batches)
      : PassingTransport(std::move(inner)), left_(batches) {}

  void start_batch() override {
    if (left_-- == 0) {
      stopped = true;
      if (fails) throw std::runtime_error("out of memory");
      while (!released) std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    PassingTransport::start_batch();
  }

  bool fails = false;
  std::atomic<bool> stopped{false};
  std::atomic<bool> released{false};

 private:
  int left_;
};

}  // namespace byzccl::test
