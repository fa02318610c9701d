// SPDX-License-Identifier: MIT
// A series of single calls on devices, such as the reduce-scatters of one backward pass of FSDP2.
// The header of the first call announces all of them. The last call has a header again, so that a
// mismatch or a dead rank raises an error from the backward pass.
//
// A rank whose next call is not the announced one departs from the series:
//
// 1. It records that in the store. It then runs the announced call on zeros, because its peers may
//    have launched that.
// 2. It waits for its device. All ranks have then made their choice, which it reads from the store.
// 3. If all have departed, the series ends, and they exchange headers for the real call. Otherwise
//    its call fails with a MismatchError, and it refuses the last call, so that all ranks get one.
//    The communicator stays usable.

#pragma once

#include <byzccl/error.hpp>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <cstring>
#include <exception>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "csrc/communicator/group.hpp"
#include "csrc/communicator/request.hpp"
#include "csrc/pipeline/decide.hpp"

namespace byzccl {

/// All ranks open, advance and close it at the same calls.
class CallSeries {
 public:
  explicit CallSeries(Group& group) : group_(group) {}

  /// Call it once all ranks have announced the same series in this request's headers.
  void open(const Request& first, const collective::Header& own) {
    call_ = first.call;
    ballot_ = first.ballot;
    header_ = lasting_fields(own);
    advance();
  }
  void advance() { ballot_.layout.erase(ballot_.layout.begin()); }
  /// Call it before every header, which then refuses its call if this rank has departed alone.
  /// Returns whether a series was open.
  bool close(Declaration& mine) {
    if (!mismatch_.empty()) {
      mine.refusal = mismatch_error();
      mine.header.refused = 1;
      collective::write_text(mine.header.reason, std::exchange(mismatch_, {}));
    }
    return !std::exchange(ballot_.layout, {}).empty();
  }

  /// Whether the other ranks may launch the next call without a header.
  bool owes_call() const { return ballot_.layout.size() > 1; }
  /// Whether the task is that call. If not, this rank departs from the series.
  bool expects(const Task& task, const collective::Header& own) const {
    const collective::Header lasting = lasting_fields(own);
    return own.layout != 0 && task.request->ballot.layout == ballot_.layout &&
           std::memcmp(&lasting, &header_, sizeof lasting) == 0;
  }

  /// Records the departure in the store, and returns the owed call on a vector of zeros.
  Task depart(const Request& instead) {
    put_first(instead.step, group_.transport->rank(), kDeparts);
    const auto request = std::make_shared<Request>(group_.path, call_, ballot_);
    request->step = instead.step;
    request->ready = instead.ready;
    const auto [d, dtype] = ballot_.layout.front();
    auto* const x = static_cast<std::byte*>(
        request->scratch.emplace_back(allocate_zeros(*group_.device, d * size_of(dtype))).get());
    group_.transport->await_device();
    const collective::Range own =
        collective::wanted(call_, rules::grid(d, group_.vectors.size()), group_.vectors.rank());
    collective::Bucket zeros{x, x + own.begin * size_of(dtype), d, dtype, nullptr, true};
    if (header_.narrow != collective::Narrow::kNone) {
      zeros.out =
          request->scratch.emplace_back(group_.device->allocate(own.size() * size_of(dtype))).get();
      zeros.dtype = collective::dtype_of(header_.narrow);
      zeros.widens = true;
    }
    return {.request = request,
            .message = collective::MessageKind::kAdd,
            .bucket = zeros,
            .finishes = true};
  }

  /// Returns a MismatchError unless all ranks have departed at this task. The device must have
  /// finished the call from depart(), which shows that every rank has made its choice.
  std::exception_ptr compare_departures(const Task& task) {
    const Request& request = *task.request;
    for (int rank = 0; rank < group_.transport->size(); ++rank) {
      if (put_first(request.step, rank, "follows") == kDeparts) continue;
      if (mismatch_.empty()) {
        mismatch_ =
            concat("it made another call than rank ", group_.everybody.job_rank_of(rank), ", on ",
                   task.bucket.d, " ", to_text(task.bucket.dtype), " (", request.context(), ")");
      }
      return mismatch_error();
    }
    return nullptr;
  }

 private:
  static constexpr const char* kDeparts = "departs";

  /// Returns what all calls of a series have in common. The first call's votes apply to all.
  static collective::Header lasting_fields(collective::Header header) {
    header.step = header.count = 0;
    header.layout = header.place = header.weight = 0;
    header.abstains = header.weighs = 0;
    header.dtype = DType::kFloat32;
    header.path = FusedPath::kMessages;
    return header;
  }

  std::exception_ptr mismatch_error() const {
    return std::make_exception_ptr(
        MismatchError(concat("rank ", group_.everybody.job_rank(), " refused: ", mismatch_)));
  }

  /// The first writer wins, so all ranks get the same answer. A healthy job may depart, so a busy
  /// store gets the whole timeout.
  std::string put_first(std::int64_t step, int rank, const std::string& value) {
    const std::string key = concat("byzccl/series/", step, "/", rank);
    const Deadline deadline = Clock::now() + group_.path.timeout;
    while (true) {
      try {
        return group_.transport->store().put_first(key, value);
      } catch (const std::exception&) {
        if (Clock::now() >= deadline) throw;
      }
      group_.transport->poll();
      pause_for(std::chrono::seconds(1));
    }
  }

  Group& group_;
  collective::Call call_;
  Ballot ballot_;  // Its layout has the remaining calls.
  collective::Header header_;
  std::string mismatch_;  // It describes the first departure that not all ranks have made.
};

}  // namespace byzccl
