// SPDX-License-Identifier: MIT
// Local checks of the arguments of a communicator's calls. Each find_*() returns an error message,
// or "" if the arguments are valid.

#pragma once

#include <byzccl/vote.hpp>
#include <cstddef>
#include <span>
#include <string>

#include "csrc/collective/call.hpp"

namespace byzccl {

/// Checks the requirements that apply to every bucket.
std::string find_bucket_error(const collective::Bucket& bucket);
/// Checks for a misaligned pointer, which kernels cannot read.
std::string find_misaligned(const collective::Bucket& bucket);
/// Checks the additional requirements of a reduce_scatter.
std::string find_scatter_error(const collective::Bucket& bucket, int rank, int n);
/// Compares a valid bucket with number `index` of a Ballot::layout.
std::string find_layout_error(std::span<const BucketShape> layout, std::size_t index,
                              const collective::Bucket& bucket);

}  // namespace byzccl
