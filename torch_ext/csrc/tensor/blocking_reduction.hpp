// SPDX-License-Identifier: MIT
// A reduction from begin to end, for callers that may be interrupted but must not stop halfway.

#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <memory>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// Each tensor becomes its aggregate, in one exchange; after survive(), if need be, without ranks
/// that are lost in it. Returns when that is done. @throws as Communicator's calls
Pending reduce_whole(Communicator& communicator, const Rule& rule,
                     const std::vector<at::Tensor>& tensors, const Ballot& ballot = {});

/// One reduce_whole() for Python. An exception out of a signal's handler comes between two lines of
/// Python: before run(), when nothing has been sent, or after it, when all is there. is_done()
/// tells which.
class BlockingReduction {
 public:
  BlockingReduction(std::shared_ptr<Communicator> communicator, Rule rule,
                    std::vector<at::Tensor> tensors, Ballot ballot = {})
      : communicator_(std::move(communicator)),
        rule_(std::move(rule)),
        tensors_(std::move(tensors)),
        ballot_(std::move(ballot)) {}

  /// Each tensor becomes its aggregate. A no-op once it has. @throws as Communicator's calls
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
