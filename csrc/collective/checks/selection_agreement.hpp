// SPDX-License-Identifier: MIT
// Before the weights of a registered rule are used, every rank tells every other what its function
// has returned. So all ranks continue, or all leave the exchange at the same point.

#pragma once

#include <byzccl/error.hpp>
#include <cstdint>
#include <exception>
#include <span>
#include <vector>

#include "csrc/collective/checks/checks.hpp"
#include "csrc/pipeline/registered_selection.hpp"

namespace byzccl::collective {

class Reduction;

/// Every rank throws it at the same point, with no message in flight. So the communicator stays
/// usable, and the caller gets `cause`.
class AgreedError : public Error {
 public:
  template <class Cause>
  explicit AgreedError(const Cause& cause)
      : Error(cause.what()), cause_(std::make_exception_ptr(cause)) {}
  const std::exception_ptr& cause() const { return cause_; }

 private:
  std::exception_ptr cause_;
};

/// After a PeerError the object must live until the transport has been aborted.
class SelectionAgreement final : public SelectionPeers {
 public:
  explicit SelectionAgreement(Reduction& reduction) : reduction_(reduction) {}

  void await_distances() override;
  /// @throws AgreedError  InvalidArgument if this rank's call has failed, otherwise MismatchError
  /// @throws ContradictionError  if a link has damaged a row
  /// @throws PeerError
  void compare(const FunctionCall& own) override;

 private:
  /// A FunctionCall as it is sent.
  struct Row {
    std::uint64_t distances = 0;  ///< a digest
    std::uint64_t weights = 0;    ///< a digest
    char failure[232] = {};       ///< truncated to fit
    std::uint64_t seal = 0;       ///< a digest of the other members
  };

  void gather(Subgroup& group, Checks& checks, std::span<Row> table, bool shared);
  void check_failures(const FunctionCall& own) const;
  void check_weights() const;

  Reduction& reduction_;
  std::vector<Row> rows_;  // [ranks of the communicator]
};

}  // namespace byzccl::collective
