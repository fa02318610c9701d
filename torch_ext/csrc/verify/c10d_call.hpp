// SPDX-License-Identifier: MIT
// What the operators of torch.distributed read and write. All forms of a collective, also the
// functional ones and those of DDP and FSDP, end in one of the operators of the namespace c10d.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <vector>

#include "torch_ext/csrc/verify/collective_check.hpp"
#include "torch_ext/csrc/verify/message_records.hpp"

namespace byzccl::torch::verify {

bool is_in_backward();

class C10dCall {
 public:
  explicit C10dCall(Call call);

  /// Returns a name such as "all_reduce".
  std::string name() const;
  /// The tensors that the call may write.
  Tensors written() const { return sends() ? Tensors() : tensors_in(call_.operands.front()); }
  /// Whether it is a send or a receive.
  bool is_message() const { return collective_ == Collective::kSend; }
  bool sends() const { return call_.name() == "c10d::send"; }
  /// @throws InvalidArgument for a receive from any rank
  LinkEnd link_end(std::uint64_t group_key, bool has_tags) const;
  /// Like transfers(), for a send or a receive.
  Transfer message(std::int64_t number) const;
  bool is_async() const;
  bool only_copies() const { return collective_ && !reduces(*collective_); }
  /// Whether a reduce-scatter has a tensor for each rank.
  bool has_input_lists() const { return call_.name() == "c10d::reduce_scatter_"; }
  /// Whether the results are a list for each rank, as in Gloo. Other backends order them
  /// differently.
  bool has_lists_by_rank() const { return call_.name() == "c10d::allgather_coalesced_"; }
  /// @throws InvalidArgument if the operator is no known collective
  c10::intrusive_ptr<c10d::ProcessGroup> group() const;

  /// @param group_key  tells the group from all others
  /// @param number     tells the call from the group's others
  /// @throws std::exception with the reason why the call cannot be verified
  std::vector<Transfer> transfers(std::uint64_t group_key, std::uint64_t number) const;

 private:
  struct Lists {
    Tensors inputs, results;
  };

  std::vector<Lists> split_coalesced() const;
  void place_in_vector(const Lists& lists, Transfer& transfer) const;
  void place_by_receiver(const Lists& lists, Transfer& transfer) const;
  void set_weight(Transfer& transfer) const;

  Call call_;
  std::optional<Collective> collective_;
};

}  // namespace byzccl::torch::verify
