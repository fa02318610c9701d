// SPDX-License-Identifier: MIT
// A reduction on a process group without an object of the program's own. The collective operators
// and Python's byzccl.all_reduce share this implementation, and the communicators that it keeps.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/error.hpp>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// The keywords of the operators. An empty one has its default.
struct DirectKeywords {
  // These choose the communicator.
  std::optional<double> timeout;  ///< in seconds
  std::optional<std::string> against;
  std::optional<std::string> algorithm;
  std::optional<std::string> integrity;
  std::optional<double> audit_rate;
  std::optional<std::int64_t> sketch_seed;
  std::optional<std::int64_t> ranks_per_voter;
  std::optional<bool> survive;
  std::optional<bool> planned;

  // These make the ballot.
  std::optional<double> weights;
  std::optional<bool> participating;
  std::optional<double> weight_cap;
  std::optional<bool> enforce;
};

/// One of the communicators that are kept for a group. Any thread may use it, without the GIL.
class KeptCommunicator {
 public:
  virtual ~KeptCommunicator() = default;
  /// Prepares the next call. It returns null if DirectHost::connect() must be asked again.
  virtual std::shared_ptr<Communicator> open() = 0;
  virtual void wait(Pending& pending) { pending.wait(); }
  /// Receives the error with which a call has ended the communicator.
  virtual void note_failure(const TransportError& /*error*/) {}
};

/// What depends on the program's language. This class serves C++ programs.
class DirectHost {
 public:
  virtual ~DirectHost() = default;
  /// Connects the ranks. It returns null if they do not exist, as under torch's backend "fake".
  virtual std::shared_ptr<KeptCommunicator> connect(
      const c10::intrusive_ptr<c10d::ProcessGroup>& group, CommunicatorOptions options,
      at::Device device, bool survives) const;
  /// Throws the current exception in a form that keeps its type through torch's dispatcher.
  [[noreturn]] virtual void rethrow() const { throw; }

  static const DirectHost& current();
  /// Call it before the first direct call. The host must never be destroyed.
  static void use(const DirectHost& host);
};

/// @throws InvalidArgument if no process group has that name
c10::intrusive_ptr<c10d::ProcessGroup> group_named(std::string_view name);

class DirectCall {
 public:
  /// The first call with each combination of options connects the ranks.
  /// @throws InvalidArgument for invalid options, of which the other ranks do not learn
  DirectCall(const c10::intrusive_ptr<c10d::ProcessGroup>& group, const DirectKeywords& keywords,
             at::Device device);

  /// Whether the other ranks exist. If not, only rule() may be called.
  bool is_connected() const { return kept_ != nullptr; }
  const std::shared_ptr<KeptCommunicator>& kept() const { return kept_; }
  Communicator& communicator() const { return *communicator_; }

  /// Returns the rule of this text, or else that of `against`.
  /// @throws InvalidArgument, which it also sends to the other ranks
  Rule rule(std::optional<std::string_view> text) const;

  /// Begins to reduce a contiguous tensor in place.
  Pending all_reduce(const at::Tensor& tensor, std::optional<std::string_view> rule,
                     const std::optional<at::Tensor>& previous) const;
  /// Begins to reduce a contiguous tensor into this rank's part of it.
  Pending reduce_scatter(const at::Tensor& out, const at::Tensor& tensor,
                         std::optional<std::string_view> rule) const;
  /// The recipe's budget widens only under its own rule.
  Ballot ballot_for(std::optional<std::string_view> rule) const;

 private:
  std::shared_ptr<KeptCommunicator> kept_;
  std::shared_ptr<Communicator> communicator_;
  std::optional<Rule> recipe_;
  Ballot ballot_;
};

/// Waits for a call on `kept`.
void wait_for(KeptCommunicator& kept, Pending& pending);

}  // namespace byzccl::torch
