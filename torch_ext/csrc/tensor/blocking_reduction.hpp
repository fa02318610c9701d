// SPDX-License-Identifier: MIT
// A complete, blocking reduction, for callers that may be interrupted but must not stop halfway.

#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <memory>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// Replaces each tensor with its aggregate in one exchange, and waits for it. After survive() the
/// exchange is repeated without any ranks that are lost during it.
/// @throws as Communicator's calls
Pending reduce_whole(Communicator& communicator, const Rule& rule,
                     const std::vector<at::Tensor>& tensors, const Ballot& ballot = {});

/// One reduce_whole() for Python. A signal handler raises only between Python instructions: either
/// before run(), when nothing has been sent, or after it, when the result is complete. is_done()
/// tells which.
class BlockingReduction {
 public:
  BlockingReduction(std::shared_ptr<Communicator> communicator, Rule rule,
                    std::vector<at::Tensor> tensors, Ballot ballot = {})
      : communicator_(std::move(communicator)),
        rule_(std::move(rule)),
        tensors_(std::move(tensors)),
        ballot_(std::move(ballot)) {}

  /// Replaces each tensor with its aggregate. Does nothing if that is already done.
  /// @throws as Communicator's calls
  void run();
  bool is_done() const { return done_; }

 private:
  const std::shared_ptr<Communicator> communicator_;
  const Rule rule_;
  const std::vector<at::Tensor> tensors_;
  const Ballot ballot_;
  std::atomic<bool> done_ = false;
};

}  // namespace byzccl::torch
