// SPDX-License-Identifier: MIT
// The part of byzcclCommInit() that uses the caller's NCCL communicator.

#pragma once

#include <byzccl/byzccl.h>

#include <byzccl/nccl.hpp>
#include <byzccl/options.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>

#include "csrc/path/path.hpp"

namespace byzccl::c_api {

/// A call that is not allowed in the current state. It is reported as ncclInvalidUsage.
class InvalidUsage : public Error {
 public:
  using Error::Error;
};

/// What a rank needs to create its communicator.
struct Setup {
  int rank = 0;
  int size = 0;
  int device = 0;
  Rule rule;
  Ballot ballot;  ///< It serves all tensors, so it holds no state.
  CommunicatorOptions options;
  Path path;
  UniqueId id = {};  ///< of the new NCCL communicator
};

/// Validates `config`, compares it among the ranks of `parent`, and distributes a new unique id.
/// ncclCommSplit is not used, because NCCL stores a failure of it in the parent. A rank with an
/// invalid configuration still takes part, so that the parent's ranks stay in step.
/// @throws InvalidArgument for this rank's configuration, MismatchError for another rank's,
///         InvalidUsage, PeerError, NcclError, CudaError
Setup bootstrap(ncclComm_t parent, const byzcclConfig_t* config, cudaStream_t stream);

}  // namespace byzccl::c_api
