// SPDX-License-Identifier: MIT
// One exchange between the caller, who describes it, and the worker, who carries it out.

#pragma once

#include <byzccl/communicator.hpp>
#include <exception>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement.hpp"
#include "csrc/collective/fused.hpp"
#include "csrc/collective/header.hpp"
#include "csrc/communicator/promised_result.hpp"

namespace byzccl {

struct Request {
  explicit Request(collective::Call made, Ballot cast = {})
      : call(std::move(made)), ballot(std::move(cast)) {}

  /// For errors: the step and the call.
  std::string context() const;

  const collective::Call call;
  const Ballot ballot;

  // The worker's alone, until it has told the outcome.
  Phases phases;
  std::unique_ptr<collective::Reduction> exchange;
  /// Once it is set, the rest of the exchange is skipped. At the end the worker gives it to the
  /// outcome and keeps no copy, because the waiting thread reads it.
  std::exception_ptr error;
  std::int64_t step = -1;  ///< once it has begun
  std::int64_t adds = 0;
  collective::FusedReduction* fused = nullptr;  ///< the exchange, while the device reduces
  std::shared_ptr<const DeviceEvent> ready;     ///< as the newest task's
  std::int64_t bytes_sent_before = 0;
  bool is_zero = true;     ///< this rank has found only zeros in its adds so far
  std::vector<int> zeros;  ///< the vectors of which the headers of the newest add say so

  Result result;  ///< if there is no error, once the last task is done

  const std::shared_ptr<PromisedResult> outcome = std::make_shared<PromisedResult>();
};

/// One call of the caller's: an add, the finish, or both at once.
struct Task {
  std::shared_ptr<Request> request;
  collective::MessageKind message = collective::MessageKind::kFinish;
  collective::Bucket bucket = {};
  std::string refusal = {};  ///< not empty: a mistake, and only a header goes out, which says so
  bool finishes = false;     ///< of an add: the finish comes with it
  std::shared_ptr<const DeviceEvent> ready = {};  ///< where x is there; null: it is

  bool adds() const { return message == collective::MessageKind::kAdd; }
  /// No task of the request follows: its outcome is to be told.
  bool last() const { return !adds() || finishes || !refusal.empty(); }
};

/// A rank's announcement to the others before a task.
struct Declaration {
  collective::Header header;   ///< without rank, kind and the digest of the previous output
  std::exception_ptr refusal;  ///< why it cannot take part, as the header says; or null
};
Declaration declare(const Task& task, collective::MessageKind message,
                    const CommunicatorOptions& options, int n);

/// The announcement of a whole voter to the others, which each of its ranks makes: it has the vote
/// of all of them, and refuses if they do not agree.
/// @param members  the headers that its ranks have exchanged, with the outcome `inside`
Declaration declare_for_voter(Declaration mine, const std::vector<collective::Header>& members,
                              const collective::Agreement& inside);

}  // namespace byzccl
